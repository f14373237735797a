"""Divides the keys of a step among launches, which merge them into the states of the rows one after the other."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from typing import Protocol, Self

from ...scoring.masking.base import Mask
from ...scoring.ranges import Range


class _Divisible(Protocol):
    @property
    def tokens(self) -> Range: ...

    def part(self, tokens: Range) -> Self: ...


def keys_of_launches[Block: "_Divisible"](
    blocks: Sequence[Block], mask: Mask, rows: Range, *, max_pieces: int, max_keys: int | None
) -> list[Sequence[Block]]:
    """Return the pieces of ``blocks`` for each launch: at most ``max_pieces``, with at most ``max_keys`` keys in all.

    Each launch rounds the states, so the cuts must not depend on ``rows``, which follow the speed of the run. With
    ``max_keys``, launches in which ``mask`` shows ``rows`` no key are left out, because they would change no state.
    One launch always remains, which initialises fresh states. No launch has two pieces of the same block.
    """
    if max_keys is None:
        return [blocks[first : first + max_pieces] for first in range(0, len(blocks), max_pieces)]

    launches: list[list[Block]] = [[]]
    room = max_keys  # the keys that the last launch can still take
    for block in blocks:
        for tokens in block.tokens.split(max_keys):
            if len(tokens) > room or len(launches[-1]) == max_pieces:
                launches.append([])
                room = max_keys
            launches[-1].append(block.part(tokens))
            room -= len(tokens)
    if len(launches) == 1:
        return [launches[0]]
    runs = mask.runs(rows)
    live: list[Sequence[Block]] = [pieces for pieces in launches if any(_meets(runs, piece.tokens) for piece in pieces)]
    return live or [launches[0]]


def _meets(runs: Sequence[Range], tokens: Range) -> bool:
    """Whether one of the sorted, disjoint ``runs`` has a key of ``tokens``."""
    first = bisect_right(runs, tokens.start, key=lambda run: run.stop)
    return first < len(runs) and runs[first].start < tokens.stop
