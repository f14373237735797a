"""The caller's function as a layer. Records hold its name and a fingerprint, never the function."""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Mapping
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from hashlib import sha256
from typing import TYPE_CHECKING, Any

import numpy as np

from ...calls.arguments import FLOATS, compute_dtype, gpu_of_arrays
from ...calls.batches import merged_batches
from ...calls.inputs.open_inputs import open_inputs
from ...calls.outputs.out_arrays import given_arrays, with_disk_targets
from ...calls.outputs.wide_output import asks_for_float64
from ...calls.prepare import checked_request
from ...calls.request import Request, describe_arguments, unfinished_job
from ...planner import Problem
from ...planner.groups import ROWS
from ...planner.kernel import GpuCode, InputBlock, Slots
from ...planner.reduction import Input
from ...planner.sample import Expected, Sample
from ...planner.sizes import Residency
from ...scoring.ranges import Range
from ...scoring.state_layout import Field, State
from ...storage import INTEGERS, is_on_gpu
from ...storage.base.kept_files import keeping_only
from ...storage.libraries.wrappers import mask_of
from ...storage.sources.converted import as_given
from ...storage.sources.inputs import Inputs
from ...system.blas import without_blas_threads
from ...system.devices import Gpu, resolve_devices
from ...system.earlier_releases import Quirks
from ...system.errors import ArgumentError
from ...system.gpu_scope import gpu_scope, to_host
from ...system.lazy_loading import LazyModule, preload
from ...system.units import counted
from ...system.wording import Choice, Phrase, type_phrase
from ..blocks import ALIGNMENT, BlockReduction, ScratchAllocator
from ..exact import read_tokens, unit_roundoff
from .held_values import code_text, held_values, held_values_hash, plain_values_hash
from .layer import BLOCK_ELEMENTS, DEVICE_BLOCK_FACTOR, check_rows, refuse_empty
from .mixed_rows import Block, refuse_mixed_rows

if TYPE_CHECKING:
    from . import cuda
else:
    cuda = LazyModule(".cuda", __package__)

# The function is tried on this many rows, to learn the shape and the type of its results.
TRIAL_ROWS = 3
# A second trial, which shows whether it mixes rows, takes rows from this many first elements of the widest array.
TRIAL_ELEMENTS = 2**14
# ``verify`` allows another device this multiple of NumPy's error.
ERROR_FACTOR = 16


@dataclass(frozen=True, kw_only=True)
class RowFunction(BlockReduction):
    """Calls ``function`` with at most ``rows`` rows of each of ``count`` arrays.

    The result of a row has ``width`` numbers of type ``dtype``, or is a scalar if ``width`` is None. ``arguments`` has,
    for each array, the type and the shape of a row as the function receives it.
    """

    kind = "layers.map_rows"
    accumulates_in_output = True
    new_axis = "feature"
    chunk_blocks = 4
    has_unknown_cost = True
    name: str
    count: int
    rows: int | None
    fingerprint: str = ""
    width: int | None = None
    dtype: str = "float32"
    arguments: tuple[tuple[str, tuple[int, ...]], ...] = field(default=(), repr=False)
    function: weakref.ref[Any] | None = field(default=None, repr=False)

    @property
    def inputs(self) -> tuple[Input, ...]:
        return tuple(Input(f"array{number}", ROWS, features=("columns",)) for number in range(self.count))

    def checked(self, inputs: Inputs) -> Inputs:
        if self.function is None:
            remedy = "Repeat the call that started it, with the same function."
            found = f"a job of map_rows({self.name})"
            sentence = f"the job of map_rows({self.name}) needs its function, which is not stored"
            raise ArgumentError("out", found, "a job that needs no function", remedy, sentence=sentence)
        refuse_empty(inputs)
        for name, source in inputs.named.items():
            check_rows(inputs, name, (*inputs["array0"].shape[:3], source.shape[3]), inputs["array0"].layout.of_result)
        return inputs

    def outputs(self, inputs: Inputs, dtype: str, compute: str, *, in_file: bool) -> tuple[Field, ...]:
        return (Field("out", self.width, dtype if self.dtype in FLOATS else self.dtype),)

    def state(self, problem: Problem) -> tuple[Field, ...]:
        dtype = {"float32": problem.compute_dtype, "float64": "float64"}.get(self.dtype, "int64")
        return (Field("out", self.width, dtype, None),)

    def flops_per_pair(self, problem: Problem) -> int:
        """The cost of the function is unknown, so count one operation for each element."""
        return sum(operand.shape[3] for operand in problem.operands) + (self.width or 1)

    def block_rows(self, problem: Problem, *, gpu: bool) -> int:
        if self.rows:
            return self.rows
        width = max(self.width or 1, *(operand.shape[3] for operand in problem.operands))
        return max(1, BLOCK_ELEMENTS // width) * (DEVICE_BLOCK_FACTOR if gpu else 1)

    def scratch_bytes(self, problem: Problem, heads: int, tokens: int) -> int:
        """Count the arguments, a copy of the result, and the result that the function allocates."""
        row_bytes = sum(np.dtype(dtype).itemsize * int(np.prod(shape)) for dtype, shape in self.arguments)
        return heads * tokens * (row_bytes + 2 * problem.state.row_bytes) + ALIGNMENT * self.count

    def gpu_code(self, problem: Problem, sizes: Residency, gpu: Gpu) -> GpuCode:
        similar = "double.cu" if problem.compute_dtype == "float64" else "fma.cuh"
        return GpuCode(self.kind, f"CuPy and cuBLAS, in {problem.compute_dtype}", similar, 64)

    def device_kernel(self, problem: Problem, sizes: Residency, slots_of: Slots) -> Any:
        return cuda.DeviceFunction(self, problem, sizes, slots_of)

    def compute(self, rows: InputBlock, whole: Mapping[str, Any], state: State, scratch: ScratchAllocator) -> None:
        target = state["out"]
        arrays = []
        for declared, (dtype, shape) in zip(self.inputs, self.arguments, strict=True):
            block = rows[declared.name]
            _check_integers(declared.name, block, dtype)
            copy = scratch.empty(*target.shape[:3], block.shape[3], dtype=dtype)  # the function may overwrite it
            copy[...] = block
            arrays.append(copy.reshape(-1, *shape))
        out = target if target.flags.c_contiguous else scratch.empty(*target.shape, dtype=target.dtype.name)
        results = out.reshape(-1, *out.shape[3:])
        # A block has at least one token, whose heads alone may be more rows than a call may get.
        for part in Range(0, len(results)).split(self.rows or len(results)):
            result = self.call([array[part.slice] for array in arrays], scratch.xp)
            self._check_like_trial(result, results.shape[1:])
            _check_range(result, self.dtype)
            results[part.slice] = result
        if out is not target:
            target[...] = out

    def _check_like_trial(self, result: Any, row_shape: tuple[int, ...]) -> None:
        """Raise ArgumentError if ``result`` has other rows than the trial had, or floats in place of integers."""
        if result.shape[1:] != row_shape or (self.dtype not in FLOATS and result.dtype.kind not in "biu"):
            actual = f"rows of shape {result.shape[1:]} and type {result.dtype}"
            expected = f"{row_shape} and {self.dtype}, as for the first rows"
            sentence = f"it returns {actual}, but its first rows had the shape {row_shape} and the type {self.dtype}"
            remedy = "Return the same kind of rows for every block."
            raise ArgumentError("function", actual, expected, remedy, sentence=sentence)

    def call(self, arrays: list[Any], xp: Any) -> Any:
        """Return the result of the function. Raises ArgumentError unless it has numbers for each row."""
        function = None if self.function is None else self.function()
        assert function is not None, "the request keeps it alive"
        result = function(*arrays)
        rows = len(arrays[0])
        remedy = "Compute each row from the same row of the arguments, and reduce only along axis=-1."
        if not isinstance(result, xp.ndarray) or _is_masked(result):
            actual = type_phrase(result)
            if not np.isscalar(result):
                remedy = _conversion_advice(result, xp.__name__)
            returned = "a single number" if isinstance(result, np.number) else actual
            sentence = f"it returns {returned} instead of a {xp.__name__} array"
            raise ArgumentError("function", actual, f"a {xp.__name__} array", remedy, sentence=sentence)
        if result.ndim not in (1, 2) or len(result) != rows or not result.size:
            actual = f"a result of shape {result.shape} for {rows} rows"
            sentence = (
                f"it returns the shape {result.shape} for {counted(rows, 'row')}, instead of ({rows},) or ({rows},"
                " features)"
            )
            raise ArgumentError("function", actual, f"({rows},) or ({rows}, features)", remedy, sentence=sentence)
        if result.dtype.name not in FLOATS and result.dtype.kind not in "biu":  # booleans and integers pass
            remedy = {
                "c": "Return the real and imaginary parts as separate columns.",  # complex
                "M": "Choose an origin and a unit: (times - origin) / np.timedelta64(1, 's').",  # datetime64
                "m": "Choose a unit: durations / np.timedelta64(1, 's').",  # timedelta64
            }.get(result.dtype.kind, "Return float64, or integer codes for text and other objects.")
            found = f"a result of dtype {result.dtype}"
            sentence = f"it returns the dtype {result.dtype} instead of real numbers"
            raise ArgumentError("function", found, "real numbers", remedy, sentence=sentence)
        return result

    @np.errstate(all="ignore")
    def reference(self, sample: Sample) -> dict[str, Expected]:
        """Apply the function in float64, and again in the call's own types. The difference sets the allowed error."""
        if self.function is None:
            actual = f"an output of map_rows({self.name})"
            remedy = "Apply the function to some rows, and use compare."
            expected = "an output that needs no function: none is stored"
            sentence = (
                f"this is an output of map_rows({self.name}), and cannot be verified because the function is not stored"
            )
            raise ArgumentError("path", actual, expected, remedy, sentence=sentence)
        batch, heads, tokens, _ = sample.inputs["array0"].shape
        rows = sample.rows(tokens)
        call_arguments = []
        wide_arguments = []
        for declared, (dtype, shape) in zip(self.inputs, self.arguments, strict=True):
            by_head = [read_tokens(sample.inputs[declared.name], b, h, rows) for b, h in np.ndindex(batch, heads)]
            argument = np.reshape(by_head, (-1, *shape)).astype(dtype)
            call_arguments.append(argument)
            wide_arguments.append(argument.astype(np.float64 if dtype in FLOATS else dtype))

        def apply(arguments: list[np.ndarray]) -> np.ndarray:
            return self.call(arguments, np).astype("f8").reshape(batch, heads, len(rows), -1)

        exact = apply(wide_arguments)
        rounded = apply(call_arguments)
        if self.dtype not in FLOATS:  # integers and booleans must be equal
            return {"out": Expected(rows, rounded, np.zeros(rounded.shape[:3]))}
        errors = _finite_norms(rounded - exact)
        sizes = _finite_norms(exact)
        unit = unit_roundoff("float64" if self.dtype == sample.arithmetic == "float64" else "float32")
        # The means cover rows whose own error or norm happens to be small.
        allowed = errors + unit * sizes
        allowed = ERROR_FACTOR * (allowed + (allowed / allowed.size).sum())
        # A step of the function may overflow in the call's own types, although its result does not.
        may_overflow = (np.isfinite(exact) & ~np.isfinite(rounded)).any(axis=3)
        return {"out": Expected(rows, exact, allowed, may_overflow=may_overflow)}


def _finite_norms(rows: np.ndarray) -> np.ndarray:
    """Return the norm of the finite elements of each row."""
    return np.hypot.reduce(np.nan_to_num(rows, posinf=0, neginf=0), axis=3)


def function_request(function: Callable[..., Any], arrays: tuple[Any, ...], rows: int | None, **call: Any) -> Request:
    """Return the request of ``map_rows``, after a trial of the function on the device that will compute."""
    wrapper = partial(function)  # the request keeps it alive, and the reduction refers to it weakly
    name = getattr(function, "__name__", type(function).__name__)
    reduction = RowFunction(name=name, count=len(arrays), rows=rows, function=weakref.ref(wrapper))
    named = {declared.name: array for declared, array in zip(reduction.inputs, arrays, strict=True)}
    request = Request(reduction=reduction, arguments=describe_arguments(**named), keeps_alive=wrapper, **call)
    out = next(iter(given_arrays(with_disk_targets(request.out))), None)
    if request.device == "auto" and not any(map(is_on_gpu, (*arrays, out))):  # the function may need NumPy
        request = replace(request, device="cpu")

    with ExitStack() as stack:
        merged_request, _ = merged_batches(request)
        opened, inputs, _ = open_inputs(checked_request(merged_request), stack)
        gpus = resolve_devices(request.device, gpu_of_arrays(inputs, out), planned=True)
        in_float64 = asks_for_float64(opened) and not _continues_earlier_release(opened)
        samples, other_samples = _trial_blocks(inputs, rows, in_float64=in_float64)
        hash_after_trial = _held_values_hasher(function, opened)
        with keeping_only(()):  # the function may open a file in another mode, which HDF5 would refuse
            result = _trial_result(reduction, samples, other_samples, gpus[0].index if gpus else None)
    request = replace(request, held_values_hash=hash_after_trial())

    # ``dtype`` is the type of the reduction's results, and ``request.dtype`` the float type of the output.
    dtype = compute_dtype(result.dtype) if result.dtype.name in FLOATS else "float64"
    integer_dtype = _integer_dtype(request, out, result)
    if integer_dtype is not None:
        request = replace(request, dtype=None)
        dtype = integer_dtype
    elif request.dtype is None and out is None and result.dtype != compute_dtype(inputs["array0"].dtype):
        # By default the output has the type of the inputs, even 16 bits. But this function returns another type.
        request = replace(request, dtype=result.dtype).with_state(has_implied_dtype=True)
    # The fingerprint lets a durable job notice that it is continued with another function.
    code_and_result = code_text(getattr(function, "__code__", None)).encode() + result.tobytes()
    reduction = replace(
        reduction,
        fingerprint=sha256(code_and_result).hexdigest()[:16],
        width=result.shape[1] if result.ndim == 2 else None,
        dtype=dtype,
        arguments=tuple((sample.dtype.name, sample.shape[1:]) for sample in samples),
    )
    return replace(request, reduction=reduction)


def _continues_earlier_release(request: Request) -> bool:
    record = unfinished_job(request)
    return record is not None and Quirks.of_version(record.package).is_before_0_11


def _held_values_hasher(function: Callable[..., Any], request: Request) -> Callable[[], str]:
    """Note what ``function`` holds before its trial, and return what gives the hash for a durable job afterwards."""
    if not request.options.durable:
        return lambda: ""
    if _continues_earlier_release(request):
        plain_hash = plain_values_hash(function)
        return lambda: plain_hash
    return partial(held_values_hash, function, held_values(function))


def _trial_result(reduction: RowFunction, samples: Block, other_samples: Block, gpu: int | None) -> np.ndarray:
    """Return the result for ``samples``, from the GPU with this index or else the CPU. Raises if rows are mixed."""
    xp = np if gpu is None else preload("cupy")

    def apply(block: Block) -> np.ndarray:  # the function may overwrite its arguments, and reuse its result
        return to_host(reduction.call(list(map(xp.array, block)), xp)).copy()

    with without_blas_threads(), nullcontext() if gpu is None else gpu_scope(gpu):
        result = apply(samples)
        if len(result) > 1:
            refuse_mixed_rows(apply, samples, result, other_samples)
    return result


def _is_masked(result: object) -> bool:
    """Whether ``result`` is a masked array of NumPy, or has masked elements in the way of another library."""
    mask = mask_of(result)
    return np.ma.isMaskedArray(result) or (mask is not None and bool(mask.any()))


def _conversion_advice(result: object, library: str) -> str:
    if result is None:
        return "Return the result, even if it is computed in place."
    if _is_masked(result) and hasattr(result, "filled"):
        return "Return result.filled(np.nan)."
    if _is_masked(result):
        return "Return a plain array, with NaN for the masked elements."
    if isinstance(result, tuple):
        return f"Join several results with {library}.column_stack, or call map_rows for each."
    return f"Return {library}.asarray(result)."


def _trial_blocks(inputs: Inputs, block_rows: int | None, *, in_float64: bool) -> tuple[Block, Block]:
    """Return the first rows of the inputs, and as many other rows. One read of one chunk usually gives both."""
    sources = inputs.named.values()
    tokens = inputs["array0"].shape[2]
    count = min(TRIAL_ROWS, block_rows or TRIAL_ROWS, tokens)
    chunk_tokens = [source.cell[2] for source in sources if source.cell[2] > 1]
    near_tokens = min([TRIAL_ELEMENTS // max(source.shape[3] for source in sources), *chunk_tokens])
    near = _trial_rows(inputs, np.arange(min(tokens, max(near_tokens, 2 * count))), in_float64=in_float64)
    first = [rows[:count] for rows in near]
    other = [np.roll(rows[-count:], -1, axis=0) for rows in near]  # if there are no others, in other places
    is_padding = all(np.array_equal(*pair, equal_nan=True) for pair in zip(first, other, strict=True))
    if is_padding and tokens > len(near[0]):
        other = _trial_rows(inputs, np.arange(1, count + 1) * tokens // (count + 1), in_float64=in_float64)
    return first, other


def _trial_rows(inputs: Inputs, tokens: np.ndarray, *, in_float64: bool) -> Block:
    """Return some rows of each input, in its stored type. Floats are widened to float32 or float64."""
    samples = []
    for name, source in inputs.named.items():
        stored = np.dtype(as_given(source).dtype.name)
        rows = read_tokens(source, 0, 0, tokens)
        _check_integers(name, rows, stored.name)
        floats = "float64" if in_float64 else compute_dtype(stored)
        rows = rows.astype(stored if stored.kind in "biu" else floats)
        samples.append(rows if "d" in source.layout.name else rows[:, 0])
    return samples


def _check_integers(name: str, rows: Any, dtype: str) -> None:
    """Raise ArgumentError if ``rows`` may have lost digits, or are missing: the engine reads integers as floats."""
    if "int" in dtype and math.isnan(rows.max()):
        sentence = "it has missing integers"
        remedy = "Pass the variable that xarray opens."
        raise ArgumentError(name, "missing integers", "a value for each", remedy, sentence=sentence)
    if dtype.endswith("int64") and max(rows.max(), -rows.min()) >= 2**53:
        found = "integers that float64 cannot hold"
        sentence = "it has integers of 2**53 or more, which float64 cannot hold exactly"
        raise ArgumentError(name, found, "less than 2**53", "Subtract an origin first.", sentence=sentence)


def _integer_dtype(request: Request, out: Any, result: np.ndarray) -> str | None:
    """Return the integer or boolean dtype of the output; None if the output has floats.

    ``result`` is that of the trial. The caller chooses a dtype with the array ``out``, or else with ``request.dtype``.
    """
    if result.dtype.name in FLOATS:
        return None
    if out is not None:
        return _integer_name(getattr(out, "dtype", ""))
    if request.dtype is not None:
        return _integer_name(request.dtype)
    if result.dtype == np.bool_ and not _continues_int64(request):
        return "bool"
    return "int64"


def _integer_name(dtype: Any) -> str | None:
    """Return the name of an integer or boolean ``dtype``; None for anything else."""
    try:
        name = np.dtype(dtype).name
    except (TypeError, ValueError, SyntaxError):  # an invalid dtype is reported with the other arguments
        return None
    return name if name in (*INTEGERS, "bool") else None


def _continues_int64(request: Request) -> bool:
    """Whether the call continues an int64 job. Version 0.2.0 stored boolean results as int64."""
    record = unfinished_job(request)
    return record is not None and record.request.get("reduction", {}).get("dtype") == "int64"


def _check_range(result: Any, dtype: str) -> None:
    """Raise ArgumentError if ``dtype`` cannot hold the integers in ``result``."""
    if dtype in FLOATS or np.can_cast(result.dtype, dtype):
        return
    low, high = (0, 1) if dtype == "bool" else (np.iinfo(dtype).min, np.iinfo(dtype).max)
    for value in (int(result.min()), int(result.max())):
        if not low <= value <= high:
            remedy = Phrase.of("Pass ", Choice("dtype", result.dtype.name), ", or an out array of that type.")
            expected = f"numbers that {dtype} can hold"
            sentence = f"it returns {value}, which {dtype} cannot hold"
            raise ArgumentError("function", f"the result {value}", expected, remedy, sentence=sentence)
