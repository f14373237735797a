"""Parse and format amounts: bytes ("512MiB", "1G"), counts ("10k", "1e5") and times ("90s")."""

from __future__ import annotations

import math
import re
from fractions import Fraction
from numbers import Real

from .errors import ArgumentError
from .wording import Choice, Phrase

# A single letter is a binary unit, as in dd, docker, java and SLURM.
_FACTORS = {
    "": 1, "B": 1,
    "K": 1 << 10, "KI": 1 << 10, "KIB": 1 << 10, "KB": 10**3,
    "M": 1 << 20, "MI": 1 << 20, "MIB": 1 << 20, "MB": 10**6,
    "G": 1 << 30, "GI": 1 << 30, "GIB": 1 << 30, "GB": 10**9,
    "T": 1 << 40, "TI": 1 << 40, "TIB": 1 << 40, "TB": 10**12,
}  # fmt: skip
_BYTES = re.compile(r"\s*(\d{1,30}(?:\.\d{0,30})?|\.\d{1,30})\s*([A-Za-z]*)\s*", re.ASCII)

_COUNT = re.compile(
    r"\s*([+-]?)(\d{1,3}(?:_\d{3}){0,12}|\d{1,40})(\.\d{1,30})?(?:e\+?(\d{1,2}))?\s*([kMGT]?)\s*",
    re.ASCII | re.IGNORECASE,
)
_THOUSANDS = {"": 1, "K": 10**3, "M": 10**6, "G": 10**9, "T": 10**12}

_UNITS_S = {"": 1, "s": 1, "sec": 1, "m": 60, "min": 60, "h": 3600, "hr": 3600, "d": 86400}
_TIME = re.compile(r"\s*(\d{1,15}(?:\.\d{0,15})?|\.\d{1,15})\s*([A-Za-z]*)\s*", re.ASCII)


def parse_bytes(value: float | str, argument: str) -> int:
    """Parse a number of bytes: a number, or text such as "512MiB", "1.5 GiB" or "2GB". "1G" and "1Gi" mean "1GiB".

    The result is rounded down. Raises ArgumentError, naming ``argument``, for anything else and for less than one byte.

    >>> parse_bytes("1.5 KiB", "memory"), parse_bytes("1K", "memory"), parse_bytes("1KB", "memory")
    (1536, 1024, 1000)
    """
    if isinstance(value, Real) and not isinstance(value, bool):
        if 1 <= value < math.inf:
            return int(value)
    elif isinstance(value, str):
        match = _BYTES.fullmatch(value)
        if match:
            number, unit = match.groups()
            size_bytes = int(_exact(number) * _FACTORS.get(unit.upper(), 0))  # 0 for an unknown unit
            if size_bytes >= 1:
                return size_bytes
    raise ArgumentError(
        argument,
        repr(value),
        "a positive number of bytes, or a size in B, KiB, MiB, GiB, TiB (or K, M, G, T), KB, MB, GB or TB",
        Phrase.of("For example, pass ", Choice(argument, "2GiB"), "."),
    )


def _exact(number: str) -> int | Fraction:
    return int(number) if number.isdecimal() else Fraction(number)  # Fraction is slow: it takes microseconds


def parse_count(text: str) -> int:
    """Parse a whole number: "100000", "100_000", "1e5", "100k" or "0.1M". Raises ValueError for other text.

    >>> parse_count("1e5"), parse_count("10k"), parse_count("-3"), parse_count("1.5M")
    (100000, 10000, -3, 1500000)
    """
    if match := _COUNT.fullmatch(text):
        sign, digits, decimals, exponent, letter = match.groups(default="")
        mantissa = Fraction(digits.replace("_", "") + decimals)
        number = mantissa * 10 ** int(exponent or 0) * _THOUSANDS[letter.upper()]
        if number.denominator == 1:
            return -int(number) if sign == "-" else int(number)
    raise ValueError(f"not a whole number: {text!r}")


def parse_seconds(value: float | str, argument: str) -> float:
    """Parse a time in seconds: a number of at least 0, or text such as "90s", "10min", "8h" or "2d".

    Raises ArgumentError, naming ``argument``, for anything else.

    >>> parse_seconds("1.5h", "max_time")
    5400.0
    """
    match = _TIME.fullmatch(value) if isinstance(value, str) else None
    if match and match[2].lower() in _UNITS_S:
        return float(match[1]) * _UNITS_S[match[2].lower()]
    if isinstance(value, Real) and not isinstance(value, bool) and 0 <= value < float("inf"):
        return float(value)
    expected = "a number of seconds, at least 0, or a time in s, min, h or d"
    remedy = Phrase.of("For example, pass ", Choice(argument, "10min"), ".")
    raise ArgumentError(argument, repr(value), expected, remedy)


def counted(count: int, what: str) -> str:
    """Format ``count`` followed by ``what``, in the plural unless ``count`` is 1.

    >>> counted(1, "budget"), counted(2048, "task")
    ('1 budget', '2,048 tasks')
    """
    ending = "" if count == 1 else "s"
    return f"{count:,} {what}{ending}"


def format_bytes(size_bytes: float) -> str:
    """Format ``size_bytes`` in binary units.

    >>> format_bytes(1536)
    '1.5 KiB'
    """
    units = ["B", "KiB", "MiB", "GiB", "TiB"]
    while abs(size_bytes) >= 1023.5 and len(units) > 1:
        size_bytes /= 1024
        units.pop(0)
    unit = units[0]
    return f"{size_bytes:.0f} {unit}" if unit == "B" or size_bytes >= 1000 else f"{size_bytes:.4g} {unit}"


def format_seconds(elapsed_s: float) -> str:
    """Format ``elapsed_s`` in the units that people use.

    >>> format_seconds(3725), format_seconds(2240 * 86400)
    ('1 h 2 min', '2,240 days')
    """
    if elapsed_s < 59.95:
        return f"{elapsed_s:.3g} s"
    minutes, hours, days = elapsed_s / 60, elapsed_s / 3600, elapsed_s / 86400
    if minutes < 60:
        return f"{int(minutes)} min {int(elapsed_s % 60)} s"
    if hours < 48:
        return f"{int(hours)} h {int(minutes % 60)} min"
    return f"{days:.3g} days" if days < 100 else f"{days:,.0f} days"
