"""Repeated calls with arrays on a GPU: the launches of one call, with the addresses of the arrays of another."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import cupy
import numpy as np

from ...kernels.base import KeyBlock
from ...kernels.cuda.call import CALL, Finish
from ...kernels.cuda.kernel import Launch
from ...planner import Plan
from ...scoring.ranges import Range
from ...system.errors import DeviceError
from ...system.gpu_scope import gpu_scope, scope_of
from ..resident import Inputs
from .self_test import checked_kernel

# Bounds and numbers of scores stay on the device as long as the call is remembered, if they take no more than this.
MOST_KEPT_BYTES = 4 << 20
# The addresses in ``Call``, by the array that they lead to.
_FIELDS = {"queries": "q", "out": "out", "acc": "partial", "m": "partial", "l": "partial", "partial": "partial"}
_ARRAYS = ("q", "k", "v", "out", "partial")


@dataclass(frozen=True, slots=True)
class _Template:
    """A launch whose argument, 64-bit words, has addresses to be filled in: ``places`` of (word, array, offset)."""

    launch: Launch
    words: np.ndarray
    places: tuple[tuple[int, int, int], ...]


class RepeatedLaunches:
    """Computes calls whose arrays have the shapes, strides and types of an earlier one. Work is put on CuPy's current
    stream, as CuPy's own functions do; nothing waits for it.
    """

    def __init__(self, plan: Plan, inputs: Inputs, out: Any) -> None:
        """``inputs`` and ``out``, the result, are those of the earlier call, whose device must be the current one."""
        problem = plan.problem
        self._device, self._result = out.data.device_id, (out.shape, out.dtype)
        self._partial = _slot(plan, "partial states")
        arrays = {name: _whole(source) for name, source in inputs.named.items()}
        arrays |= {"out": inputs.q.layout.logical(out), "partial": cupy.empty(*self._partial)}
        bounds, numbers = ([cupy.empty(*_slot(plan, name))] for name in ("bounds", "numbers"))
        slots = {"bounds": bounds, "numbers": numbers, "mask tiles": [], "partial states": [arrays["partial"]]}
        kernel = checked_kernel(problem, plan.chosen.residency, slots.__getitem__)
        calls, _ = kernel.calls(
            arrays["q"], 0, [KeyBlock(0, arrays["k"], arrays["v"])], None, attention=problem.attention, fresh=True,
            finish=Finish(arrays["out"], None),
        )  # fmt: skip
        cupy.cuda.get_current_stream().synchronize()  # bounds and numbers are there
        self._kept, self.kept_bytes = (bounds, numbers), sum(one.nbytes for one in (*bounds, *numbers))
        self._templates = [_template(launch, arrays) for call in calls for launch in kernel.launches(call)]

    def __call__(self, q: Any, k: Any, v: Any, out: Any | None) -> Any:
        with gpu_scope(self._device):
            if out is None:
                out = cupy.empty(*self._result)
            partial = cupy.empty(*self._partial)  # later work on the stream may take it over
            addresses = q.data.ptr, k.data.ptr, v.data.ptr, out.data.ptr, partial.data.ptr
            for template in self._templates:
                words = template.words.copy()
                for word, array, offset in template.places:
                    words[word] = addresses[array] + offset
                template.launch.start(words)
        return out


def repeated_launches(plan: Plan, inputs: Inputs, out: Any) -> RepeatedLaunches | None:
    """Return what computes later calls like this one, or None if there is no such thing, or no memory for it."""
    if not can_repeat(plan):
        return None
    try:
        with scope_of(out):
            return RepeatedLaunches(plan, inputs, out)
    except (MemoryError, DeviceError):  # the result of this call is there all the same
        return None


def can_repeat(plan: Plan) -> bool:
    """Return whether calls like that of ``plan`` are launches alone: all arrays on the device, all rows at once."""
    problem, chosen = plan.problem, plan.chosen
    whole = len(plan.groups) == chosen.query_parts == chosen.key_parts == plan.lanes == 1
    in_place = problem.result.on_device and all(operand.in_place for operand in problem.operands)
    kept = sum(chosen.buffer(name).slot_bytes for name in ("bounds", "numbers") if chosen.buffer(name).shape[0])
    at_once = chosen.part_rows >= problem.query_tokens  # a long call can be interrupted between its parts
    return whole and in_place and plan.no_states and at_once and kept <= MOST_KEPT_BYTES


def _slot(plan: Plan, name: str) -> tuple[tuple[int, ...], np.dtype]:
    """Return shape and type of a slot of a buffer; nothing where it has none."""
    buffer = plan.chosen.buffer(name)
    return (buffer.shape[1:] if buffer.shape[0] else (0,)), np.dtype(buffer.dtype)


def _whole(source: Any) -> Any:
    """Return the array of ``source`` with all four axes."""
    return source.view(*(Range(0, length) for length in source.shape[:3]))


def _template(launch: Launch, arrays: dict[str, Any]) -> _Template:
    return _Template(launch, launch.call.view(np.uint64), tuple(_places(launch.call, arrays)))


def _places(call: np.ndarray, arrays: dict[str, Any]) -> Iterator[tuple[int, int, int]]:
    def place(offset_bytes: int, name: str) -> tuple[int, int, int]:
        word = offset_bytes // 8
        return word, _ARRAYS.index(name), int(call.view(np.uint64)[word]) - arrays[name].data.ptr

    for field, name in _FIELDS.items():
        if call[0][field]:
            yield place(_offset(CALL, field), name)
    piece = CALL["pieces"].base
    for number in range(int(call[0]["piece_count"])):
        for field, name in (("keys", "k"), ("values", "v")):
            yield place(number * piece.itemsize + _offset(piece, field), name)


def _offset(record: np.dtype, field: str) -> int:
    assert record.fields is not None
    return int(record.fields[field][1])
