"""The work of each pass on the CPU: tasks of one part that threads may compute in any order."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import product

import numpy as np

from ...planner.kernel import Block, Part
from ...scoring.ranges import Range
from ...scoring.state_layout import Array
from ..blocks import Task
from .products import Products, block_tokens
from .segments import Run, Segments


@dataclass(frozen=True, slots=True)
class ChunkTasks:
    """What the passes know of a call. A task has at most ``chunk`` padded tokens, of all its heads.

    ``decays`` are (key heads, variants): a key head has sums for each of its query heads if their decays differ. The
    sums of a chunk are stored as one vector, (variants, dim, width).
    """

    feature_map: str
    normalize: bool
    decays: np.ndarray
    entries: list[Segments]
    chunk: int
    tokens: int  # of the queries or the keys, whichever are more
    dim: int
    width: int
    offsets: tuple[int, ...]

    def chunk_sums(self, part: Part, sums: Array) -> Iterator[Task]:
        """Sum those keys of each chunk whose segment continues in the next."""
        origin = part.rows.tokens.start * self.chunk

        def add(b: int, h: int, variant: int, rows: Range, scratch: Array) -> None:
            entry, at = self.entries[part.group.batch.start + b], (slice(b, b + 1), slice(h, h + 1))
            stop = rows.stop * self.chunk
            run = slice(max(stop - self.chunk, entry.start_of(stop)) - origin, stop - origin)
            keys, values = ([part.rows[name][*at, run]] for name in "kv")
            totals = self._products(part, at[1], variant, scratch).sums(keys, values, (), self.chunk)
            self._unpacked(sums)[b, h, rows.within(part.rows.tokens), variant] = totals[:, 0, 0]

        for b, h, variant in np.ndindex(*sums.shape[:2], self.decays.shape[1]):
            for rows in part.rows.tokens.split(1):
                yield partial(add, b, h, variant, rows)

    def prefix_sums(self, part: Part, prefixes: Array) -> Iterator[Task]:
        """Add the sums of chunks to the prefixes of all later chunks that begin in the same segment."""
        rows = part.rows.tokens

        def scan(b: int, h: int, variant: int, scratch: Array) -> None:
            entry = self.entries[part.group.batch.start + b]
            factor = self.decays.item(part.group.key_heads.start + h, variant) ** self.chunk
            own = self._unpacked(prefixes)[b, h, :, variant]
            first = entry.start_of(rows.start * self.chunk) // self.chunk
            for block in part.columns:
                sums, columns = self._unpacked(block["earlier_sums"])[b, h, :, variant], block.tokens
                total = np.zeros(sums.shape[1:], np.float64)
                for row in range(max(first, columns.start) + 1, min(rows.stop, columns.stop + 1)):
                    restarts = entry.start_of(row * self.chunk) > (row - 1) * self.chunk
                    total = sums[row - 1 - columns.start] + (np.zeros_like(total) if restarts else factor * total)
                    if row >= rows.start:
                        own[row - rows.start] += total
                for row in range(max(rows.start, columns.stop + 1), rows.stop):
                    if entry.start_of(row * self.chunk) >= columns.stop * self.chunk:
                        break
                    own[row - rows.start] += factor ** (row - columns.stop) * total

        return (partial(scan, *place) for place in np.ndindex(*prefixes.shape[:2], self.decays.shape[1]))

    def outputs(self, part: Part, out: Array) -> Iterator[Task]:
        """Compute each row from the chunk of its last key. Heads of short sequences share a task."""
        together, key_heads = max(1, self.chunk // self._padded(self.tokens)), len(part.group.key_heads)
        entry, grouped = self.entries[part.group.batch.start], out.shape[1] // key_heads
        offset = self.offsets[part.group.batch.start % len(self.offsets)]
        last_sums: dict[int, tuple[object, Array]] = {}  # by scratch: rows that see the same keys span many tasks

        def attend(batch: Range, heads: Range, block: Block, rows: Range, scratch: Array) -> None:
            similar = defaultdict(list)
            for run in entry.runs(rows, block.tokens, self.chunk):
                similar[run.is_causal, self._padded(max(len(run.rows), len(run.keys)))].append(run)
            for (_, tokens), runs in similar.items():
                for some in Range(0, len(runs)).split(self.chunk // (len(batch) * len(heads) * tokens)):
                    attend_runs((batch.slice, heads.slice), block, runs[some.slice], scratch)

        def attend_runs(at: tuple[slice, slice], block: Block, runs: list[Run], scratch: Array) -> None:
            keys, values = ([block[name][*at, run.keys.within(block.tokens)] for run in runs] for name in "kv")
            tokens, is_causal = self._padded(max(len(run.keys) for run in runs)), runs[0].is_causal
            for member in range(grouped):
                if member < self.decays.shape[1]:
                    products = self._products(part, at[1], member, scratch)
                    prefixes = [self._prefix(block, run)[*at, member] if run.continues else None for run in runs]
                    cache_key = at, member, [run.keys for run in runs]
                    if is_causal:
                        prepared = products.prepare(keys, values, prefixes, tokens)
                    elif last_sums.get(id(scratch), (None,))[0] != cache_key:
                        last_sums[id(scratch)] = cache_key, replace(products).sums(keys, values, prefixes, tokens)
                queries, outs = (
                    [array[:, :, run.rows.within(part.rows.tokens)] for run in runs]
                    for array in (part.rows["q"][:, member::grouped][at], out[:, member::grouped][at])
                )
                if is_causal:
                    starts = [len(run.keys) - len(run.rows) for run in runs]
                    replace(products).attend_causally(queries, prepared, outs, starts)
                else:
                    replace(products).attend_to_sums(queries, last_sums[id(scratch)][1], outs)
                for run, own in zip(runs, outs, strict=True):
                    level = run.rows.stop if is_causal else run.rows.start + 1
                    products.fade(own, level + offset - run.keys.stop, int(not is_causal))

        cells = product(part.rows.tokens.split(self.chunk), part.columns)
        live = [(block, rows) for rows, block in cells if any(entry.runs(rows, block.tokens, self.chunk))]
        batches, heads = Range(0, len(out)).split(max(1, together // key_heads)), Range(0, key_heads).split(together)
        return (partial(attend, batch, some, *cell) for batch, some, cell in product(batches, heads, live))

    def _prefix(self, block: Block, run: Run) -> Array:
        return self._unpacked(block["prefixes"])[:, :, (run.keys.start - block.tokens.start) // self.chunk]

    def _products(self, part: Part, heads: slice, variant: int, scratch: Array) -> Products:
        decays = self.decays[part.group.key_heads.slice][heads, variant]
        return Products(scratch, self.feature_map, self.normalize, decays)

    def _unpacked(self, sums: Array) -> Array:
        return sums.reshape(*sums.shape[:3], -1, self.dim, self.width)

    def _padded(self, tokens: int) -> int:
        return tokens + -tokens % block_tokens(self.dim, self.width)
