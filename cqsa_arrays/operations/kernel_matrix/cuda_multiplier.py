"""Multiplies by vectors that are on a GPU. The points, their order, their tables and the mask stay there."""

from __future__ import annotations

import math
import weakref
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple, cast

import cupy
import numpy as np

from ...calls.prepare import problem_of
from ...calls.request import Pass
from ...calls.whole_call import host_bytes_of, max_workspace_bytes
from ...engine.cuda.arena import make_room
from ...engine.cuda.self_test import are_still_cleared, cleared_kernels
from ...kernels.cuda.call import PART_UNIT
from ...kernels.cuda.recording import Recording, record
from ...kernels.cuda.score import table_shape
from ...kernels.cuda.score_memory import upload_and_wait
from ...kernels.cuda.uploads import set_and_wait
from ...planner.launches import launch_load, with_short_launches
from ...planner.symmetry import q_is_k
from ...scoring.masking.base import Mask
from ...scoring.ranges import Range
from ...skipping.sort.restoring import Order
from ...storage import DeviceSource, Layout, Output, TokenSource
from ...storage.sources.inputs import Inputs
from ...system.arithmetic import ceil_div, round_up
from ...system.caches import clear_plan_caches
from ...system.devices import Gpu
from ...system.gpu_capture import keep_for_graphs, refuse_in_capture, rehearsal
from ...system.gpu_scope import add_device_cache
from ..attention.cuda_whole import DeviceWhole, Section
from .points import blocks_of

# Blocks begin at multiples of this many points, which keeps thread blocks whole and their points aligned.
UNIT = PART_UNIT
# A side of a block is halved to save memory only if it is longer. With smaller blocks, the executor is faster.
MIN_SIDE = 8 * UNIT
# CuPy's pool rounds each of the arrays of a workspace up to a multiple of 512 bytes.
ROUNDING_BYTES = 8 * 512
# The blocks for this many numbers of columns are kept. Block solvers drop columns as these converge.
MAX_SCHEDULES = 16


class _Points(NamedTuple):
    """The ``coordinates`` (N, D) on the device. If they are sorted, ``order`` has the caller's index of each point."""

    coordinates: Any
    order: Any | None


@dataclass(slots=True)
class _Block:
    """A rectangle of the sorted matrix. Its ``load`` is its time, as a share of what may be queued at once.

    ``points`` are its q and k, and any tables of the score. ``kernel`` computes its statistics. The ``recording`` keeps
    its mask on the device.
    """

    rows: Range
    keys: Range
    load: float
    workspace_bytes: int
    points: dict[str, Any]
    kernel: DeviceWhole
    recording: Recording | None = None
    cleared_kernels: frozenset[object] = frozenset()

    def arrays_for(self, values: Any) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the inputs of the kernel with these ``values`` of its keys, and new outputs."""
        acc = cupy.empty((1, 1, len(self.rows), values.shape[1]), values.dtype)
        maxima, sums = cupy.empty((2, *acc.shape[:3]), values.dtype)
        return self.points | {"v": values.reshape(1, 1, *values.shape)}, {"acc": acc, "m": maxima, "l": sums}

    def recording_for(self, arrays: list[Any]) -> Recording | None:
        """Return the recording if it can be replayed with these inputs and outputs."""
        recording = self.recording
        if recording is not None and recording.suits(arrays) and are_still_cleared(self.cleared_kernels):
            return recording
        return None


@dataclass(slots=True)
class _Resident:
    """All that stays on the device. A schedule has the blocks for a number of columns, or is None if none fit."""

    x: _Points
    y: _Points
    tables: Any | None  # of the score
    schedules: dict[int, list[_Block] | None] = field(default_factory=dict)

    @property
    def mask_bytes(self) -> int:
        blocks = (block for schedule in self.schedules.values() for block in schedule or ())
        return sum(block.recording.size_bytes for block in blocks if block.recording is not None)

    def drop_least_recent(self) -> None:
        del self.schedules[next(iter(self.schedules))]

    def make_room(self, max_mask_bytes: int) -> bool:
        """Drop all but the latest schedule until the masks take at most ``max_mask_bytes``. Return whether they do."""
        while self.mask_bytes > max_mask_bytes and len(self.schedules) > 1:
            self.drop_least_recent()
        return self.mask_bytes <= max_mask_bytes


class DeviceMultiplier:
    """The products of a ``checked`` pass of q and k, which are sorted in this ``order``, on the current ``gpu``.

    It takes at most ``device_bytes``. The sorted vectors and products get a quarter of what the points leave, or one
    column. A third of the rest is for masks, and two thirds for the workspace of a block. Only the points, the tables
    and the masks outlast a product. Only one thread at a time may multiply, and at most ``max_columns`` columns.
    """

    def __init__(self, checked: Pass, order: Order | None, gpu: Gpu, *, device_bytes: int, host_bytes: int) -> None:
        inputs = checked.inputs
        rows = inputs.q.shape[2]
        _, _, keys, dim = inputs.k.shape
        itemsize = inputs.k.dtype.itemsize
        self._checked = replace(checked, gpus=(gpu,))
        self._order = order
        self._gpu = gpu
        self._host_bytes = host_bytes
        self._x_is_y = q_is_k(inputs) and (order is None or order.queries is order.keys)
        self._resident: _Resident | None = None

        point_bytes = dim * itemsize + (0 if order is None else order.keys.dtype.itemsize)
        spare_bytes = device_bytes - point_bytes * (keys if self._x_is_y else rows + keys)
        self._table_entries = math.prod(table_shape(checked.attention.score))
        spare_bytes -= self._table_entries * itemsize
        column_bytes = (keys if order is None else rows + keys) * itemsize
        sorted_columns = max(1, spare_bytes // 4 // column_bytes)
        self._mask_bytes = (spare_bytes - sorted_columns * column_bytes) // 3
        # The host computes the mask of a block, which is at most as large as its workspace.
        self._workspace_bytes = min(2 * self._mask_bytes, max_workspace_bytes(gpu), host_bytes)
        # A row of the smallest block has a state for each part of its keys, and their sum. They leave half for a mask.
        state_bytes = min(rows, MIN_SIDE) * (MIN_SIDE // PART_UNIT + 1) * itemsize
        self.max_columns = min(sorted_columns, max(1, self._workspace_bytes // 2 // state_bytes))

        add_device_cache(self, gpu.index)
        weakref.finalize(self, clear_plan_caches)  # they would keep the mask after the matrix is gone

    def release(self) -> None:
        """Free the device memory. Any thread may call this: a product that is under way keeps what it needs."""
        self._resident = None

    def multiply(self, v: Any, product: Any) -> bool:
        """Queue the ``product`` (N, C) with the columns ``v`` (M, C). Return False if it needs the executor.

        Raises DeviceError.
        """
        if self._workspace_bytes <= 0:  # the points do not fit
            return False
        resident = self._resident or self._upload_points()
        # Always a new array, because a recording needs the same strides and alignment each time.
        values = v.copy(order="C") if resident.y.order is None else v.take(resident.y.order, axis=0)
        blocks = self._schedule(resident, values)
        if blocks is None:
            return False

        sorted_product = product if resident.x.order is None else cupy.empty_like(product)
        sorted_product.fill(0)
        if len(blocks) > 1:  # the pool then cuts one allocation for all blocks, instead of keeping one of each size
            cupy.empty(max(block.workspace_bytes for block in blocks), "u1")
        queued_load = 0.0
        for block in blocks:
            if queued_load and queued_load + block.load > 1:  # so that Ctrl-C leaves no long queue
                cupy.cuda.get_current_stream().synchronize()
                queued_load = 0.0
            queued_load += block.load
            rows = sorted_product[block.rows.slice]
            rows += self._block_product(resident, block, values[block.keys.slice])
        if resident.x.order is not None:
            product[resident.x.order] = sorted_product
        return True

    def prepare_capture(self, columns: int, dtype: np.dtype) -> None:
        """Keep what a captured product with so many ``columns`` reads. Raises DeviceError if it would upload or wait.

        Nothing is queued.
        """
        resident = self._resident
        if resident is None:
            refuse_in_capture("uploads the points of its matrix", "Multiply once before the capture.")
            return
        with rehearsal():
            values = cupy.empty((len(resident.y.coordinates), columns), dtype)
            blocks = self._schedule(resident, values)
            if blocks is None or (len(blocks) > 1 and sum(block.load for block in blocks) > 1):
                refuse_in_capture("computes block by block, and waits for the GPU")
                return
            for block in blocks:
                inputs, outputs = block.arrays_for(values[block.keys.slice])
                if block.recording_for([*inputs.values(), *outputs.values()]) is None:
                    block.kernel.run(inputs, outputs)
        keep_for_graphs((resident.x, resident.y, resident.tables, [block.recording for block in blocks]))

    def _upload_points(self) -> _Resident:
        inputs = self._checked.inputs
        order = self._order
        y = _uploaded(inputs.k, None if order is None else order.keys[0, 0])
        x = y
        if not self._x_is_y:
            x = _uploaded(inputs.q, None if order is None else order.queries[0, 0])
        tables = None
        if self._table_entries:
            tables = _lasting_array((self._table_entries,), inputs.k.dtype)
            upload_and_wait(self._checked.attention.score, tables)
        resident = _Resident(x, y, tables)
        self._resident = resident
        return resident

    def _schedule(self, resident: _Resident, values: Any) -> list[_Block] | None:
        """Return the blocks for as many columns as ``values`` has. Those that were used last are kept."""
        schedules = resident.schedules
        count = values.shape[1]
        if count in schedules:
            blocks = schedules.pop(count)
        else:
            if len(schedules) == MAX_SCHEDULES:
                resident.drop_least_recent()
            blocks = self._new_schedule(resident, values)
        schedules[count] = blocks
        return blocks

    def _new_schedule(self, resident: _Resident, values: Any) -> list[_Block] | None:
        """Halve the matrix until each block is short and fits the workspace. Return None if that is not enough."""
        x = resident.x.coordinates
        y = resident.y.coordinates
        attention = self._checked.attention
        output = Output("out", (1, 1, len(x), values.shape[1]), values.dtype, Layout("nd"))
        problem = problem_of(replace(self._checked, inputs=_inputs(x, y, values), outputs=[output]))
        max_keys = with_short_launches(problem, self._gpu).max_step_keys or len(y)
        pair_load = launch_load(problem, self._gpu) / max(1, problem.pairs)
        row_bytes = (values.shape[1] + 2) * values.itemsize  # acc, m and l

        blocks = []
        waiting = [(Range(0, len(x)), Range(0, len(y)))]
        while waiting:
            rows, keys = waiting.pop()
            keys = _near_keys(attention.mask, rows, keys)
            if not len(keys):
                continue
            inputs = _inputs(x[rows.slice], y[keys.slice], values[keys.slice])
            section = Section(rows.start, keys.start, len(x), len(y))
            kernel = DeviceWhole(inputs, attention, keeps_state=True, returns_state=True, section=section)
            load = pair_load * attention.mask.work(rows, keys)
            workspace_bytes = kernel.allocated_bytes + len(rows) * row_bytes + ROUNDING_BYTES
            fits = workspace_bytes <= self._workspace_bytes and host_bytes_of([kernel]) <= self._host_bytes
            if not fits and max(len(rows), len(keys)) <= MIN_SIDE:
                return None
            if len(keys) > max(max_keys, UNIT) or (not fits and len(keys) > len(rows)):
                waiting += [(rows, half) for half in _halves(keys)]
            elif not fits or (load > 1 and len(rows) > UNIT):
                waiting += [(half, keys) for half in _halves(rows)]
            else:
                points = {name: cast("DeviceSource", inputs[name]).array for name in "qk"}
                if resident.tables is not None:
                    points["tables"] = resident.tables
                blocks.append(_Block(rows, keys, load, workspace_bytes, points, kernel))
        return blocks

    def _block_product(self, resident: _Resident, block: _Block, values: Any) -> Any:
        inputs, outputs = block.arrays_for(values)
        arrays = [*inputs.values(), *outputs.values()]
        recording = block.recording_for(arrays)
        if recording is not None:
            recording.replay(arrays)
        else:
            block.recording = None
            recording = record(partial(block.kernel.run, inputs, outputs), arrays)
            # If the mask does not fit, each product uploads it again.
            if recording is not None and resident.make_room(self._mask_bytes - recording.size_bytes):
                block.recording = recording.with_stored_uploads(_lasting_memory)
                block.cleared_kernels = cleared_kernels()
        acc = outputs["acc"]
        maxima = outputs["m"]
        cupy.exp(maxima, out=maxima)
        acc *= maxima[..., None]
        return acc[0, 0]


def _halves(tokens: Range) -> list[Range]:
    return list(tokens.split(round_up(ceil_div(len(tokens), 2), UNIT)))


def _near_keys(mask: Mask, rows: Range, keys: Range) -> Range:
    """Return ``keys`` without those at its ends that none of ``rows`` sees."""
    runs = [run & keys for run in mask.runs(rows) if len(run & keys)]
    return Range(runs[0].start // UNIT * UNIT, runs[-1].stop) if runs else Range(0, 0)


def _inputs(x: Any, y: Any, values: Any) -> Inputs:
    layout = Layout("nd")
    return Inputs(q=DeviceSource(x, layout, "x"), k=DeviceSource(y, layout, "y"), v=DeviceSource(values, layout, "v"))


def _uploaded(points: TokenSource, order: np.ndarray | None) -> _Points:
    """Return the points on the device. The copies are done, so products on any stream may read them."""
    coordinates = _lasting_array(points.shape[2:], points.dtype)
    for rows, block in blocks_of(points, points.dtype):
        set_and_wait(coordinates[rows.slice], block)
    if order is None:
        return _Points(coordinates, None)
    indices = _lasting_array(order.shape, order.dtype)
    set_and_wait(indices, order)
    return _Points(coordinates, indices)


def _lasting_array(shape: tuple[int, ...], dtype: np.dtype) -> Any:
    return cupy.ndarray(shape, dtype, _lasting_memory(math.prod(shape) * dtype.itemsize))


def _lasting_memory(size_bytes: int) -> cupy.cuda.MemoryPointer:
    """Allocate outside CuPy's pool, which would reuse the memory while another stream may still read it."""
    make_room(size_bytes)
    return cupy.cuda.MemoryPointer(cupy.cuda.Memory(size_bytes), 0)
