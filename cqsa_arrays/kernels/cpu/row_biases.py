"""The biases and booleans of one row for a step of the row kernel."""

from __future__ import annotations

import numpy as np
from llvmlite import ir

from ...system.ir_builder import I8, Value, subroutine
from .emitter import Emitter
from .records import Call, Item, Strided
from .row_ir import STEP_KEYS, Step
from .scores import distance_biases


@subroutine
def read_biases(e: Emitter, call: Call, item: Item, step: Step, row: Value, first_key: Value) -> Value:
    """Fill ``step.biases`` and ``step.distance_biases``. Return 1 if the row sees any key of the step, else 0."""
    kind = ir.VectorType(e.scalar, STEP_KEYS)

    def read(array: Strided, element: ir.Type, itemsize: int) -> Value:
        """Lanes beyond the step repeat its last key."""
        first = array.row(item.batch, item.head, row) + first_key * array.column_stride
        copy, is_whole = e.stack(element, STEP_KEYS), (array.column_stride == itemsize) & (step.count == STEP_KEYS)
        with e.when(~is_whole), e.loop(STEP_KEYS) as i:
            (copy + i * itemsize).store((first + e.minimum(i, step.count - 1) * array.column_stride).load(element))
        return e.where(is_whole, first, copy).load(ir.VectorType(element, STEP_KEYS))

    biases, by_distance = e.variable(0, kind), e.variable(0, kind)
    with e.when(call.bias.data.is_set):
        biases.value = read(call.bias, e.scalar, e.itemsize)
    with e.when(call.booleans.data.is_set):
        biases.value = e.where(read(call.booleans, I8, 1) != 0, biases.value, -np.inf)
    with e.when(call.distance_bias.data.is_set):
        farthest = first_key + (STEP_KEYS - 1) - (call.query_start + row)
        descending = distance_biases(e, call, item, farthest, e.value(STEP_KEYS)).load(kind)
        by_distance.value = e.shuffled(descending, descending, list(range(STEP_KEYS))[::-1])
    step.biases.store(biases.value)
    step.distance_biases.store(by_distance.value)
    return e.where(e.reduce("or", biases.value != -np.inf), 1, 0)
