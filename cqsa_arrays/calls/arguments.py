"""Check the arguments of a call and turn them into a problem for the planner. Nothing is computed or written."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from numbers import Integral, Number
from typing import Any

import numpy as np

from ..engine import Inputs
from ..planner import COVERS, MAX_LANES, READS, Budget, Machine, Operand, Problem, Rates, Result
from ..planner.kernel import NUMBA, VECTOR
from ..planner.reduction import Reduction
from ..planner.symmetry import q_is_k
from ..scoring.attention import Attention
from ..storage import (
    LAYOUTS,
    DeviceSource,
    HostSource,
    TokenSource,
    check_locking,
    common_dtype,
    converted,
    dataset,
    match_arrays,
    unconverted,
)
from ..storage.adapters import check_open, is_plain
from ..storage.advice import number_advice
from ..storage.contiguous import mapping_of
from ..storage.dtypes import dtype_name
from ..storage.layout import PAIR_INPUTS
from ..system.devices import Gpu
from ..system.errors import ArgumentError
from ..system.gpu_scope import is_cupy
from ..system.limits import machine_bytes, processors, room_bytes
from ..system.trace import is_timeline
from ..system.units import format_bytes, parse_bytes, parse_seconds
from ..system.wording import Choice, Phrase
from .advice import out_advice, shape_advice
from .options import Options

FLOATS = ("float16", "bfloat16", "float32", "float64")
# The longest vectors of operations on pairs, and of linear attention, whose state is a matrix.
MAX_HEAD_DIM, MAX_LINEAR_DIM = 1 << 15, 1024
_FLOAT64 = np.dtype("float64")
_ARITHMETIC = frozenset((np.dtype("float32"), _FLOAT64))
MAX_THREADS = 1 << 16
KERNELS = ("auto", VECTOR, NUMBA)
# Default budget, as a share of the total memory. Free memory would give the same call different plans.
DEFAULT_SHARE = 0.5
# The share of a large budget that threads may use to decode compressed chunks.
DECODING_SHARE, LARGE_BUDGET_BYTES = 1 / 32, 1 << 30


def named_array(array: Any, argument: str, layout: str | None, options: Options) -> Any:
    """Return the data set that ``array`` names, if it is text; otherwise ``array``."""
    if not isinstance(array, (str, os.PathLike)):
        check_open(array, argument)
        return array
    _check_local(os.fspath(array), argument)
    return dataset(
        os.fspath(array), layout=layout, argument=argument, locking=options.locking, follow_links=options.follow_links
    )


def _check_local(path: str, argument: str) -> None:
    """Raise ArgumentError for a URL, and for a path that only a shell would complete."""
    if not isinstance(path, str) or os.path.lexists(path.partition("/")[0]):
        return
    if path.startswith("~/"):
        raise ArgumentError(argument, repr(path), "a path without ~", f"Pass {os.path.expanduser(path)!r}.")
    if re.match(r"(https?|ftp|s3|gs|gcs|az|abfs|hdfs|hf)://", path):
        remedy = "Open it with zarr or xarray and pass the array, or download the file."
        if argument == "out":
            remedy = "Write a local file, and upload it afterwards."
        raise ArgumentError(argument, f"the URL {path!r}", "a local path", remedy)


def matched_arguments(given: dict[str, Any], layout: str | None, options: Options) -> dict[str, Any]:
    """Return q, k, v, mask and bias by name, with their files found and their dimensions and labels matched."""
    if all(array is None or is_plain(array) for array in given.values()):
        return given
    layouts = dict.fromkeys(given.keys() - PAIR_INPUTS, layout)
    arrays = {name: named_array(array, name, layouts.get(name), options) for name, array in given.items()}
    return match_arrays(arrays, layout)


def check_layout(layout: object) -> None:
    """Raise ArgumentError unless ``layout`` is one of the layouts, or None."""
    if layout is not None:
        check_choice(layout, "layout", LAYOUTS, "b = batch, h = heads, n = tokens, d = head dim.")


def check_choice(value: object, argument: str, choices: Collection[str], remedy: str) -> None:
    """Raise ArgumentError unless ``value`` is one of the ``choices``."""
    if not (isinstance(value, str) and value in choices):
        raise ArgumentError(argument, shown(value), f"one of {', '.join(choices)}", remedy)


def check_shapes(inputs: Inputs, max_dim: int) -> None:
    """Raise ArgumentError unless the shapes of q, k and v match, and no vector is longer than ``max_dim``."""
    q, k, v = inputs.q.shape, inputs.k.shape, inputs.named.get("v", inputs.k).shape
    has_lengths = 0 not in q + k + v and q[3] <= max_dim >= v[3]
    if has_lengths and (k[0], k[3]) == (q[0], q[3]) and k[:3] == v[:3] and not q[1] % k[1]:
        return
    axes = ("batch", "heads", "tokens", "head_dim")
    shapes = {name: inputs.named.get(name, inputs.k).shape for name in "qkv"}  # without values, keys stand in
    for name, shape in shapes.items():
        for axis, length in zip(axes, shape, strict=True):
            if length < 1:
                raise ArgumentError(name, f"0 {axis}", f"at least 1 {axis}", "Pass arrays without empty axes.")
        if shape[3] > max_dim:
            remedy = "Check which axis holds the tokens, or project q and k to fewer dimensions."
            if name == "v":
                remedy = "Make a call for each slice of its last axis, and join the results."
            elif "v" in inputs.named:
                remedy = f"Split the vectors if they are joined heads. {remedy}"
            raise ArgumentError(name, f"head_dim {shape[3]}", f"at most {max_dim}", remedy)
    for name, other in ("qk", "kq"):
        if "d" not in inputs[name].layout.name and shapes[name][2] == shapes[other][3] > 1:
            found = f"1 dimension, which is read as {shapes[name][2]} tokens"
            raise ArgumentError(name, found, "(..., tokens, head_dim)", f"For a single vector, pass {name}[None].")
    for name, other, i in (("k", "q", 0), ("k", "q", 1), ("k", "q", 3), ("v", "k", 0), ("v", "k", 1), ("v", "k", 2)):
        length, expected = shapes[name][i], shapes[other][i]
        grouped = (name, axes[i]) == ("k", "heads")  # several query heads may share a key head
        if expected % length if grouped else length != expected:
            fewer = ", or a number that divides it" if grouped else ""
            raise ArgumentError(
                name, f"{length} {axes[i]}", f"{expected} {axes[i]}, as {other} has{fewer}",
                Phrase.of(
                    "Shapes are q (batch, heads, Nq, D), k (batch, key heads, Nk, D)",
                    ", v (batch, key heads, Nk, Dv)" * ("v" in inputs.named), ". Check ", Choice("layout"), ", too.",
                    shape_advice(inputs, name),
                ),
            )  # fmt: skip


def promoted(inputs: Inputs, reduction: Reduction, *least: np.dtype) -> Inputs:
    """Return ``inputs`` with the types that kernels read; see ``Input``."""
    dtypes = {source.dtype for source in inputs.named.values()}
    if len(dtypes) == 1 and dtypes <= _ARITHMETIC and not least:
        return inputs
    read = [
        one for one in reduction.inputs if (one.along or (one.promoted and not one.copied)) and one.name in inputs.named
    ]
    dtype = common_dtype({*(inputs[one.name].dtype for one in read if one.promoted), *least})
    wanted = {one.name: dtype if one.promoted else np.dtype(compute_dtype(dtype)) for one in read}
    return inputs.updated(**{name: converted(inputs[name], each, name) for name, each in wanted.items()})


def resolve_dtype(dtype: Any, default: np.dtype) -> np.dtype:
    """Return the element type of the result. Raises ArgumentError if ``dtype`` is not a supported float."""
    if dtype is None:
        return default
    import ml_dtypes

    name = str(dtype).removeprefix("torch.")  # NumPy does not know PyTorch's dtypes
    found = shown(dtype)
    with suppress(TypeError, ValueError, SyntaxError):  # NumPy parses some text as Python
        resolved = np.dtype(ml_dtypes.bfloat16 if name == "bfloat16" else name if name in FLOATS else dtype)
        if resolved.name in FLOATS and resolved.isnative:
            return resolved
        found = str(resolved)
    raise ArgumentError("dtype", found, f"one of {', '.join(FLOATS)}", "Leave it out for the default.")


def gpu_of_arrays(inputs: Inputs, out: Any) -> int | None:
    """Return the number of the GPU that holds ``out``, or else the first input on a GPU; None if all are elsewhere."""
    for source in () if is_cupy(out) else inputs.named.values():
        if (index := unconverted(source).device_index) is not None:
            return index
    return out.device.id if is_cupy(out) else None


def check_options(options: object, out: object) -> None:
    """Raise ArgumentError unless ``options`` is an Options object with valid values for a call that writes ``out``."""
    if not isinstance(options, Options):
        raise ArgumentError("options", type(options).__name__, "cqsa.Options(...)", "Leave it out for the defaults.")
    check_choice(options.cover, "cover", COVERS, "'auto' lets the planner choose.")
    check_choice(options.reads, "reads", READS, "'auto' lets the planner choose.")
    check_choice(options.kernel, "kernel", KERNELS, "Leave it out for 'auto'.")
    checked_flag(options.skip, "skip", "Leave it out to skip where that pays.")
    check_locking(options.locking)
    check_depth(options.check_inputs)
    whole_number(options.lanes, "lanes", 1, "Leave it out for one.", MAX_LANES)
    whole_number(options.cpu_lanes, "cpu_lanes", 0, "Leave it out for none.", MAX_LANES)
    if options.threads is not None:
        whole_number(options.threads, "threads", 1, "Leave it out to use every processor.", MAX_THREADS)
    if options.chunks is not None:
        whole_number(options.chunks, "chunks", 1, "Leave it out to let the planner choose.")
    if (scratch := options.scratch) is not None and not (
        isinstance(scratch, (str, os.PathLike)) and os.path.isdir(scratch)
    ):
        raise ArgumentError("scratch", shown(scratch), "an existing directory", "Create it, or leave it out.")
    for name in ("checkpoint_s", "max_time_s"):
        if getattr(options, name) is not None:
            parse_seconds(getattr(options, name), name)
    for name, default in (("max_time_s", None), ("restart", False)):
        if not options.durable and getattr(options, name) != default:
            found = shown(getattr(options, name))
            raise ArgumentError(name, found, f"{default}, or a durable job", "Pass Options(durable=True) and out=.")
    if options.durable and not isinstance(out, (str, os.PathLike)):
        found = "no out=" if out is None else f"out of type {type(out).__name__}"
        raise ArgumentError("durable", found, "the path of a new file", "Pass out='out.h5', or leave durable out.")
    if options.trace is not None and (obstacle := _obstacle_to_trace(options.trace, out)):
        remedy = Phrase.of("Pass ", Choice("trace", "trace.json"), ".")
        raise ArgumentError("trace", obstacle, "the path of a new file", remedy)


def _obstacle_to_trace(path: object, out: object) -> str | None:
    """Say what ``path`` is, unless it is a new file beside the output ``out``, or an earlier timeline."""
    if not isinstance(path, (str, os.PathLike)) or not os.fspath(path):
        return shown(path)
    if isinstance(out, (str, os.PathLike)) and os.path.realpath(path) == os.path.realpath(out):
        return "the output file"
    if os.path.lexists(path) and not is_timeline(path):
        return f"{os.fspath(path)!r}, which exists and is no timeline"
    if not os.access(os.path.dirname(path) or ".", os.W_OK):
        return f"{os.fspath(path)!r}, in a folder that cannot be written"
    return None


def check_depth(depth: object) -> None:
    """Raise ArgumentError unless ``depth``, how inputs are compared, is "sampled" or "full"."""
    if depth not in ("sampled", "full"):
        remedy = "'full' compares all data of the inputs, 'sampled' some blocks."
        raise ArgumentError("check_inputs", shown(depth), "'sampled' or 'full'", remedy)


def check_durable_inputs(inputs: Inputs) -> None:
    """Raise ArgumentError if a durable job could not find an input again, because it is not in a file on disk."""
    for name, source in inputs.named.items():
        identity = source.identity
        if "opened_as" in identity:
            place = f"{os.path.basename(str(identity['opened_as']))}:{identity['dataset']}"
            remedy = f"Copy it to a file on a disk, pass {name}[...], or leave durable out."
            expected = "a file on a disk, or an array in memory, for a durable job"
            raise ArgumentError(name, f"{place}, which is not in a file of that name", expected, remedy)


def machine(options: Options, gpu: Gpu | None) -> Machine:
    """Return the number of threads, the size of the page cache to expect, and whether a GPU computes."""
    return Machine(int(options.threads or processors()), machine_bytes() // 2, Rates(), gpu is not None)


def whole_number(value: Any, argument: str, least: int, remedy: str, most: int | None = None) -> int:
    """Return ``value`` as an int. Raises ArgumentError unless it is an integer from ``least`` to ``most``.

    >>> whole_number(np.int64(3), "chunks", 1, "")
    3
    """
    is_whole = type(value) is int or (isinstance(value, Integral) and not isinstance(value, (bool, np.timedelta64)))
    if is_whole and int(value) >= least:
        if most is None or int(value) <= most:
            return int(value)
        raise ArgumentError(argument, shown(value), f"a whole number, at most {most}", remedy)
    remedy = f"{number_advice(value, argument, int)} {remedy}".lstrip()
    raise ArgumentError(argument, shown(value), f"a whole number, at least {least}", remedy)


def checked_flag(value: Any, argument: str, remedy: str = "Leave it out for False.") -> bool:
    """Return ``value`` as a bool. Raises ArgumentError unless it is one, of Python or NumPy."""
    if not isinstance(value, (bool, np.bool_)):
        raise ArgumentError(argument, shown(value), "True or False", remedy)
    return bool(value)


def resolve_budget(memory: int | str | None, options: Options, out: Any, gpus: Sequence[Gpu]) -> Budget:
    """Return the memory budget, and the directory for states that do not fit in it.

    On the CPU, the smaller of ``memory`` and ``host_memory`` counts. ``memory`` bounds each of several GPUs, and
    ``host_memory`` their host, by default to half of the host's memory. A GPU that shares the RAM takes its memory
    from that half, unless the limits of the caller add up to more.
    """
    limits = {"memory": memory, "host_memory": options.host_memory}
    given = {name: parse_bytes(value, name) for name, value in limits.items() if value is not None}
    scratch = None if options.scratch is None else os.fspath(options.scratch)
    if scratch is None and isinstance(out, (str, os.PathLike)):  # else it is the system's temporary directory
        scratch = os.path.dirname(os.path.abspath(out))
    host_total, whose = machine_bytes(), "this machine's"
    if (room := room_bytes()) is not None and room < host_total:
        host_total, whose = room, "what ulimit leaves,"
    host_bytes = given.pop("host_memory", int(host_total * DEFAULT_SHARE)) if gpus else None
    if gpus and gpus[0].shares_ram:
        asked_bytes = sum(parse_bytes(value, name) for name, value in limits.items() if value is not None)
        shared_bytes = max(int(host_total * DEFAULT_SHARE), asked_bytes)
        origin: str | Choice = Choice("memory", memory) if given else f"half of {whose} {format_bytes(host_total)}"
        return Budget(given.get("memory", shared_bytes), origin, scratch, host_bytes, len(gpus), shared_bytes)
    if given:
        name = min(given, key=lambda name: given[name])
        return Budget(given[name], Choice(name, limits[name]), scratch, host_bytes, max(1, len(gpus)))
    if not gpus:
        return Budget(int(host_total * DEFAULT_SHARE), f"half of {whose} {format_bytes(host_total)}", scratch)
    total_bytes, uses = gpus[0].total_bytes, max(Counter(gpu.name for gpu in gpus).values())
    share = "half" if uses == 1 else f"1/{2 * uses}"
    origin = f"{share} of {gpus[0].name}'s {format_bytes(total_bytes)}"
    return Budget(int(total_bytes * DEFAULT_SHARE) // uses, origin, scratch, host_bytes, len(gpus))


def share_threads(inputs: Inputs, memory: int | str | None, options: Options, *, begun: bool) -> None:
    """Let compressed inputs of a job on the CPU decode on its threads. A GPU has reader threads of its own.

    Only a new job with a large budget spends extra memory on this: a job that was ``begun`` has assigned all of it.
    """
    for source in map(unconverted, inputs.named.values()):
        if hasattr(source, "use_threads"):
            budget_bytes = 0 if begun else resolve_budget(memory, options, None, ()).memory_bytes
            allowed_bytes = int(budget_bytes * DECODING_SHARE) if budget_bytes >= LARGE_BUDGET_BYTES else 0
            source.use_threads(machine(options, None).threads, allowed_bytes)


def result_of_lanes(result: Result) -> Result:
    """Return ``result`` for several lanes, which keep their states outside of it. Raises ArgumentError if on a GPU."""
    if result.on_device:
        remedy = "Write the result to a file or a NumPy array, or use one GPU and leave lanes out."
        raise ArgumentError("lanes", "several lanes for a result on the GPU", "one lane", remedy)
    return replace(result, holds_states=False)


def build_problem(
    reduction: Reduction, inputs: Inputs, result: Result, attention: Attention, gpu: Gpu | None
) -> Problem:
    """Return the problem for the planner. The arithmetic is float64 for float64 inputs, otherwise float32."""
    compute = compute_dtype(inputs[reduction.inputs[0].name].dtype)
    operands, first_names = [], dict[object, str]()
    for name in filter(reduction.axis_of, inputs.named):
        operand = _operand(inputs[name], compute, gpu)
        if gpu is None and not operand.in_place and (key := inputs[name].content_key) is not None:
            operand = replace(operand, same_as=first_names.get(key, ""))
            first_names.setdefault(key, name)
        operands.append((name, operand))
    return Problem(reduction, tuple(operands), result, compute, attention, q_is_k=gpu is None and q_is_k(inputs))


def compute_dtype(dtype: np.dtype) -> str:
    """Return the dtype in which inputs of ``dtype`` are computed: "float64" or "float32"."""
    return "float64" if dtype == _FLOAT64 else "float32"


def shared_problem(inputs: Inputs, problem: Problem) -> Problem:
    """Return ``problem`` for several GPUs: each copies what it needs, also of arrays on a GPU."""
    named = {name: replace(operand, in_place=False) for name, operand in problem.named.items()}
    for source in inputs.named.values():
        check_copied(source)
    return replace(problem.with_operands(**named), result=result_of_lanes(problem.result))


def check_copied(source: TokenSource) -> None:
    """Raise ArgumentError if ``source`` is on a GPU, and no other GPU can copy from it."""
    if isinstance(source, DeviceSource) and not source.in_order:
        remedy = "Pass cupy.ascontiguousarray of it."
        raise ArgumentError("q, k, v", f"{source.description}, with tokens out of order", "an array in order", remedy)


def _operand(source: TokenSource, compute: str, gpu: Gpu | None) -> Operand:
    """Describe one input to the planner. A GPU reads elements as stored, and uses arrays in its memory in place."""
    on_gpu = source.device_index is not None and gpu is not None and source.device_index == gpu.index
    if gpu is not None and not on_gpu:
        check_copied(source)
    read_as = source.dtype if gpu or source.dtype == np.bool_ else np.dtype(compute)
    in_place = on_gpu if gpu else source.in_place and source.dtype == read_as
    window_bytes, map_obstacle = mapping_of(source)
    return Operand(
        source.shape, dtype_name(source.dtype), source.dtype.itemsize, in_place, source.token_major,
        source.staging_bytes(read_as), source.held_bytes, source.description,
        not isinstance(unconverted(source), HostSource), source.touched_bytes,
        window_bytes=window_bytes, map_obstacle=map_obstacle,
    )  # fmt: skip


def check_out_path(out: object) -> None:
    """Raise ArgumentError unless ``out`` is a valid path: not empty, with no character that the system rejects."""
    path = os.fspath(out) if isinstance(out, (str, os.PathLike)) else None
    try:
        valid = isinstance(path, str) and path != "" and b"\0" not in os.fsencode(path)
    except UnicodeEncodeError:
        valid = False
    if not valid:
        found = ascii(path) if isinstance(path, (str, bytes)) else f"type {type(out).__name__}"
        remedy = "No file can have that name: choose another one." if path else out_advice(out)
        raise ArgumentError("out", found, "a NumPy or CuPy array, a path or None", remedy)
    _check_local(str(path), "out")


def shown(value: object) -> str:
    """Return ``value`` for an error message: text and numbers as their repr, other objects as their type."""
    return repr(value) if value is None or isinstance(value, (str, Number)) else f"type {type(value).__name__}"
