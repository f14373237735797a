"""Give hidden queries the result 0. Kernels cannot tell them from other rows without weight, whose mean is NaN."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from ..planner import Problem
from ..planner.protocols import Scored
from ..planner.reduction import Reduction
from ..scoring.attention import Attention
from ..scoring.expressions.tree import Node
from ..scoring.masking.condition import Condition
from ..scoring.masking.hidden_queries import hiding_condition
from ..scoring.ranges import Range
from ..storage import ArraySink, HostSource, OutputFile, RawFile, Sink, TokenSource, unconverted
from ..storage.grids.missing import MissingCells
from ..storage.sources.inputs import MASKS, Inputs
from ..system.gpu_scope import is_cupy, scope_of
from .missing_rows import missing_queries

# The flags of this many rows, and this many bytes of an output, need no room in a budget.
FLAGGED_ROWS = 1 << 15
BLOCK_BYTES = 128 << 10
# Returns the flags (batch, heads, rows) of the mask array with this name. Batch and heads may be broadcast.
ReadFlags = Callable[[str, Range, Range, Range], Any]


@dataclass(frozen=True, slots=True)
class HiddenQueries:
    """The queries from their ``lengths`` on, and those for which a ``condition`` on the mask's arrays holds.

    It refers to no arrays, so a cached call may keep it.
    """

    lengths: tuple[int, ...]
    condition: Node | None

    @classmethod
    def of(cls, reduction: Reduction, attention: Attention, inputs: Inputs) -> HiddenQueries | None:
        """Return None if no query is hidden, or if the kernels give 0 anyway."""
        return cls.of_attention(attention, inputs) if Scored.of(reduction).empty_is_nan else None

    @classmethod
    def of_attention(cls, attention: Attention, inputs: Inputs) -> HiddenQueries | None:
        """Return None if no query is hidden."""
        condition = None
        if isinstance(attention.mask, Condition):
            queries = inputs.q.shape[2]
            columns = {number for number, source in enumerate(inputs.masks) if has_flag_per_query(source, queries)}
            condition = hiding_condition(attention.mask.node, columns)
        if condition is None and not attention.query_lengths:
            return None
        return cls(attention.query_lengths, condition)

    def flags(self, batch: Range, heads: Range, rows: Range, read: ReadFlags, xp: Any = np) -> Any:
        """Return which rows are hidden, as booleans that broadcast to (batch, heads, rows)."""
        is_hidden = xp.zeros((1, 1, len(rows)), bool)
        if len(self.lengths) == 1:
            is_hidden[:, :, max(0, self.lengths[0] - rows.start) :] = True
        elif self.lengths:
            is_hidden = xp.arange(rows.start, rows.stop) >= xp.asarray(self.lengths[batch.slice])[:, None, None]
        if self.condition is not None:
            is_hidden = is_hidden | _holds(self.condition, lambda name: read(name, batch, heads, rows))
        return is_hidden

    def zero_whole(self, out: Any, arrays: Mapping[str, Any]) -> None:
        """Overwrite the hidden rows of a whole result. The ``arrays`` of its inputs are on the same device."""

        def read(name: str, batch: Range, heads: Range, rows: Range) -> Any:
            return arrays[name][:, :, rows.slice, 0]

        batch, heads, rows = (Range(0, length) for length in out.shape[:3])
        xp = _library_of(out)
        # A GPU would spend its time on launches.
        for part in _parts(batch, heads, rows) if xp is np else [rows]:
            _zero(out[:, :, part.slice], self.flags(batch, heads, part, read, xp))


@dataclass(frozen=True, slots=True)
class HiddenRows:
    """The hidden ``queries`` of a run with these ``inputs``, in the caller's order. ``missing`` cells stay NaN."""

    queries: HiddenQueries
    inputs: Inputs
    missing: MissingCells | None

    @classmethod
    def of(cls, reduction: Reduction, attention: Attention, inputs: Inputs) -> HiddenRows | None:
        """Return None if no row needs to be overwritten. The ``attention`` and ``inputs`` are those of the caller."""
        queries = HiddenQueries.of(reduction, attention, inputs)
        return None if queries is None else cls(queries, inputs, missing_queries(inputs))

    @classmethod
    def of_problem(cls, problem: Problem, inputs: Inputs) -> HiddenRows | None:
        return cls.of(problem.reduction, problem.asked, inputs)

    def count(self) -> int:
        """Return the number of hidden rows of all heads."""
        batch, heads, rows = (Range(0, length) for length in self.inputs.q.shape[:3])
        total = 0
        for part in _parts(batch, heads, rows):
            is_hidden = self._flags(batch, heads, part)
            total += int(np.count_nonzero(np.broadcast_to(is_hidden, (len(batch), len(heads), len(part)))))
        return total

    def zero(self, block: Any, batch: Range, heads: Range, rows: Range) -> None:
        """Overwrite the hidden rows of ``block``, a NumPy or CuPy array with the output of these rows."""
        for part in _parts(batch, heads, rows):
            is_hidden = self._flags(batch, heads, part)
            if is_hidden.any():
                _zero(block[:, :, part.within(rows)], is_hidden)

    def zero_file(self, output: OutputFile, file: RawFile) -> None:
        """Overwrite the hidden rows in ``file``, which is that of ``output`` or a copy of it."""
        data_set = output.data_sets[0]
        max_rows = max(1, min(FLAGGED_ROWS, BLOCK_BYTES // max(1, data_set.row_bytes)))
        for batch, heads, rows in data_set.blocks(max_rows):
            is_hidden = self._flags(batch, heads, rows)
            if not is_hidden.any():
                continue
            [run] = data_set.runs(batch, heads, rows)
            stored = np.empty((1, len(rows), len(heads), data_set.row_bytes // len(heads)), np.uint8)
            file.read_into(stored, run.position)
            _zero(stored.swapaxes(1, 2), is_hidden)
            file.write_from(stored, run.position)

    def _flags(self, batch: Range, heads: Range, rows: Range) -> np.ndarray:
        is_hidden = self.queries.flags(batch, heads, rows, partial(read_column, self.inputs))
        return is_hidden if self.missing is None else is_hidden & ~self.missing.within(rows)


@dataclass(frozen=True, slots=True)
class _ZeroingSink:
    """A Sink that overwrites the ``hidden`` rows of the output, and passes all blocks to ``sink``."""

    sink: Sink
    hidden: HiddenRows

    def write(self, name: str, batch: Range, heads: Range, tokens: Range, block: np.ndarray) -> None:
        if name == "out":
            self.hidden.zero(block, batch, heads, tokens)
        self.sink.write(name, batch, heads, tokens, block)


def zeroing_sink(sink: Sink, problem: Problem, inputs: Inputs) -> Sink:
    """Return ``sink`` itself if no query is hidden, or if its rows must wait for ``zero_after_run``."""
    hidden = HiddenRows.of_problem(problem, inputs)
    return sink if hidden is None or _must_wait(sink, problem) else _ZeroingSink(sink, hidden)


def zero_after_run(sink: Sink, problem: Problem, inputs: Inputs) -> None:
    """Overwrite the hidden rows that ``zeroing_sink`` has left. They must be in the caller's order by now."""
    hidden = HiddenRows.of_problem(problem, inputs)
    if hidden is None or not _must_wait(sink, problem):
        return
    if isinstance(sink, ArraySink):
        hidden.zero(sink.first, *(Range(0, length) for length in sink.first.shape[:3]))
    else:
        assert isinstance(sink, OutputFile), "only there can sorted rows be restored"
        hidden.zero_file(sink, sink.file)


def _must_wait(sink: Sink, problem: Problem) -> bool:
    """Kernels may bypass an ArraySink, and the flags of sorted rows would be scattered all over their array."""
    return isinstance(sink, ArraySink) or problem.order is not None


def has_flag_per_query(source: TokenSource, queries: int) -> bool:
    """Whether a mask array has one flag for each query."""
    _, _, rows, keys = source.shape
    stored = unconverted(source)
    if queries == 1 and isinstance(stored, HostSource):  # the call has broadcast its only flag to all keys
        return keys == 1 or stored.array.strides[3] == 0
    return rows == queries and keys == 1


def read_column(inputs: Inputs, name: str, batch: Range, heads: Range, rows: Range) -> np.ndarray:
    """Return the flags of the queries in the mask array ``name``, as ``ReadFlags`` does."""
    source = inputs[name]
    batches, all_heads, _, keys = source.shape
    if batches == 1:
        batch = Range(0, 1)
    if all_heads == 1:
        heads = Range(0, 1)
    flags = np.empty((len(batch), len(heads), len(rows), keys), bool)
    source.read(batch, heads, rows, flags)
    return flags[..., 0]


def _holds(condition: Any, flags_of: Callable[[str], Any]) -> Any:
    """Evaluate a result of ``hiding_condition``, with operators that NumPy and CuPy share."""
    operation, *operands = condition
    if operation == "array":
        return flags_of(MASKS[operands[0]])
    flags = [_holds(operand, flags_of) for operand in operands]
    if operation == "not":
        return ~flags[0]
    return flags[0] & flags[1] if operation == "and" else flags[0] | flags[1]


def _parts(batch: Range, heads: Range, rows: Range) -> list[Range]:
    return list(rows.split(max(1, FLAGGED_ROWS // max(1, len(batch) * len(heads)))))


def _library_of(array: Any) -> Any:
    return sys.modules["cupy"] if is_cupy(array) else np


def _zero(block: Any, is_hidden: Any) -> None:
    """Overwrite the rows of ``block``, (batch, heads, rows, Dv), that are flagged."""
    xp = _library_of(block)
    with scope_of(block):
        bits = block.view(f"u{block.itemsize}")  # CuPy cannot copy every element type
        xp.copyto(bits, bits.dtype.type(0), where=xp.asarray(is_hidden)[..., None])
