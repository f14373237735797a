"""Turns a state into the output and the log-sum-exp, with the bits of ``BlockStatistics.output`` and ``lse``."""

from __future__ import annotations

import numpy as np

from ...scoring.block_statistics import BlockStatistics
from ...system.arithmetic import ceil_div
from ...system.ir_builder import F64, Field, Record
from .addresses import NO_ARRAY, state_fields, strided
from .code import address_of
from .codegen.emitter import Emitter
from .codegen.folding import evenly_spaced
from .codegen.records import Strided
from .codegen.totals import log_sum_exp
from .codegen.transpose_ir import gather, scatter
from .codegen.work_queue import Work
from .descriptor import DTYPE_NAMES
from .thread_pool import run_items

ITEM_ROWS = 2048
# Reading, dividing and writing a number takes as long as this many operations of a product.
ELEMENT_FLOPS = 16


class FinalizeCall(Record):
    """The descriptor for ``finalize_rows``. Each head has ``groups`` work items."""

    groups = Field()
    heads = Field()
    rows = Field()
    value_dim = Field()
    acc, m, normalizer, out, lse = (Field(Strided) for _ in range(5))
    empty_value = Field(F64)


def finalize(
    state: BlockStatistics, out: np.ndarray | None = None, lse: np.ndarray | None = None, threads: int = 1,
    empty_value: float = 0.0,
) -> None:  # fmt: skip
    """Write the output to ``out`` and the log-sum-exp to ``lse``, without the GIL. Either may be None.

    They have the dtype and shape of ``state.acc`` (at most four axes) and ``state.m``, and may be these arrays.
    ``empty_value`` is the output of a row that saw no key.
    """
    batches, heads, rows, value_dim = (1, 1, *state.acc.shape)[-4:]
    groups = ceil_div(rows, ITEM_ROWS)
    in_fields = state_fields(state.acc, state.m, state.l)
    out_fields = NO_ARRAY if out is None else strided(out)
    lse_fields = NO_ARRAY if lse is None else strided(lse[..., None])
    call = FinalizeCall.layout.pack(groups, heads, rows, value_dim, *in_fields, *out_fields, *lse_fields, empty_value)
    function = address_of(finalize_rows, DTYPE_NAMES[state.acc.dtype])
    run_items(function, call, batches * heads * groups, threads, ELEMENT_FLOPS * state.m.size * (value_dim + 2))


def finalize_rows(e: Emitter, call: FinalizeCall, work: Work) -> None:
    """Emit the function that finalises one work item: at most ``ITEM_ROWS`` rows of one head.

    It writes ``acc / l`` to ``out`` and ``m + log(l)`` to ``lse``, if the call has these arrays.
    """
    head = work.item // call.groups  # counted over all batch entries
    first = work.item % call.groups * ITEM_ROWS
    count = e.minimum(call.rows - first, ITEM_ROWS)
    value_dim = call.value_dim
    arrays = call.acc, call.m, call.normalizer, call.out, call.lse
    acc, m, normalizer, out, lse = (array.row(head // call.heads, head % call.heads, first) for array in arrays)
    acc_stride, m_stride, l_stride, out_stride, lse_stride = (array.row_stride for array in arrays)
    acc_step, out_step = call.acc.column_stride, call.out.column_stride
    # Contiguous rows are divided a vector at a time; their tails and all other rows, a scalar at a time.
    vector_columns = e.where((acc_step == e.itemsize) & (out_step == e.itemsize), value_dim & -e.lanes, 0)
    empty = call.empty_value.astype(e.scalar)
    in_vectors = e.value(0), vector_columns, e.lanes, e.vector
    in_scalars = vector_columns, value_dim, 1, e.scalar
    for start, stop, step, kind in (in_vectors, in_scalars):
        with e.when(call.out.data.is_set & (start < stop)), e.loop(count) as row:
            divisor = (normalizer + row * l_stride).load(e.scalar)
            with e.loop(stop, step, start) as d:
                quotient = (acc + row * acc_stride + d * acc_step).load(kind) / divisor
                (out + row * out_stride + d * out_step).store(quotient)
            with e.when(divisor == 0):
                saw_no_key = (m + row * m_stride).load(e.scalar) == -np.inf
                with e.when(saw_no_key), e.loop(stop, step, start) as d:
                    (out + row * out_stride + d * out_step).store(e.splat(empty) if kind is e.vector else empty)
    with e.when(call.lse.data.is_set), e.loop(count, e.lanes) as row:
        base = gather(e, evenly_spaced(e, m + row * m_stride, m_stride, count - row))
        total = gather(e, evenly_spaced(e, normalizer + row * l_stride, l_stride, count - row))
        scatter(e, log_sum_exp(e, base, total), evenly_spaced(e, lse + row * lse_stride, lse_stride, count - row))
