"""The text in which a job records the values that its function holds: a hash of each place, and one of its value."""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256

_DIGITS = 16
# Stands for a value that the function has changed itself. It may fill a cache only in the first call of a process.
_CHANGED = "0" * _DIGITS


def joined_hashes(texts: Mapping[str, str | None]) -> str:
    """Return the record of the ``texts`` of values by their places. None agrees with any value."""
    entries = {"": "", **texts}  # an empty record would mean that nothing is known
    return "".join(_hash(place) + (_CHANGED if text is None else _hash(text)) for place, text in entries.items())


def hashes_agree(recorded: str, now: str) -> bool:
    """Whether two records have the same values in all places that neither function has changed."""
    first = _by_place(recorded)
    second = _by_place(now)
    pairs = ((first.get(place), second.get(place)) for place in first.keys() | second.keys())
    return all(one == other or _CHANGED in (one, other) for one, other in pairs)


def _hash(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:_DIGITS]


def _by_place(record: str) -> dict[str, str]:
    hashes = [record[start : start + _DIGITS] for start in range(0, len(record), _DIGITS)]
    return dict(zip(hashes[::2], hashes[1::2], strict=False))
