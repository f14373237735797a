"""What has computed an output file, as its attributes record it."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from ...durable import read_call
from ...durable.records.versions import MOVED_TO
from ...planner.kernel import NUMBA, VECTOR
from ...planner.protocols import Compiled
from ...planner.reduction import Reduction
from ...storage import Locking, describe, split_reference
from ...system.errors import CqsaError, one_line


@dataclass(frozen=True, slots=True)
class ComputedBy:
    """The ``device`` and the ``kernel`` with which a job began, and the GPU to which it has moved from the CPU."""

    device: str
    kernel: str
    moved_to: str | None

    @property
    def has_used_gpu(self) -> bool:
        return self.device != "cpu" or self.moved_to is not None

    def __str__(self) -> str:
        text = f"computed on {self.device}, kernel: {self.kernel}"
        if self.moved_to is not None:
            text += f"; then moved to {self.moved_to}"
        return one_line(text)


def computed_by(reference: str, *, locking: Locking) -> ComputedBy | None:
    """Return what has computed the output ``reference``, a file or an array in it; None if it does not say."""
    try:
        path, _ = split_reference(reference)
        attributes = describe(path, locking=locking).attributes
    except (CqsaError, OSError):
        return None
    try:
        plan = json.loads(str(attributes["plan"]))
        _, facts = read_call(attributes, path, locking)
        moved_to = str(attributes[MOVED_TO]) if MOVED_TO in attributes else None
        return ComputedBy(str(plan["device"]), _kernel_name(plan, facts), moved_to)
    except (LookupError, TypeError, ValueError, RecursionError):  # the plan may be missing or damaged
        return None


def origin_lines(references: Iterable[str], *, locking: Locking) -> tuple[str, ...]:
    """Return a line for each output among ``references``, so that nobody takes a result of the CPU for one of a GPU."""
    origins = [(reference, computed_by(reference, locking=locking)) for reference in references]
    return tuple(f"{one_line(reference)}: {origin}" for reference, origin in origins if origin is not None)


def _kernel_name(plan: Mapping[str, object], facts: Mapping[str, object]) -> str:
    """Return the name of the kernel in a stored ``plan``. On a CPU, it is the value of ``kernel`` that selects it."""
    arithmetic = str(plan.get("arithmetic", "unknown"))  # such as "sm_86 half.cu", "avx2" or "numba haswell"
    words = arithmetic.split()
    if plan["device"] != "cpu":
        return arithmetic
    if NUMBA in words:
        return NUMBA
    has_vector_kernel = VECTOR in Compiled.of(Reduction.from_dict(facts)).cpu_kernels
    return f"{VECTOR if has_vector_kernel else 'built-in'} ({arithmetic})"
