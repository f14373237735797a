"""Find the files that a pattern such as "run/part-*.h5" matches, in the order of the numbers in their names."""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

_WILDCARD = re.compile(r"[*?]|\[.+\]")
_NUMBER = re.compile(r"([0-9]+)")
_HEXADECIMAL = re.compile(r"[0-9a-f]+", re.IGNORECASE)
_REAL = re.compile(r"[-+]?[0-9]+(\.[0-9]+)?(e[-+]?[0-9]+)?")
_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_MONTH = re.compile(
    r"(?<![a-z])(jan(?:uary)?|feb(?:ruary)?|mar(?:ch)?|apr(?:il)?|may|june?|july?|aug(?:ust)?|sep(?:t|tember)?"
    r"|oct(?:ober)?|nov(?:ember)?|dec(?:ember)?)(?![a-z])",
    re.IGNORECASE,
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
    """If the names are read as ``reading`` says, then the file ``first`` comes before ``second``, not after it."""

    reading: str
    first: str
    second: str


def other_order(files: Sequence[str]) -> OtherOrder | None:
    """Return how ``files``, which are in ``natural_order``, could be meant in another order; None if in no other.

    >>> other_order(["shard-0a", "shard-01"]).first, other_order(["shard-9", "shard-10"])
    ('shard-01', None)
    """
    for reading, keys in _other_sort_keys(files):
        for number in range(1, len(files)):
            if keys[number] < keys[number - 1]:
                return OtherOrder(reading, files[number], files[number - 1])
    return None


def _other_sort_keys(files: Sequence[str]) -> Iterator[tuple[str, Sequence[Any]]]:
    """Yield each other reading that the names allow, with the key of each name."""
    middles = _varying_texts(files)
    if all(_REAL.fullmatch(text) for text in middles):
        yield "numbers with signs and decimals", [float(text) for text in middles]
    if all(_HEXADECIMAL.fullmatch(text) for text in middles) and _may_be_counters(middles):
        yield "hexadecimal numbers", [int(text, 16) for text in middles]
    if len(set(map(len, files))) == 1:
        yield "text of a fixed width", files
    months = {tuple(_MONTH.findall(file)) for file in files}
    if len(months) > 1 and all(months):
        numbered = (_MONTH.sub(lambda month: f"/{_MONTHS.index(month[0][:3].lower())}/", file) for file in files)
        # A year decides first, even if it follows the month.
        yield "months", [(list(map(int, re.findall(r"[0-9]{4,}", file))), natural_order(file)) for file in numbered]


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


def natural_order(path: str) -> tuple[list[list[str | int]], str]:
    """Return the key by which names sort folder by folder, with their digits as whole numbers.

    >>> sorted(["part-10", "part-9", "part-011"], key=natural_order)
    ['part-9', 'part-10', 'part-011']
    """
    names = [_NUMBER.split(name) for name in path.replace(os.sep, "/").split("/")]
    return [[int(text) if index % 2 else text for index, text in enumerate(pieces)] for pieces in names], path
