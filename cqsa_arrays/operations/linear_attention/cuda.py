"""Launches the passes of linear attention on a GPU: one launch for each block of keys."""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import cupy
import numpy as np

from ...engine.cuda.kernel import QueuedKernel
from ...kernels.cuda.call import ELEMENT_KINDS, is_aligned
from ...kernels.cuda.cubin import load
from ...planner import Problem
from ...planner.kernel import Part
from ...scoring.ranges import Range
from ...scoring.state_layout import State
from ...system.lazy import plan_cache
from .segments import Segments
from .variants import MAX_RUNS, ChunksVariant, prefixes_variant

# ``struct Arguments`` of chunks.cu and of prefixes.cu.
_CHUNKS, _PREFIXES = struct.Struct("=" + "Q3q" * 6 + "2Q8i"), struct.Struct("=" + "Q3q" * 2 + "2Q8q")
_KINDS = {np.dtype(name): kind for name, kind in ELEMENT_KINDS.items()}


@dataclass(slots=True)
class Launcher:
    """Computes the passes on the current stream, for batch entries that have the same segments.

    Arrays are (batch, heads, tokens, dim), and ``decays`` (key heads, variants). ``table`` is device memory for the
    tables of a launch, and ``weights`` for the sums of weights, if vectors take several slices.
    """

    variant: ChunksVariant
    chunk: int
    table: Any
    weights: Any
    copied: list[np.ndarray] = field(default_factory=list)  # these must live until the stream has copied them

    def chunk_sums(self, entry: Segments, decays: np.ndarray, rows: Range, k: Any, v: Any, sums: Any) -> None:
        """Write the ``sums`` of the chunks ``rows``: of those keys whose segment continues in the next."""
        stops, runs = np.arange(rows.start + 1, rows.stop + 1) * self.chunk, np.zeros((len(rows), 7), np.int64)
        starts = np.maximum(stops - self.chunk, entry.starts[entry.starts.searchsorted(stops, "right") - 1])
        runs[:, 2], runs[:, 4] = starts - rows.start * self.chunk, np.arange(len(rows))
        runs[:, 3] = np.minimum(stops, entry.starts[-1]) - starts
        self._launch_runs(runs, decays, decays.size, None, k, v, sums, None)

    def prefix_sums(
        self, entry: Segments, decays: np.ndarray, rows: Range, columns: Range, sums: Any, prefixes: Any, *, adds: bool
    ) -> None:
        """Write or add what the ``sums`` of the chunks ``columns`` give to the ``prefixes`` of the chunks ``rows``."""
        firsts = np.arange(columns.start, max(columns.start, rows.stop)) * self.chunk
        restarts = entry.starts[entry.starts.searchsorted(firsts + self.chunk, "right") - 1] > firsts
        factors, flags = self._upload(decays**self.chunk, restarts)
        variant, (batch, heads, _, width) = prefixes_variant(f"float{8 * sums.itemsize}"), sums.shape
        packed = _PREFIXES.pack(
            *_fields(sums), *_fields(prefixes), flags, factors, len(columns), rows.start - columns.start,
            rows.stop - columns.start, batch, heads, decays.shape[1], width // decays.shape[1], adds,
        )  # fmt: skip
        _start(variant, -(-batch * heads * width // variant.threads), packed)

    def outputs(self, runs: np.ndarray, decays: np.ndarray, q: Any, k: Any, v: Any, prefixes: Any, out: Any) -> None:
        """Write the rows of ``out`` that are in ``runs``, a result of ``runs_of``."""
        self._launch_runs(runs, decays, q.shape[1], q, k, v, prefixes, out)

    def _launch_runs(
        self, runs: np.ndarray, decays: np.ndarray, heads: int, q: Any, k: Any, v: Any, sums: Any, out: Any
    ) -> None:
        (batch, key_heads, _, dim), value_dim, variant = k.shape, v.shape[3], self.variant
        slices, rows = -(-value_dim // variant.value_dim), 0 if out is None else out.shape[2]
        weights = 0 if self.weights is None else self.weights.data.ptr, heads * rows * slices, rows * slices, slices
        pack = 4 if k.itemsize > 2 else 8
        aligned = all(is_aligned(array) and not array.shape[3] % pack for array in (q, k, v) if array is not None)
        for some in Range(0, len(runs)).split(MAX_RUNS):
            of_heads, table = self._upload(decays, runs[some.slice])
            packed = _CHUNKS.pack(
                *(number for array in (q, k, v, sums, out) for number in _fields(array)), *weights, table, of_heads,
                batch, heads, heads // key_heads, decays.shape[1], dim, value_dim, aligned,
                0 if out is None else _KINDS[out.dtype],
            )  # fmt: skip
            _start(variant, len(some) * batch * heads * slices, packed)

    def _upload(self, numbers: np.ndarray, entries: np.ndarray) -> tuple[int, int]:
        """Copy both to the table, after the launches that read it. Return their addresses."""
        both, runtime = np.frombuffer(numbers.tobytes() + entries.tobytes(), np.uint8), cupy.cuda.runtime
        assert both.nbytes <= self.table.nbytes, "the plan has not counted this table"
        self.copied.append(both)
        to, stream = self.table.data.ptr, cupy.cuda.get_current_stream().ptr
        runtime.memcpyAsync(to, both.ctypes.data, both.nbytes, runtime.memcpyHostToDevice, stream)
        return to, to + numbers.nbytes


@plan_cache(maxsize=4)  # listing them takes longer than a small launch
def runs_of(entry: Segments, chunk: int, offset: int, rows: Range, columns: Range) -> np.ndarray:
    """Return the ``struct Run`` of those ``rows`` that end in ``columns``. None has more rows than a chunk."""

    def fields() -> Iterator[tuple[int, ...]]:
        for own, keys, is_causal, continues in entry.runs(rows, columns, chunk):
            key = keys.start - columns.start
            for some in own.split(chunk):
                gap = (some.stop if is_causal else some.start + 1) + offset - keys.stop
                prefix = key // chunk if continues else -1
                yield some.start - rows.start, len(some), key, len(keys), prefix, is_causal, gap

    return np.fromiter(fields(), np.dtype((np.int64, 7)))


def _fields(array: Any) -> tuple[int, ...]:
    """Return the address and the strides of ``array``, or zeros for None."""
    return (0,) * 4 if array is None else (array.data.ptr, *(step // array.itemsize for step in array.strides[:3]))


def _start(variant: ChunksVariant, blocks: int, packed: bytes) -> None:
    function, argument = load(variant, cupy.cuda.runtime.getDevice()).function, np.frombuffer(packed, f"V{len(packed)}")
    function((blocks,), (variant.threads,), (argument,), shared_mem=variant.shared_bytes)


class DevicePass(QueuedKernel):
    """The kernel of the pass of ``problem``. The other arguments are those of ``ChunkTasks``."""

    is_serial = True

    def __init__(
        self, problem: Problem, launcher: Launcher, entries: Sequence[Segments], decays: np.ndarray,
        offsets: Sequence[int], *, has_state: bool,
    ) -> None:  # fmt: skip
        super().__init__(problem)
        self._launcher, self._entries, self._decays, self._offsets = launcher, entries, decays, offsets
        self._has_state = has_state

    def launch(self, part: Part, state: State) -> object:
        [(name, result)], launcher, rows, batch = state.items(), self._launcher, part.rows, part.group.batch
        decays, launcher.copied = self._decays[part.group.key_heads.slice], []
        for some in batch.split(1 if self.problem.definition.mask.by_batch else len(batch)):
            entry, at = self._entries[some.start], some.within(batch)
            if name == "sums":
                launcher.chunk_sums(entry, decays, rows.tokens, rows["k"][at], rows["v"][at], result[at])
            elif name == "prefixes":
                for block in part.columns:
                    arrays = block["earlier_sums"][at], result[at]
                    launcher.prefix_sums(entry, decays, rows.tokens, block.tokens, *arrays, adds=self._has_state)
            else:
                self._outputs(part, some, decays, result[at])
        return launcher.copied

    def _outputs(self, part: Part, batch: Range, decays: np.ndarray, out: Any) -> None:
        entry, offset = self._entries[batch.start], self._offsets[batch.start % len(self._offsets)]
        runs = [runs_of(entry, self._launcher.chunk, offset, part.rows.tokens, block.tokens) for block in part.columns]
        if not self._has_state and sum(own[:, 1].sum() for own in runs) < out.shape[2]:  # some rows see no key
            out[...] = 0
        at = batch.within(part.group.batch)
        for own, block in zip(runs, part.columns, strict=True):
            prefixes = block["prefixes"][at] if "prefixes" in block.arrays else None
            self._launcher.outputs(own, decays, part.rows["q"][at], block["k"][at], block["v"][at], prefixes, out)
