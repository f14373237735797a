"""The meaning of units that are given as text, such as "km", "m s-1" or "days since 2024-01-01".

Symbols follow SI and the CF conventions. The table has only usual units of coordinates: any other text has no known
meaning, and differs only from the same text with other prefixes.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from dataclasses import dataclass, replace

# Follows a unit of time whose attribute ``calendar`` is not the usual one.
CALENDAR = ", calendar "


@dataclass(frozen=True, slots=True)
class Measure:
    """A unit as ``size`` times the ``powers`` of base units. Times and temperatures count from an ``origin``."""

    size: float
    powers: frozenset[tuple[str, int]]
    origin: str | None = None
    may_be_phrase: bool = False  # text such as "degrees K" only looks like a product


def _measure(size: float, origin: str | None = None, **powers: int) -> Measure:
    return Measure(size, frozenset(powers.items()), origin)


_PREFIXES = {
    ("", ""): 1.0, ("p", "pico"): 1e-12, ("n", "nano"): 1e-9, ("u", "micro"): 1e-6, ("\u00b5", "micro"): 1e-6,
    ("\u03bc", "micro"): 1e-6, ("m", "milli"): 1e-3, ("c", "centi"): 1e-2, ("d", "deci"): 0.1, ("h", "hecto"): 1e2,
    ("k", "kilo"): 1e3, ("M", "mega"): 1e6, ("G", "giga"): 1e9,
}  # fmt: skip
# Any word may have these too. In the table they would give a meaning to symbols such as "as" and "Ts".
_RARE_PREFIXES = {
    ("a", "atto"): 1e-18, ("f", "femto"): 1e-15, ("mu", "micro"): 1e-6, ("da", "deca"): 10.0, ("T", "tera"): 1e12,
    ("P", "peta"): 1e15, ("E", "exa"): 1e18,
}  # fmt: skip
_PARTS_OF_ONE = {"%": 1e-2, "percent": 1e-2, "ppm": 1e-6, "ppb": 1e-9, "ppt": 1e-12}
_SYMBOLS = {"volt": "V", "watt": "W", "joule": "J", "mole": "mol", "meter": "m", "liter": "L", "litre": "L", "l": "L"}
_DAY = 86400.0
_DEGREE = math.pi / 180
_DIRECTIONS = " ".join(f"degree{s}_{way}" for s in ("", "s") for way in ("north", "east", "n", "e"))
# The keys are symbols and names. Names may have any case and a plural.
_WITH_PREFIXES = {
    ("m", "meter metre"): _measure(1, m=1),
    ("pc", "parsec"): _measure(3.0856775814913674e16, m=1),
    ("s", "second sec"): _measure(1, s=1),
    ("yr", "year"): _measure(365.25 * _DAY, s=1),
    ("Hz", "hertz"): _measure(1, s=-1),
    ("g", "gram"): _measure(1e-3, kg=1),
    ("rad", "radian"): _measure(1, rad=1),
    ("Pa", "pascal"): _measure(1, kg=1, m=-1, s=-2),
    ("bar", "bar"): _measure(1e5, kg=1, m=-1, s=-2),
    ("eV", "electronvolt electron_volt"): _measure(1.602176634e-19, kg=1, m=2, s=-2),
}
_WITHOUT_PREFIXES = {
    ("Km KM", ""): _measure(1e3, m=1),
    ("", "micron"): _measure(1e-6, m=1),
    ("\u00c5", "angstrom"): _measure(1e-10, m=1),
    ("", "inch inches"): _measure(0.0254, m=1),
    ("ft", "foot feet"): _measure(0.3048, m=1),
    ("yd", "yard"): _measure(0.9144, m=1),
    ("mi", "mile"): _measure(1609.344, m=1),
    ("nmi", "nautical_mile"): _measure(1852, m=1),
    ("au AU", "astronomical_unit"): _measure(149597870700, m=1),
    ("", "minute min"): _measure(60, s=1),
    ("h", "hour hr"): _measure(3600, s=1),
    ("d D", "day"): _measure(_DAY, s=1),
    ("", "week"): _measure(7 * _DAY, s=1),
    ("", "month"): _measure(365.25 / 12 * _DAY, s=1),
    ("\u00b0", f"degree deg {_DIRECTIONS}"): _measure(_DEGREE, rad=1),
    ("", "arcminute arcmin"): _measure(_DEGREE / 60, rad=1),
    ("", "arcsecond arcsec"): _measure(_DEGREE / 3600, rad=1),
    ("mb", ""): _measure(1e2, kg=1, m=-1, s=-2),
    ("", "delta_degree_celsius delta_degc"): _measure(1, K=1),
    ("", "delta_degree_fahrenheit delta_degf"): _measure(5 / 9, K=1),
    ("K", "kelvin degk"): _measure(1, "absolute zero", K=1),
    ("\u00b0C", "celsius degc deg_c degree_c degrees_c degree_celsius degrees_celsius"): _measure(1, "Celsius", K=1),
    ("\u00b0F", "fahrenheit degf deg_f degree_fahrenheit degrees_fahrenheit"): _measure(5 / 9, "Fahrenheit", K=1),
}


def _spellings() -> tuple[dict[str, Measure], dict[str, Measure]]:
    """Return the units by symbol, and by name."""
    by_symbol: dict[str, Measure] = {}
    by_name: dict[str, Measure] = {}
    for table, prefixes in ((_WITH_PREFIXES, _PREFIXES), (_WITHOUT_PREFIXES, {("", ""): 1.0})):
        for (symbols, names), measure in table.items():
            for (short, long), factor in prefixes.items():
                scaled = replace(measure, size=measure.size * factor)
                by_symbol |= {short + symbol: scaled for symbol in symbols.split()}
                by_name |= {long + name: scaled for name in names.split()}
    return by_symbol, by_name


_BY_SYMBOL, _BY_NAME = _spellings()
# One factor of a product, such as "s-1", "/ s" or "* meter ** 2".
_FACTOR = re.compile(r"\s*(?P<operator>[/*.]?)\s*(?P<word>[^\s\d/*.^+-]+)(?:\s*(?:\^|\*\*)\s*)?(?P<power>-?\d)?")
_BEFORE_ORIGIN = re.compile(r"\s+(?:since|after|from|ref)\s+|\s*@\s*", re.IGNORECASE)
_DATE = re.compile(
    r"(\d{1,4})-(\d\d?)-(\d\d?)(?:[ T]+(\d\d?)(?::(\d\d?)(?::(\d\d?(?:\.\d*)?))?)?)?"
    r"\s*(?:Z|UTC|GMT|([+-]|\s(?=\d\d?:|0+$))(\d\d?):?(\d\d)?)?"  # a zone without a sign is east of Greenwich
)


def split_origin(text: str) -> tuple[str, str]:
    """Split a unit into its step and its origin, which is "" if it has none.

    UDUNITS, and thus CF, has other words for "since". They count only in times: "km from shore" is free text.

    >>> split_origin("hours After 2024-05-01"), split_origin("km from shore")
    (('hours', '2024-05-01'), ('km from shore', ''))
    """
    text = text.strip()
    separator = _BEFORE_ORIGIN.search(text)
    if separator is None:
        return text, ""
    step = text[: separator.start()]
    measure = _word(step) or _product(step)
    is_time = measure is not None and measure.powers == {("s", 1)}
    if is_time or separator[0].strip().lower() == "since":
        return step, text[separator.end() :]
    return text, ""


def measure_of(text: str) -> Measure | None:
    """Return the meaning of a unit; None if it is unknown.

    >>> measure_of("km/h").size == 1000 / 3600, measure_of("furlong")
    (True, None)
    """
    text, _, _ = text.partition(CALENDAR)
    step, since = split_origin(text)
    measure = _word(step) or _product(step)
    if measure is None or not since:
        return measure
    return replace(measure, origin=since)


def _word(word: str) -> Measure | None:
    name = word.lower()
    return _BY_SYMBOL.get(word) or _BY_NAME.get(name) or _BY_NAME.get(name.removesuffix("s"))


def _factors(text: str) -> list[tuple[str, int]] | None:
    """Split a product into its words and their powers; None if it is no product."""
    factors = []
    position = 0
    while position < len(text):
        factor = _FACTOR.match(text, position)
        if factor is None:
            return None
        power = int(factor["power"] or 1)
        factors.append((factor["word"], -power if factor["operator"] == "/" else power))
        position = factor.end()
    return factors


def _product(text: str) -> Measure | None:
    factors = _factors(text)
    if factors is None:
        return None
    size = 1.0
    powers: Counter[str] = Counter()
    for word, power in factors:
        measure = _word(word)
        if measure is None:
            return None
        size *= measure.size**power
        powers.update({base: power * own for base, own in measure.powers})
    has_only_words = all(word.isalpha() for word in text.split())
    return Measure(size, frozenset(item for item in powers.items() if item[1]), may_be_phrase=has_only_words)


def differ_by_prefixes(text: str, other: str, power: int = 1) -> bool:
    """Whether a unit is ``other`` to this ``power``, but for prefixes that give it another size.

    >>> differ_by_prefixes("mmol m-3", "mol/m3"), differ_by_prefixes("mg/L", "ug/mL"), differ_by_prefixes("V", "W")
    (True, False, False)
    """
    unpaired = _factors(other.removeprefix("1")) or []  # as in "1/V"
    size = 1.0
    for word, own in _factors(text.removeprefix("1")) or []:
        partner = next((one for one in unpaired if own == power * one[1] and _ratio(word, one[0])), None)
        if partner is None:
            return False
        unpaired.remove(partner)
        size *= _ratio(word, partner[0]) ** own
    return not (unpaired or math.isclose(size, 1))


def _ratio(word: str, other: str) -> float:
    """Return the size of a unit in ``other``; 0 unless both are multiples of one base."""
    sizes = _sizes_by_base(word)
    other_sizes = _sizes_by_base(other)
    base = min((base for base in sizes if base in other_sizes), key=len, default=None)
    if base is None:
        return 0
    is_other_case = word.lower() == other.lower() and base.islower()  # "Mol" is "mol", but "MW" is not "mW"
    return 1 if is_other_case else sizes[base] / other_sizes[base]


def _sizes_by_base(word: str) -> dict[str, float]:
    """Return each unit of which ``word`` may be a multiple, with the factor."""
    name = word.lower()
    if name.removesuffix("v") in _PARTS_OF_ONE:  # "ppmv" is by volume
        return {"1": _PARTS_OF_ONE[name.removesuffix("v")]}
    if name in ("asl", "amsl"):  # above sea level, like "msl"
        return {}
    sizes = {}
    for (short, long), factor in (_PREFIXES | _RARE_PREFIXES).items():
        if word.startswith(short) and word != short:
            sizes[word.removeprefix(short)] = factor
        if name.startswith(long) and len(name) > len(long) + 3:  # a name may have any case and a plural
            sizes[name.removeprefix(long).removesuffix("s")] = factor
    return {_SYMBOLS.get(base, base): factor for base, factor in sizes.items()}


def date_fields(text: str) -> tuple[str, ...] | None:
    """Split a moment into year, month, day, hour, minute, second, and the sign, hours and minutes of its zone."""
    parts = _DATE.fullmatch(text)
    return None if parts is None else parts.groups("0")
