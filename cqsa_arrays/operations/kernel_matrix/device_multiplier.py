"""Multiplies by vectors that are on a GPU. The points, their order and the mask of near pairs stay there."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import cupy
import numpy as np

from ...calls.prepare import problem_of
from ...calls.request import Pass
from ...calls.whole_call import max_workspace_bytes
from ...engine.cuda.arena import allocate_device
from ...engine.cuda.self_test import are_still_cleared, cleared_kernels
from ...kernels.cuda.recording import Recording, record
from ...planner.launches import launch_load, with_short_launches
from ...planner.symmetry import q_is_k
from ...scoring.ranges import Range
from ...skipping.order import Order
from ...storage import DeviceSource, Layout, Output, TokenSource
from ...storage.inputs import Inputs
from ...system.arithmetic import ceil_div, round_up
from ...system.devices import Gpu
from ..attention.cuda_whole import DeviceWhole
from .points import blocks_of

# Strips begin at multiples of this many rows, which keeps thread blocks whole and their points aligned.
ROW_UNIT = 768
# The schedules for this many numbers of columns are kept. Most solvers use one or two.
MAX_SCHEDULES = 4


class _Points(NamedTuple):
    """The ``coordinates`` (N, D) on the device. If they are sorted, ``order`` has the caller's index of each point."""

    coordinates: Any
    order: Any | None


@dataclass(slots=True)
class _Strip:
    """Some ``rows``, and the ``kernel`` of their statistics. Its ``recording`` keeps their mask on the device."""

    rows: Range
    kernel: DeviceWhole
    recording: Recording | None = None
    cleared_kernels: frozenset[object] = frozenset()


class _Schedule(NamedTuple):
    """The ``strips`` for a number of columns. If the product ``is_long``, it is too long to queue at once."""

    strips: list[_Strip]
    is_long: bool


class DeviceMultiplier:
    """The products of a ``checked`` pass of q and k, which are sorted in this ``order``, on the current ``gpu``.

    It takes at most ``device_bytes``. Of what the points leave, half is for masks, a quarter for the sorted vectors,
    and a quarter for the workspace of a strip. Only one thread at a time may multiply.
    """

    def __init__(self, checked: Pass, order: Order | None, gpu: Gpu, *, device_bytes: int, host_bytes: int) -> None:
        inputs = checked.inputs
        self._checked = replace(checked, gpus=(gpu,))
        self._order = order
        self._gpu = gpu
        self._x_is_y = q_is_k(inputs) and (order is None or order.queries is order.keys)
        index_bytes = 0 if order is None else order.keys.itemsize
        point_bytes = inputs.k.shape[3] * inputs.k.dtype.itemsize + index_bytes
        points = inputs.k.shape[2] + (0 if self._x_is_y else inputs.q.shape[2])
        spare_bytes = device_bytes - points * point_bytes

        self.max_columns = spare_bytes // 4 // (inputs.k.shape[2] * inputs.k.dtype.itemsize)
        self._mask_bytes = spare_bytes // 2
        # The host computes the mask of a strip, which is at most as large as its workspace.
        self._workspace_bytes = min(spare_bytes // 4, max_workspace_bytes(gpu), host_bytes)
        self._points: tuple[_Points, _Points] | None = None
        self._schedules: dict[int, _Schedule | None] = {}

    def multiply(self, v: Any, product: Any) -> bool:
        """Queue the ``product`` (N, C) with the columns ``v`` (M, C). Return False if it needs the executor.

        Raises DeviceError.
        """
        x, y = self._points or self._upload_points()
        # Always a new array, because a recording needs the same strides and alignment each time.
        values = v.copy(order="C") if y.order is None else v.take(y.order, axis=0)
        schedule = self._schedule(x, y, values)
        if schedule is None:
            return False
        for number, strip in enumerate(schedule.strips):
            if number and schedule.is_long:  # so that Ctrl-C leaves no long queue
                cupy.cuda.get_current_stream().synchronize()
            places = strip.rows.slice if x.order is None else x.order[strip.rows.slice]
            product[places] = self._strip_product(strip, _inputs(x, y, values, strip.rows))
        return True

    def _upload_points(self) -> tuple[_Points, _Points]:
        inputs = self._checked.inputs
        order = self._order
        y = _uploaded(inputs.k, None if order is None else order.keys[0, 0])
        x = y if self._x_is_y else _uploaded(inputs.q, None if order is None else order.queries[0, 0])
        cupy.cuda.get_current_stream().synchronize()  # later products may be on other streams
        self._points = x, y
        return self._points

    def _schedule(self, x: _Points, y: _Points, values: Any) -> _Schedule | None:
        """Return the schedule for as many columns as ``values`` has. Those that were used last are kept."""
        count = values.shape[1]
        if count in self._schedules:
            schedule = self._schedules.pop(count)
        else:
            if len(self._schedules) == MAX_SCHEDULES:
                least_recent = next(iter(self._schedules))
                del self._schedules[least_recent]
            schedule = self._new_schedule(x, y, values)
        self._schedules[count] = schedule
        return schedule

    def _new_schedule(self, x: _Points, y: _Points, values: Any) -> _Schedule | None:
        """Halve the rows until each strip is short and fits the workspace. Return None if that is not enough."""
        all_rows = Range(0, len(x.coordinates))
        all_keys = Range(0, len(y.coordinates))
        attention = self._checked.attention
        output = Output("out", (1, 1, len(all_rows), values.shape[1]), values.dtype, Layout("nd"))
        problem = problem_of(replace(self._checked, inputs=_inputs(x, y, values, all_rows), outputs=[output]))
        if with_short_launches(problem, self._gpu).max_step_keys is not None:  # even one row has too many keys
            return None
        load = launch_load(problem, self._gpu)
        row_bytes = (values.shape[1] + 2) * values.itemsize  # acc, m and l

        strips = []
        waiting = [all_rows]
        while waiting:
            rows = waiting.pop()
            inputs = _inputs(x, y, values, rows)
            kernel = DeviceWhole(inputs, attention.shifted(rows.start), keeps_state=True, returns_state=True)
            fits = kernel.allocated_bytes + len(rows) * row_bytes <= self._workspace_bytes
            is_short = load * attention.mask.work(rows, all_keys) <= problem.pairs
            if len(rows) > ROW_UNIT and not (fits and is_short):
                waiting += rows.split(round_up(ceil_div(len(rows), 2), ROW_UNIT))
            elif fits:
                strips.append(_Strip(rows, kernel))
            else:
                return None
        return _Schedule(strips, is_long=load > 1)

    def _strip_product(self, strip: _Strip, sources: Inputs) -> Any:
        inputs = {name: source.array for name, source in sources.named.items()}
        values = inputs["v"]
        acc = cupy.empty((1, 1, len(strip.rows), values.shape[3]), values.dtype)
        maxima, sums = cupy.empty((2, *acc.shape[:3]), values.dtype)
        outputs = {"acc": acc, "m": maxima, "l": sums}
        arrays = [*inputs.values(), *outputs.values()]
        if strip.recording is not None and strip.recording.suits(arrays) and are_still_cleared(strip.cleared_kernels):
            strip.recording.replay(arrays)
        else:
            strip.recording = None
            self._keep(strip, record(partial(strip.kernel.run, inputs, outputs), arrays))
        cupy.exp(maxima, out=maxima)
        acc *= maxima[..., None]
        return acc[0, 0]

    def _keep(self, strip: _Strip, recording: Recording | None) -> None:
        """Move the mask of a ``recording`` to the device. If it does not fit, each product uploads it again."""
        strips = [each for schedule in self._schedules.values() if schedule is not None for each in schedule.strips]
        kept_bytes = sum(each.recording.size_bytes for each in strips if each.recording is not None)
        if recording is None or kept_bytes + recording.size_bytes > self._mask_bytes:
            return
        store = allocate_device(recording.size_bytes, "the mask of a kernel matrix")
        strip.recording = recording.with_uploads_in(store)
        strip.cleared_kernels = cleared_kernels()


def _inputs(x: _Points, y: _Points, values: Any, rows: Range) -> Inputs:
    layout = Layout("nd")
    return Inputs(
        q=DeviceSource(x.coordinates[rows.slice], layout, "x"),
        k=DeviceSource(y.coordinates, layout, "y"),
        v=DeviceSource(values, layout, "v"),
    )


def _uploaded(points: TokenSource, order: np.ndarray | None) -> _Points:
    coordinates = _lasting_array(points.shape[2:], points.dtype)
    for rows, block in blocks_of(points, points.dtype):
        coordinates[rows.slice].set(np.ascontiguousarray(block))
    if order is None:
        return _Points(coordinates, None)
    indices = _lasting_array(order.shape, order.dtype)
    indices.set(order)
    return _Points(coordinates, indices)


def _lasting_array(shape: tuple[int, ...], dtype: np.dtype) -> Any:
    """Allocate outside CuPy's pool, which would reuse the memory while another stream may still read it."""
    memory = allocate_device(math.prod(shape) * dtype.itemsize, "the points of a kernel matrix")
    return cupy.ndarray(shape, dtype, memory)
