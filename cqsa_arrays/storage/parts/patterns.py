"""Find the files that a pattern such as "run/part-*.h5" matches, in the order of the numbers in their names."""

from __future__ import annotations

import glob
import os
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from contextvars import ContextVar
from itertools import pairwise
from typing import Any, NamedTuple

JOINS_AS_MATCHED: ContextVar[bool] = ContextVar("joins_as_matched", default=False)
"""Whether a pattern stands for the list of its matches, and columns in files may have other names.

Commands take neither lists nor plain values, so their option sets it.
"""

_WILDCARD = re.compile(r"[*?]|\[.+\]")
_NUMBER = re.compile(r"([0-9]+)")
_HEXADECIMAL = re.compile(r"[0-9a-f]+", re.IGNORECASE)
_REAL = re.compile(r"[-+]?[0-9]+(\.[0-9]+)?(e[-+]?[0-9]{1,2})?")
# A number within a name. A hyphen is a sign only after another separator, and 1.2.3 has no decimals.
_DECIMAL = re.compile(r"((?:(?<![^_=/-])-)?(?:(?<![0-9]\.)[0-9]+\.[0-9]+(?!\.?[0-9])|[0-9]+))")
_SIGN_OR_POINT = re.compile(r"(?<![^_=/-])-[0-9]|[0-9]\.[0-9]")
_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_MONTH = (
    r"(?:(?<![a-z])|(?-i:(?<=[a-z])(?=[A-Z])))"  # the beginning of a word, also in sstJan
    r"(?P<month>jan(?:uary)?|feb(?:ruary)?|mar(?:ch)?|apr(?:il)?|may|june?|july?|aug(?:ust)?|sep(?:t|tember)?"
    r"|oct(?:ober)?|nov(?:ember)?|dec(?:ember)?)(?![a-z])"
)
# A year, also in 20240131, or the beginning of a date, as in 24-01-31 and Jan31. A time of day may follow these.
_EARLIER_DATE = rf"(?i)(?<!\d)(?:(?P<year>(1[6-9]|2[0-3])\d\d)(\d\d){{0,2}}(?!\d)|(\d\d[-_.]){{2}}$)|{_MONTH}[-_. ]?$"
_DATE_FORMS = (
    r"(?<!\d)(?P<day>\d\d?)(?P<gap>[-_. /])(?P<month>\d\d?)(?P=gap)(?P<year>\d{4})(?!\d)",  # 31-01-2024
    r"(?<!\d)(?P<day>\d\d)?(?P<month>\d\d)(?P<year>\d{4})(?!\d)",  # 31012024, 012024
    rf"(?<!\d)(?P<day>\d\d?)(?P<gap>[-_. ]?){_MONTH}(?P=gap)(?P<year>\d\d)(?!\d)",  # 31Jan24
    rf"(?P<day>){_MONTH}[-_. ]?(?P<year>\d\d)(?!\d|[-_., ]+\d{{4}})",  # Jan24
    rf"(?:(?<![a-z\d])(?P<day>\d\d?)[-_. ]?)?{_MONTH}(?=(?:.*?(?<!\d)(?P<year>\d{{4}})(?!\d))?)",  # 31jan_2024, jan
    r"(?<!\d)(?P<day>)(?P<month>\d\d?)(?:[-_. /]|q[-_. ]?|(?<=q\d))(?P<year>\d{4})(?!\d)",  # 01-2024, Q1_2024, 1Q2024
)


class Matches(NamedTuple):
    """The ``files`` of a pattern. ``folder`` is its beginning, which has no wildcards."""

    folder: str
    files: list[str]


def is_pattern(path: str) -> bool:
    """Whether ``path`` has wildcards, and is not the name of a file.

    >>> is_pattern("part-*.h5"), is_pattern("part-1.h5")
    (True, False)
    """
    if _WILDCARD.search(path) is None or os.path.lexists(path):
        return False
    return _WILDCARD.search(path, len(fixed_folder(path))) is not None


def fixed_folder(pattern: str) -> str:
    """Return the first folders of ``pattern``, as far as they exist. Their names may contain brackets."""
    folder = os.path.dirname(pattern)
    while not os.path.isdir(folder) and folder != os.path.dirname(folder):
        folder = os.path.dirname(folder)
    return folder


def matches(pattern: str) -> Matches:
    """Return the files and folders that ``pattern`` matches, in ``natural_order``."""
    folder = fixed_folder(pattern)
    rest = pattern[len(folder) :].strip(os.sep + "/")
    names = set()
    with suppress(ValueError):  # no file can have such a name
        names = set(glob.glob(rest, root_dir=folder or None, recursive=True))
    return Matches(folder, [os.path.join(folder, name) for name in sorted(names, key=natural_order)])


def incomplete_folders(pattern: str, is_store: Callable[[str], bool]) -> list[str]:
    """Return the folders that match ``pattern`` up to its last wildcard, but lack what follows it.

    For "day-*.zarr/x", these are the stores without the array x. A pattern may also pass through folders of other
    kinds, such as "run-logs", so a folder counts only if it ``is_store`` or has a name like the others.
    """
    folder = fixed_folder(pattern)
    names = pattern[len(folder) :].replace(os.sep, "/").strip("/").split("/")
    last = max(number for number, name in enumerate(names) if _WILDCARD.search(name))
    rest = names[last + 1 :]
    if not rest or names[last] == "**":
        return []
    candidates = list(filter(os.path.isdir, matches(os.path.join(folder, *names[: last + 1])).files))
    incomplete = [path for path in candidates if not os.path.lexists(os.path.join(path, *rest))]
    complete = set(candidates).difference(incomplete)
    forms = set(map(_without_numbers, complete))
    if len(forms) == 1 and (len(complete) > 1 or "*" in names):  # the names differ only in their numbers
        return [path for path in incomplete if _without_numbers(path) in forms or is_store(path)]
    return [path for path in incomplete if "*" not in names or is_store(path)]


def _without_numbers(path: str) -> str:
    return _NUMBER.sub("0", path)


class OtherOrder(NamedTuple):
    """If the names are read as ``reading`` says, then the file ``first`` comes before ``second``, not after it.

    ``files`` has all names in that order. Only a reading that ``is_likely`` is a reason to refuse an array in parts.
    """

    reading: str
    first: str
    second: str
    files: list[str]
    is_likely: bool

    def __str__(self) -> str:
        return (
            f"{self.second} comes before {self.first} if digits are compared as whole numbers, but not if the names are"
            f" {self.reading}"
        )


class _Reading(NamedTuple):
    name: str
    keys: Sequence[Any]
    is_likely: bool = True


def other_order(files: Sequence[str]) -> OtherOrder | None:
    """Return how ``files``, which are in ``natural_order``, could be meant in another order; None if in no other.

    >>> other_order(["shard-0a", "shard-01"]).first, other_order(["shard-9", "shard-10"])
    ('shard-01', None)
    """
    for reading, keys, is_likely in _readings(files):
        number = next((number for number in range(1, len(files)) if keys[number] < keys[number - 1]), None)
        if number is None:
            continue
        ordered = sorted(zip(keys, files, strict=True))
        # Versions such as 1.1 and 1.10 are no decimals, or they would be the same one.
        if all(before != after for (before, _), (after, _) in pairwise(ordered)):
            return OtherOrder(reading, files[number], files[number - 1], [file for _, file in ordered], is_likely)
    return None


def _readings(files: Sequence[str]) -> Iterator[_Reading]:
    """Yield each other reading that the names allow, with the key of each name. The likely ones come first."""
    folder = os.path.dirname(os.path.commonprefix(list(files)))  # noqa: RUF071
    names = [file[len(folder) :].replace(os.sep, "/") for file in files]
    middles = _varying_texts(names)
    if all(map(_REAL.fullmatch, middles)):
        yield _Reading("numbers with signs and decimals", [float(text) for text in middles])
    elif any(map(_SIGN_OR_POINT.search, names)):
        yield _Reading("numbers with signs and decimals", [_pieces(name, _DECIMAL, float) for name in names])
    yield from _readings_of_dates(names)
    counts = [int(digits[0], 16) for digits in map(_HEXADECIMAL.match, middles) if digits]
    if len(counts) == len(files) and max(counts) - min(counts) < len(files):
        yield _Reading("hexadecimal numbers", counts)
    elif all(map(_HEXADECIMAL.fullmatch, middles)) and _may_be_counters(middles):
        yield _Reading("hexadecimal numbers", counts, is_likely=False)
    if len(set(map(len, files))) == 1:
        yield _Reading("text of a fixed width", files, is_likely=False)


class _Date(NamedTuple):
    year: int
    month: int
    day: int


def _readings_of_dates(names: Sequence[str]) -> Iterator[_Reading]:
    """Yield a reading for each form of dates in which the names are out of order. Each series keeps its places."""
    names_with_number_after = Counter(name[: number.start()] for name in names for number in _NUMBER.finditer(name))
    dated: set[int] = set()  # the names with a whole date that is in order, which need no other reading
    for form in (re.compile(form, re.IGNORECASE | re.ASCII) for form in _DATE_FORMS):
        series: dict[str, dict[int, re.Match[str]]] = defaultdict(dict)  # by the text before their dates
        for position, name in enumerate(names):
            for match in form.finditer(name):
                series[name[: match.start()]][position] = match
        keys = list(range(len(names)))
        reading = None
        for before, match_by_position in series.items():
            positions = list(match_by_position)
            if len(positions) < max(2, names_with_number_after[before]):  # the form must fit every name of a series
                continue
            orders = {} if dated.issuperset(positions) else _orders_of_dates(before, match_by_position)
            if positions in orders.values():
                dated.update(position for position in positions if match_by_position[position]["day"])
            elif orders:
                reading, order = next(iter(orders.items()))
                for position, place in zip(order, sorted(keys[position] for position in positions), strict=True):
                    keys[position] = place
        if reading is not None:
            yield _Reading(reading, keys)


def _orders_of_dates(before: str, match_by_position: dict[int, re.Match[str]]) -> dict[str, list[int]]:
    """Return the positions of a series in the order of time, for each reading in which all matches are dates."""
    dates = {position: _date_of(match) for position, match in match_by_position.items()}
    first = next(iter(match_by_position.values()))
    has_names = not first["month"].isdigit()
    has_short_years = len(first["year"] or "") == 2
    years = sorted({date.year for date in dates.values()})
    if has_names and 0 <= first.start("year") - first.end("month") <= 1:  # whatever precedes Jan2024, it has its year
        before = ""
    if len({(date.month, date.day) for date in dates.values()}) == 1:  # "dec" alone may mean anything
        return {}
    if has_short_years and not first["day"] and 2001 <= years[0] <= 2007 and years[-1] <= 2031:
        return {}  # as in Apr30 and May01, they are days: each month begins with one of its first week
    if not _are_years(years, before):
        in_one_year = sorted(dates, key=lambda position: (dates[position].day, dates[position].month))
        return {"months": in_one_year} if has_names and not has_short_years else {}
    readings = {"months": dates}
    if first["day"] and not has_names:
        swapped = {position: _Date(date.year, date.day, date.month) for position, date in dates.items()}
        readings = {"dates with the day first": dates, "dates with the month first": swapped}
    return {
        reading: sorted(read, key=read.__getitem__)
        for reading, read in readings.items()
        if all(1 <= date.month <= 12 and 1 <= date.day <= 31 for date in read.values())  # some calendars have Feb 30
    }


def _date_of(match: re.Match[str]) -> _Date:
    month = int(match["month"]) if match["month"].isdigit() else _MONTHS.index(match["month"][:3].lower()) + 1
    year = int(match["year"] or 0)
    if len(match["year"] or "") == 2:
        year += 2000 if year < 69 else 1900  # as strptime does
    return _Date(year, month, int(match["day"] or 1))


def _are_years(numbers: list[int], before: str) -> bool:
    """Whether ascending ``numbers`` may be years. Times of day, as in 2024_01_31_1800, follow a date or have gaps."""
    follow_date = any([int(earlier["year"] or 0)] != numbers for earlier in re.finditer(_EARLIER_DATE, before))
    has_wide_gap = any(later - earlier >= 100 for earlier, later in pairwise(numbers))
    return numbers[0] >= 1600 and numbers[-1] < 2400 and not (follow_date or has_wide_gap)


def _may_be_counters(texts: Sequence[str]) -> bool:
    """Whether hexadecimal ``texts`` look like numbers. Names such as A1 to B12 all begin with a letter, and do not."""
    return len(set(map(len, texts))) == 1 or any(text[0].isdigit() for text in texts)


def _varying_texts(files: Sequence[str]) -> list[str]:
    """Return the names without the beginning and the end that all share. Numbers stay whole.

    >>> _varying_texts(["lat_-10.5.nc", "lat_-12.5.nc"])
    ['-10.5', '-12.5']
    """
    # A hyphen is a sign only after another separator.
    prefix = re.sub(r"((?<![^_=/-])-)?([0-9][0-9.]*)?$", "", os.path.commonprefix(list(files)), count=1)  # noqa: RUF071
    texts = [file[len(prefix) :] for file in files]
    suffix = os.path.commonprefix([text[::-1] for text in texts])[::-1]  # noqa: RUF071
    suffix = re.sub(r"^[0-9]*(\.[0-9]+)?", "", suffix)
    return [text.removesuffix(suffix) for text in texts]


def natural_order(path: str) -> tuple[list[list[str | float]], str]:
    """Return the key by which names sort folder by folder, with their digits as whole numbers.

    >>> sorted(["part-10", "part-9", "part-011"], key=natural_order)
    ['part-9', 'part-10', 'part-011']
    """
    return _pieces(path.replace(os.sep, "/"), _NUMBER, int), path


def _pieces(path: str, numbers: re.Pattern[str], parse: Callable[[str], float]) -> list[list[str | float]]:
    """Split the name of each folder, and of the file, into texts and numbers."""
    names = [numbers.split(name) for name in path.split("/")]
    return [[parse(text) if index % 2 else text for index, text in enumerate(pieces)] for pieces in names]
