"""Plan and run a call whose arrays are in memory and fit its budget: each pass is one step, without the executor.

That step is the plan which ``choose`` would return, and has its bits.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, cast

import numpy as np

from ..engine.allocation import HEAP_BYTES
from ..engine.whole import HostStep
from ..planner import Budget, Machine, Plan, Problem, Rates
from ..planner.kernel import NUMBA
from ..planner.launches import launch_load, with_short_launches
from ..planner.reduction import Blocked, Compiled
from ..planner.whole import MAX_COPIED_ELEMENTS, Stateless, WholeKernel, whole_candidate
from ..scoring.masking.condition import is_computed
from ..scoring.masking.intervals import Full
from ..scoring.ranges import Range
from ..storage import SUPPORTED, HostSource, Output, TokenSource, like, unconverted
from ..storage.converted import RepeatedHeads
from ..storage.dtypes import SLICE_BYTES
from ..storage.halves import load_conversions
from ..storage.source import MemorySource
from ..system.cupy_internals import is_out_of_memory
from ..system.devices import Gpu
from ..system.errors import DeviceError, DeviceMemoryError, KernelError
from ..system.forks import preload
from ..system.gpu_scope import gpu_scope, is_cupy, synchronize
from ..system.limits import processors, room_bytes
from ..system.workers import stack_bytes
from .arguments import DEFAULT_SHARE, compute_dtype, resolve_budget
from .out_arrays import given_arrays
from .prepare import problem_of
from .request import Pass, Pending, Request
from .results import gpu_of_results, result_arrays

# The C heap and CuPy's pool keep the workspace after the call. The executor returns a larger one to the system.
MAX_WORKSPACE_BYTES = 64 << 20
# Plans for a GPU count the host memory of its threads.
MIN_HOST_BYTES = 16 << 20
MAX_SHORT_CALLS = 256
_SHORT_CALLS: dict[Hashable, bool] = {}
_BOOL, _RATES = np.dtype(bool), Rates()


@dataclass(slots=True)
class WholeCall:
    """The kernel of each pass, the keys of its inputs by name, and its outputs. It refers to no arrays.

    ``models`` names for each result the argument whose library it gets, if any. ``waits``: other libraries than CuPy
    own inputs on the ``gpu``, and may reuse their memory on other streams. Copies of inputs on the host have the type
    ``real``. ``may_grow``: the budget has room for copies of twice the size, and a GPU time for more keys.
    """

    steps: list[tuple[WholeKernel, dict[str, Hashable], list[Output]]]
    models: dict[str, str]
    gpu: int | None
    waits: bool
    real: np.dtype
    may_grow: bool

    def run(
        self, request: Request, inputs: dict[Hashable, Any], sources: Mapping[Hashable, TokenSource]
    ) -> dict[str, Any] | None:
        """Return the results by name; None if memory or a kernel is lacking, for which the executor has remedies.

        ``request`` is that of the last pass. ``inputs`` are as kernels read them; the others come from ``sources``.
        """
        try:
            if self.gpu is None:
                return self._run(request, inputs | _host_arrays(sources, self.real) if sources else inputs)
            with gpu_scope(self.gpu):
                inputs |= {key: cast("MemorySource", source).array for key, source in sources.items()}
                results = self._run(request, inputs)
        except (KernelError, MemoryError, DeviceMemoryError):
            return None
        except DeviceError as error:
            if not is_out_of_memory(error.__cause__):
                raise
            return None
        if self.waits:
            synchronize(next(iter(inputs.values())))
        return results

    def _run(self, request: Request, inputs: dict[Hashable, Any]) -> dict[str, Any]:
        results: dict[str, Any] = {}
        model = request.row_array
        for step in self.steps:
            (kernel, keys, outputs), is_last = step, step is self.steps[-1]
            arrays, views = result_arrays(outputs, request.out if is_last else None, self.gpu is not None, model)
            kernel.run({name: inputs[key] for name, key in keys.items()}, views)
            for output in () if is_last else outputs:
                inputs[output.name] = output.layout.logical(arrays[output.name])
            results |= arrays
        for name, argument in self.models.items():
            results[name] = like(results[name], request.argument(argument))
        return results


def allows_whole(request: Request) -> bool:
    """Whether neither the options nor an output file need the executor."""
    options = request.options
    if options.durable or options.lanes > 1 or options.cover != "auto" or options.chunks is not None:
        return False
    return not options.progress and options.trace is None and (request.out is None or bool(given_arrays(request.out)))


def plan_whole(passes: Sequence[Pass]) -> tuple[WholeCall, dict[Hashable, TokenSource]] | None:
    """Return the call of the ``passes``, and the sources of its inputs by key; None if it needs the executor."""
    request, gpus = passes[-1].request, passes[-1].gpus
    if not allows_whole(request) or len(gpus) > 1 or request.result_positions:
        return None
    threads, sources = int(request.options.threads or processors()), dict[Hashable, TokenSource]()
    steps: list[tuple[WholeKernel, dict[str, Hashable], list[Output]]] = []
    needed_bytes = 0
    has_time_to_grow = True
    for one in passes:
        keys = _input_keys(one, sources) if one.gpus == gpus else None
        if keys is None or (kernel := _kernel(one, threads)) is None:
            return None
        if one.gpu and isinstance(one.request.reduction, Stateless) and not _is_short_for_any_mask(one, one.gpu):
            has_time_to_grow = False
            if launch_load(problem_of(one), one.gpu) > 1:
                return None  # the executor launches parts, between which it can be interrupted
        if getattr(kernel, "replaces_passes", False):  # it needs no results of earlier ones
            steps, keys = [], {name: key for name, key in keys.items() if key in sources}
        steps.append((kernel, keys, one.outputs))
        needed_bytes = max(needed_bytes, kernel.size_bytes)
    real, copied = _real(passes[0]), 0
    if copies := [source for key, source in sources.items() if not isinstance(key, str)]:
        copied = sum(math.prod(source.shape) for source in copies)
        needed_bytes += copied * real.itemsize + 2 * SLICE_BYTES + max(one.staging_bytes(real) for one in copies)
    for one in () if gpus else passes:
        needed_bytes += 0 if one.request.out is not None else sum(output.size_bytes for output in one.outputs)
    if (spare_bytes := _room_bytes(passes[-1], threads) - needed_bytes) < 0:
        return None
    may_grow = has_time_to_grow and copied <= min(spare_bytes // real.itemsize, MAX_COPIED_ELEMENTS // 2)
    returned = request.reduction.returns if request.out is None and request.reduction.keeps_library else ()
    given = (getattr(array, "array", array) for array in request.arrays.values() if type(array) is not Pending)
    waits = bool(gpus) and not all(map(is_cupy, given))
    models = {name: request.reduction.labelled_like(name)[0] for name in returned}
    return WholeCall(steps, models, gpus[0].index if gpus else None, waits, real, may_grow), sources


def _input_keys(one: Pass, sources: dict[Hashable, TokenSource]) -> dict[str, Hashable] | None:
    """Return a key for each input that the kernel reads, and add those of the caller to ``sources``.

    It is the name of the array if that is used in place, or else a tuple that begins with it.
    None: the pass is streamed.
    """
    index, real, keys, copied = one.gpus[0].index if one.gpus else None, _real(one), dict[str, Hashable](), 0
    if one.gpus and (gpu_of_results(one) != index or is_computed(one.attention.mask)):
        return None
    for name, source in one.inputs.named.items():
        if source.device_index == index and (one.gpus or (source.in_place and source.dtype in (real, _BOOL))):
            keys[name] = source.name if type(source) is Pending else name
        elif one.request.reduction.axis_of(name) is not None:
            copied += math.prod(source.shape)
            is_repeated = isinstance(source, RepeatedHeads) and source.original.device_index == index
            can_copy = is_repeated if one.gpus else type(unconverted(source)) is HostSource
            if not can_copy or copied > MAX_COPIED_ELEMENTS:
                return None
            keys[name] = name, source.shape, source.dtype
        if name in keys and type(source) is not Pending:
            sources[keys[name]] = source
    return keys


def _real(one: Pass) -> np.dtype:
    return SUPPORTED[compute_dtype(one.rows.dtype)]


def _room_bytes(one: Pass, threads: int) -> float:
    budget = resolve_budget(one.request.memory, one.request.options, None, one.gpus)
    if one.gpus:
        room_of_gpu = min(budget.memory_bytes - one.request.earlier_device_bytes, MAX_WORKSPACE_BYTES)
        return room_of_gpu if (budget.host_bytes or 0) >= MIN_HOST_BYTES else -1
    if (room := room_bytes()) is None:
        return budget.memory_bytes
    # A thread that the system refuses cannot be handled.
    return min(budget.memory_bytes, room * DEFAULT_SHARE - threads * stack_bytes() - HEAP_BYTES)


def _kernel(one: Pass, threads: int) -> WholeKernel | None:
    reduction, gpu = one.request.reduction, one.gpu
    if isinstance(reduction, Stateless) and one.request.options.kernel != NUMBA:
        kernel = reduction.whole_kernel(one.inputs, one.attention, threads, gpu=gpu is not None)
        if kernel or gpu:
            return kernel
    return _step(problem_of(one), threads, gpu)


def _is_short_for_any_mask(checked: Pass, gpu: Gpu) -> bool:
    """Whether a pass of attention is one short launch even if it sees all keys, up to the next power of two.

    That holds for all calls that share its place in the cache of calls. The answer is kept, because finding it takes
    longer than a small call.
    """
    inputs, attention = checked.inputs, checked.attention
    batch, key_heads, keys, _ = inputs.k.shape
    value_dim = inputs.v.shape[3] if "v" in inputs.named else 0
    cache_key = (
        checked.request.reduction, gpu, inputs.q.dtype, inputs.q.shape, batch, key_heads, keys.bit_length(), value_dim,
        attention.score, attention.bias is None, inputs.bias is None,
    )  # fmt: skip
    if cache_key not in _SHORT_CALLS:
        problem = problem_of(checked)
        dense = replace(problem, definition=replace(problem.definition, mask=Full()))
        if len(_SHORT_CALLS) >= MAX_SHORT_CALLS:
            _SHORT_CALLS.clear()
        _SHORT_CALLS[cache_key] = launch_load(dense, gpu) * (1 << keys.bit_length()) / keys <= 1
    return _SHORT_CALLS[cache_key]


@lru_cache(maxsize=256)
def _step(problem: Problem, threads: int, gpu: Gpu | None) -> WholeKernel | None:
    """Return the kernel of any reduction, if the executor would compute its whole plan in one part."""
    if gpu:  # ``WholeCall.run`` has copied repeated heads
        problem = problem.with_operands(**{name: replace(one, in_place=True) for name, one in problem.inputs})
        problem = with_short_launches(problem, gpu)
    machine = Machine(threads, 0, _RATES, gpu is not None, Blocked.of(problem.reduction).tile_rows)
    chosen = whole_candidate(problem, machine)
    if chosen is None:
        return None
    is_one_part = launch_load(problem, gpu) <= 1 if gpu else chosen.part_rows >= problem.query_tokens
    if not is_one_part:
        return None
    plan = Plan(problem, "cuda" if gpu else "cpu", Budget(chosen.memory_bytes, "", None), chosen, None, "")
    if plan.workspace_bytes > MAX_WORKSPACE_BYTES:
        return None
    if gpu:
        return preload("cqsa_arrays.engine.cuda.whole").DeviceStep(plan)
    step = HostStep(plan)
    return Compiled.of(problem.reduction).host_step(problem, chosen.residency, step.size_bytes) or step


def _host_arrays(sources: Mapping[Hashable, TokenSource], real: np.dtype) -> dict[Hashable, Any]:
    """Return the inputs as kernels read them. Copies share one block, which the C heap reuses for the next call."""
    inputs: dict[Hashable, Any] = {
        key: cast("MemorySource", source).array for key, source in sources.items() if isinstance(key, str)
    }
    contents = {key: source.content_key or key for key, source in sources.items() if key not in inputs}
    if copies := {content: sources[key] for key, content in contents.items()}:
        load_conversions()
        block = np.empty(sum([math.prod(source.shape) for source in copies.values()]), real)
        for content, source in copies.items():
            size, (batches, heads, tokens, _) = math.prod(source.shape), source.shape
            copy, block = block[:size].view(_BOOL)[:size] if source.dtype == _BOOL else block[:size], block[size:]
            source.read(Range(0, batches), Range(0, heads), Range(0, tokens), copy := copy.reshape(source.shape))
            inputs |= {key: copy for key, own in contents.items() if own == content}
    return inputs
