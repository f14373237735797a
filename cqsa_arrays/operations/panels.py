"""Turns a part into launches of compiled code, for all kernels that are built on ``kernels/cpu/codegen/panels.py``."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import product

import numpy as np

from ..kernels.base import KeyBlock
from ..kernels.cpu.codegen.scores import Variant, variant_of
from ..kernels.cpu.descriptor import Descriptor
from ..kernels.cpu.driver import Done
from ..kernels.selection import HOST_TILE_ROWS, computed_tiles, part_of, rows_of_narrow_tile
from ..planner import Problem
from ..planner.kernel import InputBlock, Part
from ..scoring.attention import Attention
from ..scoring.masking.base import TABLE_ROW_BYTES, Mask
from ..scoring.masking.condition import Condition, is_computed
from ..scoring.masking.entry_bands import EntryBands
from ..scoring.masking.intervals import Causal, Full, Pieces, PiecewiseMask, Window
from ..scoring.ranges import Range
from ..scoring.state_layout import State, rows_of_state
from ..system.arithmetic import ceil_div
from ..system.workers import Workers

# Rows that are computed at once under a mask without a table.
UNTABULATED_ROWS = 1 << 13
# These masks have one layer, with one table for all heads of a batch entry.
SINGLE_TABLE_MASKS = frozenset((Full, Causal, Window, Pieces, EntryBands))


def score_variant(problem: Problem) -> Variant:
    """Return what the code of the scores of ``problem`` depends on."""
    has_bias = problem.bias is not None
    has_booleans = isinstance(problem.definition.mask, Condition)
    return variant_of(problem.compute_dtype, problem.definition, problem.head_dim, has_bias, has_booleans)


def has_tables(mask: Mask) -> bool:
    """Whether compiled code finds the bounds of each row itself."""
    return all(isinstance(layer, PiecewiseMask) for layer in mask.layers)


def untabulated_rows(mask: Mask) -> int:
    """Return for how many rows tables are made at once, for a mask that has none."""
    return mask.rows_of_tables(UNTABULATED_ROWS * TABLE_ROW_BYTES)


def launches(
    queries: InputBlock, blocks: Sequence[KeyBlock], attention: Attention, chunk_rows: int,
    *, by_rows: bool = False, folds_heads: bool = False,
) -> Iterator[Descriptor]:  # fmt: skip
    """Yield one launch for all pairs. For a computed mask, yield one for each tile of booleans; all heads share it."""
    mask = attention.mask
    tokens = queries.tokens
    q = queries["q"]
    bias = queries.arrays.get("bias")
    if not (isinstance(mask, Condition) and is_computed(mask)):
        booleans = next(iter(queries.masks), None)
        yield Descriptor(q, tokens.start, blocks, attention, bias, booleans, queries.first_key, by_rows, folds_heads)
        return
    arrays = [array[0, 0] for array in queries.masks]
    for block, shown in computed_tiles(mask, tokens, blocks, arrays, queries.first_key, chunk_rows=chunk_rows):
        tile_keys = block.tokens.shifted(-queries.first_key)
        tile_bias = None if bias is None else part_of(bias, slice(None), tile_keys.slice)
        yield Descriptor(q, tokens.start, [block], attention, tile_bias, shown, block.start, by_rows, folds_heads)


class PanelKernel(ABC):
    """A HostKernel for at most ``chunk_rows`` queries at a time. It has one thread for each array of ``scratch``."""

    def __init__(self, scratch: Sequence[np.ndarray], chunk_rows: int) -> None:
        self.scratch = list(scratch)
        self.chunk_rows = chunk_rows
        self._workers = Workers(len(scratch), "condition")
        self.addresses = np.array([array.ctypes.data for array in self.scratch])

    @abstractmethod
    def compute(self, part: Part, state: State, addresses: np.ndarray, done: Done) -> None:
        """Merge the ``launches`` of a part into its state, with a thread for the scratch at each of ``addresses``."""

    def accumulate(self, part: Part, state: State) -> None:
        rows = part.rows.tokens
        mask = part.attention.mask
        if not (part.columns and len(rows)):
            part.report(rows)
        elif is_computed(mask):
            self.accumulate_tiles(part, state)
        else:
            for tokens in rows.split(len(rows) if has_tables(mask) else untabulated_rows(mask)):
                self.compute(*_of_rows(part, state, tokens), self.addresses, part.done)

    def accumulate_tiles(self, part: Part, state: State) -> None:
        """Accumulate a part whose mask is computed. A subclass may divide the keys among threads as well."""
        self.share([(part, state)], ceil_div(len(part.rows.tokens), len(self.scratch)))

    def share(self, parts: Sequence[tuple[Part, State]], max_rows: int) -> None:
        """Compute parts that have the same rows. They run on Python threads, because NumPy computes their masks."""
        free_addresses = deque(self.addresses[:, None])

        def work(item: tuple[Range, tuple[Part, State]]) -> None:
            tokens, (part, state) = item
            address = free_addresses.popleft()
            self.compute(*_of_rows(part, state, tokens), address, None)
            free_addresses.append(address)
            part.report(tokens)

        first_part, _ = parts[0]
        rows = first_part.rows.tokens
        keys = max(len(block.tokens) for part, _ in parts for block in part.columns)
        narrow_rows = min(rows_of_narrow_tile(first_part.attention.mask, keys), ceil_div(len(rows), len(self.scratch)))
        groups = rows.split(max(narrow_rows, min(HOST_TILE_ROWS, max_rows)))
        # Last rows first: under a causal mask they take longest, and a long item at the end would leave threads idle.
        self._workers.run(product(reversed(groups), parts), work)

    def close(self) -> None:
        """Stop the threads and release the scratch."""
        self._workers.close()
        self.scratch.clear()


def _of_rows(part: Part, state: State, tokens: Range) -> tuple[Part, State]:
    if tokens == part.rows.tokens:
        return part, state
    return replace(part, rows=part.rows.part(tokens)), rows_of_state(state, tokens.within(part.rows.tokens))
