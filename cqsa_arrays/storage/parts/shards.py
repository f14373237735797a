"""Notice that a pattern lacks one of the shards that are numbered as in "part-00002-of-00004"."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Iterable
from fnmatch import fnmatch
from fractions import Fraction

from ...system.wording import Phrase
from ..sources.stored_array import Flaw
from .outputs import AS_LIST
from .patterns import fixed_folder

_SHARD = re.compile(r"(?<![0-9])(?P<number>[0-9]+)[-_]?of[-_]?(?P<total>[0-9]+)", re.IGNORECASE)
# Numbers without padding count shards only if the matches have at least this share of them.
MIN_SHARE = Fraction(1, 20)
_ADVICE = Phrase.of("Add the missing file. To join the others without it, ", AS_LIST, ".")


def missing_shard(pattern: str, files: Iterable[str]) -> Flaw | None:
    """Return the flaw that the ``files`` of ``pattern`` lack a shard, although a ``*`` stands for its whole number.

    >>> missing_shard("m-*", ["m-1-of-3", "m-3-of-3"]).found
    'the pattern m-* without shard 2 of 3'
    >>> missing_shard("m-[13]-of-3", ["m-1-of-3", "m-3-of-3"])
    """
    folder = fixed_folder(pattern)
    rest = _below(folder, pattern).replace("**/", "*")
    # A name may have several such numbers, as in fold-1-of-5/part-2-of-4. So the key is (which of them, total).
    groups: dict[tuple[int, int], list[re.Match[str]]] = defaultdict(list)
    for file in files:
        for place, shard in enumerate(_SHARD.finditer(_below(folder, file))):
            if _has_star_for_number(rest, shard):
                groups[place, int(shard["total"])].append(shard)
    for (_, total), shards in groups.items():
        number = _missing_number(shards, total)
        if number is not None:
            return Flaw(f"the pattern {pattern} without shard {number} of {total}", f"all {total} shards", _ADVICE)
    return None


def skipped_shard(files: Iterable[str]) -> str | None:
    """Name a shard that is missing between the others. Without their pattern, a part of a set may be a selection.

    >>> skipped_shard(["m-1-of-4", "m-3-of-4"]), skipped_shard(["m-1-of-4", "m-2-of-4"])
    ('2 of 4', None)
    """
    groups: dict[tuple[int, int], list[re.Match[str]]] = defaultdict(list)
    for file in files:
        for place, shard in enumerate(_SHARD.finditer(file)):
            groups[place, int(shard["total"])].append(shard)
    for (_, total), shards in groups.items():
        numbers = {int(shard["number"]) for shard in shards}
        first_absent = min(number + 1 for number in numbers if number + 1 not in numbers)
        if first_absent < max(numbers) and _count_shards(shards, total):
            return f"{first_absent} of {total}"
    return None


def _below(folder: str, path: str) -> str:
    return path[len(folder) :].replace(os.sep, "/").strip("/")


def _has_star_for_number(pattern: str, shard: re.Match[str]) -> bool:
    """Whether ``pattern`` would match the name of ``shard`` with any number. Otherwise it selects some on purpose."""
    only_for_star = "\0" * len(pattern)  # no name has this character, and the pattern has too few "?" for so many
    name = shard.string
    return fnmatch(name[: shard.start("number")] + only_for_star + name[shard.end("number") :], pattern)


def _count_shards(shards: list[re.Match[str]], total: int) -> bool:
    """Whether their numbers count shards. Those of week_01_of_2024 or top_10_of_100 are too few of their ``total``."""
    numbers = {int(shard["number"]) for shard in shards}
    if total == 0 or max(numbers) > total:
        return False
    has_one_width = all(len(shard["number"]) == len(shard["total"]) for shard in shards)
    is_padded = has_one_width and any(shard["number"].startswith("0") for shard in shards)
    return is_padded or len(numbers) >= MIN_SHARE * total


def _missing_number(shards: list[re.Match[str]], total: int) -> str | None:
    """Return the first number that the ``shards`` lack, for a message; None if they are complete, or are no shards.

    They may count from 0 or from 1. The texts before the numbers may tell sets apart, as "train" and "test" do, or lead
    to the folders over which one set is spread. Either way, each number of complete sets follows equally many texts.
    """
    numbers = [int(shard["number"]) for shard in shards]
    if not _count_shards(shards, total):
        return None
    prefixes: dict[int, set[str]] = defaultdict(set)
    for number, shard in zip(numbers, shards, strict=True):
        prefixes[number % total].add(shard.string[: shard.start()])
    sets = max(map(len, prefixes.values()))
    missing = next((number for number in range(total) if len(prefixes[number]) < sets), None)
    if missing is None:
        return None
    if missing > 0 or 0 in numbers:
        return str(missing)
    return str(total) if total in numbers else f"0 or {total}"
