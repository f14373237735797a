"""Turn a short call on files into a call on arrays in memory, which needs neither a plan nor the executor.

It uses a caller's memory map in place, and reads from any other file the keys that it can see. Nothing of a file is
kept between calls: times of files are coarse, and a write through a map may not change them. Only inputs that mean no
more than their floats take this route, and the ordinary route explains every error in the arguments.
"""

from __future__ import annotations

import math
import os
from collections.abc import Hashable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from ..engine.reads import read_compiled
from ..planner import Budget, Plan
from ..planner.memory_table import MemoryTerm
from ..planner.streaming import read_parts
from ..planner.whole_plan import HasFamilies
from ..scoring.masking.base import Mask
from ..scoring.masking.condition import Condition
from ..scoring.masking.intervals import Causal
from ..scoring.ranges import Range
from ..scoring.recipes import recipe_of
from ..storage import SUPPORTED, Argument, HostSource, TokenSource, common_dtype
from ..storage.arguments.changes import ChangeWatch
from ..storage.base.layout import MAX_FILE_RANK, parse_layout
from ..storage.libraries.host import WINDOW_BYTES, MemmapSource, is_mapped
from ..storage.reading.contiguous import ContiguousSource
from ..storage.sources.inputs import Inputs
from ..system import devices
from ..system.arithmetic import round_up
from ..system.errors import CqsaError
from ..system.maps import CACHE_LINE_BYTES, allocate, heap_bytes
from ..system.units import format_bytes
from .arguments import check_layout, check_options, compute_dtype, max_threads, resolve_budget
from .cached.inputs import reads_magnitudes
from .options import DEFAULTS
from .outputs.wide_output import is_float64
from .prepare import may_have_swapped_axes
from .request import Request
from .whole_call import allows_whole

# The most bytes of files that a short call reads or maps.
MAX_BYTES = 512 << 20
# The executor reads more contiguous bytes than this faster, because its pieces stay in the processor's cache.
MAX_CONTIGUOUS_BYTES = 48 << 20
# Reading more bytes of hidden keys than this takes longer than the executor, which leaves them out.
MAX_HIDDEN_BYTES = 16 << 20
# The inputs take their memory in steps of this share of the budget, so that a growing cache seldom changes the rest.
BUDGET_STEP = 1 / 16
_FLOATS = frozenset(SUPPORTED.values())
_CAUSAL = Causal()
_CONTIGUOUS = ContiguousSource, MemmapSource


class FileInput(NamedTuple):
    """An array in a file, which serves as the inputs ``names``. Only its ``tokens`` are read, or used in its map."""

    source: TokenSource
    names: list[str]
    tokens: Range
    is_copied: bool

    @property
    def block_shape(self) -> tuple[int, int, int, int]:
        batch, heads, _, dim = self.source.shape
        return batch, heads, len(self.tokens), dim


@dataclass(slots=True)
class ShortCall:
    """A ``request`` whose ``files`` are open. They add at most ``input_bytes`` to the memory of the process."""

    request: Request
    files: list[FileInput]
    compute_dtype: np.dtype
    input_bytes: int
    budget: Budget
    # The arguments, besides arrays, in which the call in memory differs.
    settings: dict[str, Any]
    key_elements: int

    def read(self, stack: ExitStack) -> tuple[dict[str, np.ndarray], ChangeWatch]:
        """Return the inputs in files as arrays, and the watch of these files. Raises StorageError or MemoryError."""
        watch = ChangeWatch(stack, takes_samples=False)
        watch.add(Inputs(**{file.names[0]: file.source for file in self.files}))
        arrays = _copies([file for file in self.files if file.is_copied], self.compute_dtype, self.request)
        names_budget = self.request.memory is not None or self.request.options.host_memory is not None
        for source, names, tokens, is_copied in self.files:
            if not is_copied:
                assert isinstance(source, MemmapSource)
                arrays |= dict.fromkeys(names, source.unmarked_array(tokens.stop))
                if names_budget or source.map_bytes > MAX_BYTES:  # otherwise the next call finds the pages in place
                    stack.callback(source.release, tokens)
        return arrays, watch

    def placeholders(self) -> dict[str, np.ndarray]:
        """Return zeros that stand for the inputs in files in a plan. They take no memory."""
        arrays: dict[str, np.ndarray] = {}
        for source, names, _, _ in self.files:
            zeros = np.broadcast_to(np.zeros(source.shape[3], self.compute_dtype), source.shape)
            arrays |= dict.fromkeys(names, source.layout.physical(zeros))
        return arrays

    def in_memory(self, arrays: Mapping[str, np.ndarray]) -> Request:
        """Return the request of the call on the ``arrays`` that were read."""
        arguments = {**self.request.arguments, **{name: Argument(array, name) for name, array in arrays.items()}}
        return replace(self.request, arguments=arguments, **self.settings)

    def plan_from(self, in_memory: Plan) -> Plan:
        """Return the plan of this call, given that of the call on arrays in memory."""
        problem = in_memory.problem
        operands = {}
        for file in self.files:
            how = "read at once" if file.is_copied else "used in place"
            tokens = f"tokens {file.tokens.start:,} to {file.tokens.stop:,}"
            origin = file.source.description if file.is_copied else "memory map"
            for name in file.names:
                operands[name] = replace(problem.named[name], description=f"{origin}; {tokens} {how}")
        terms = MemoryTerm("inputs from files", self.input_bytes), *in_memory.chosen.terms
        read_bytes = sum(math.prod(file.block_shape) * file.source.dtype.itemsize for file in self.files)
        size = format_bytes(read_bytes)
        traffic = replace(in_memory.chosen.traffic, input_read_bytes=read_bytes)
        return replace(
            in_memory,
            problem=problem.with_operands(**operands),
            budget=self.budget,
            chosen=replace(in_memory.chosen, terms=terms, traffic=traffic),
            alternative=None,
            route=f"a short call: {size} of files are computed like arrays in memory, without samples",
        )


def open_short_call(request: Request, stack: ExitStack) -> ShortCall | None:
    """Open the files of a short call, which ``stack`` closes. Return None for a call that needs the ordinary route."""
    if not any(argument.may_be_in_file for argument in request.arguments.values()):
        return None
    try:
        if not _allows_short(request):
            return None
        sources = _open_sources(request, stack)
        return None if sources is None else _short_call(request, sources)
    except CqsaError:  # the ordinary route raises it again, after the errors that come first
        return None


def _allows_short(request: Request) -> bool:
    """Whether the arguments besides q, k and v allow the route. Raises ArgumentError."""
    reduction = request.reduction
    if not isinstance(reduction, HasFamilies) or any(spec.made_by for spec in reduction.inputs):
        return False
    if not (isinstance(request.device, str) and request.device in ("auto", "cpu")):
        return False
    check_layout(request.layout)
    if request.options is not DEFAULTS:
        check_options(request.options, request.out)
    if not allows_whole(request) or request.options.reads != "auto":
        return False
    return all(map(_is_in_ram, (*_targets(request), *_pair_arrays(request))))


def _targets(request: Request) -> tuple[Any, ...]:
    out = request.out
    if out is None:
        return ()
    return out if isinstance(out, tuple) else (out,)


def _pair_arrays(request: Request) -> list[Any]:
    """Return whatever is given as a bias or as the arrays of the mask."""
    mask = request.mask
    arrays = [request.arguments["bias"].given] if "bias" in request.arguments else []
    if isinstance(mask, Condition):
        arrays += [getattr(part, "array", None) for part in mask.arrays]
    elif mask is not None and not isinstance(mask, Mask):
        arrays.append(mask)
    return arrays


def _is_in_ram(given: object) -> bool:
    return type(given) is np.ndarray and not is_mapped(given)


def _open_sources(request: Request, stack: ExitStack) -> dict[str, TokenSource] | None:
    """Return q, k and v by name; None unless each has plain floats on the host, in the layout of the call."""
    sources: dict[str, TokenSource] = {}
    opened: dict[Hashable, TokenSource] = {}
    for spec in request.reduction.inputs:
        argument = request.argument(spec.name)
        identity = os.fspath(argument.given) if argument.is_name else id(argument.given)
        source = opened.get(identity)
        if source is None:
            source = argument.plain_tokens(request.layout, request.options)
            if source is None:
                return None
            stack.callback(source.close)
        rank = len(source.layout.name)
        if not 2 <= rank <= MAX_FILE_RANK or source.layout != parse_layout(request.layout, rank, spec.name):
            return None
        if source.dtype not in _FLOATS or 0 in source.shape or source.device_index is not None:
            return None
        if source.chunk_cache is not None:  # it would write a temporary file
            return None
        sources[spec.name] = opened[identity] = source
    return sources


def _short_call(request: Request, sources: dict[str, TokenSource]) -> ShortCall | None:
    """Return the call on these ``sources``; None if it is too long, or if they take more than half of its budget."""
    batch, heads, rows, dim = sources["q"].shape
    keys = sources["k"].shape[2]
    values = sources.get("v")
    if values is not None and values.shape[2] != keys:
        return None
    if request.layout is None and may_have_swapped_axes(heads, rows):  # the remark about that depends on the files
        return None
    if _may_overwrite_inputs(request, sources):  # the ordinary route could not begin again after an error
        return None
    has_own_files = all(_is_own_file(sources, name) for name in sources if name != "q")
    visible = _visible_keys(request, rows, keys) if has_own_files else Range(0, keys)
    value_dim = 0 if values is None else values.shape[3]
    if 2 * batch * heads * rows * len(visible) * (dim + value_dim) >= devices.MIN_GPU_FLOPS:
        return None

    dtypes = {source.dtype for source in sources.values()}
    result_dtype = common_dtype(dtypes) if len(dtypes) > 1 else sources["q"].dtype
    dtype = SUPPORTED["float64" if is_float64(request.dtype) else compute_dtype(result_dtype)]
    files = _file_inputs(sources, visible, dtype)
    if _reads_too_much(request, sources, files, dtype):
        return None
    budget = resolve_budget(request.memory, request.options, None, ())
    input_bytes = _input_bytes(files, dtype)
    if input_bytes > budget.memory_bytes // 2:
        return None

    step_bytes = math.ceil(budget.memory_bytes * BUDGET_STEP)
    settings: dict[str, Any] = {"memory": budget.memory_bytes - round_up(input_bytes, step_bytes)}
    if result_dtype != dtype and request.dtype is None and request.out is None:  # the copies are wider than the files
        settings["dtype"] = result_dtype
    return ShortCall(request, files, dtype, input_bytes, budget, settings, math.prod(sources["k"].shape))


def _reads_too_much(
    request: Request, sources: Mapping[str, TokenSource], files: list[FileInput], dtype: np.dtype
) -> bool:
    """Whether the call is so long that it keeps its samples, or that the executor would read its ``files`` faster."""
    if _size_bytes(files, dtype) > MAX_BYTES:
        return True
    copied = [file for file in files if file.is_copied]
    if _size_bytes([file for file in copied if isinstance(file.source, _CONTIGUOUS)], dtype) > MAX_CONTIGUOUS_BYTES:
        return True
    columns = [file for file in copied if "q" not in file.names]
    column_bytes = _size_bytes(columns, dtype)
    if column_bytes <= MAX_HIDDEN_BYTES:
        return False
    share = _hidden_share(request, sources["q"].shape[2], sources["k"].shape[2], columns[0].tokens)
    return share * column_bytes > MAX_HIDDEN_BYTES


def _is_own_file(sources: Mapping[str, TokenSource], name: str) -> bool:
    """Whether the input ``name`` is in a file, and does not serve as q too."""
    return type(sources[name]) is not HostSource and sources[name] is not sources["q"]


def _may_overwrite_inputs(request: Request, sources: Mapping[str, TokenSource]) -> bool:
    for target in _targets(request):
        if any(source.overlaps(target) for source in sources.values()):
            return True
        if any(np.may_share_memory(target, array) for array in _pair_arrays(request)):
            return True
    return False


def _visible_keys(request: Request, rows: int, keys: int) -> Range:
    """Return the keys that the call in memory may look at. It is the same call without any that follow them."""
    every_key = Range(0, keys)
    has_bias = request.distance_bias is not None or "bias" in request.arguments
    if request.score is not None or has_bias or reads_magnitudes(request.reduction):
        return every_key  # its checks and its first pass sample hidden keys too
    mask = _intervals(request, rows, keys)
    if mask is None:
        return every_key
    [visible] = read_parts(mask, Range(0, rows), [every_key])
    _, _, _, key_counts = mask.sizes
    return Range(visible.start, max(visible.stop, key_counts.start))


def _hidden_share(request: Request, rows: int, keys: int, read: Range) -> float:
    """Return at least the share of the keys that are ``read`` and that the executor would leave out."""
    if not (request.causal is True or isinstance(request.mask, Mask)):
        return 0.0
    mask = _intervals(request, rows, keys)
    if mask is None or mask.by_batch or mask.by_head:
        return 1.0
    allowed = read & Range(0, rows) if request.causal is True else read
    return 1 - sum(len(run & allowed) for run in mask.runs(Range(0, rows))) / len(read)


def _intervals(request: Request, rows: int, keys: int) -> Mask | None:
    """Return a mask that shows all pairs of the call; None unless that is known without its checks."""
    mask = request.mask
    if not isinstance(mask, Mask):
        return _CAUSAL if mask is None and request.causal is True else None
    if isinstance(mask, Condition) or recipe_of(mask) is not None:
        return None
    _, _, query_counts, key_counts = mask.sizes
    fits = query_counts.start <= rows < query_counts.stop and key_counts.start <= keys < key_counts.stop
    return mask if fits else None


def _file_inputs(sources: Mapping[str, TokenSource], visible: Range, dtype: np.dtype) -> list[FileInput]:
    """Return each source that is in a file once."""
    files: dict[int, FileInput] = {}
    for name, source in sources.items():
        if type(source) is HostSource:
            continue
        if id(source) not in files:
            tokens = Range(0, source.shape[2]) if name == "q" else visible
            is_in_place = isinstance(source, MemmapSource) and source.suits_kernels(dtype)
            files[id(source)] = FileInput(source, [], tokens, is_copied=not is_in_place)
        files[id(source)].names.append(name)
    return list(files.values())


def _size_bytes(files: list[FileInput], dtype: np.dtype) -> int:
    return sum([math.prod(file.block_shape) for file in files]) * dtype.itemsize


def _input_bytes(files: list[FileInput], dtype: np.dtype) -> int:
    """Return the most memory that the ``files`` take: their copies with what reading needs, or the pages of maps."""
    size_bytes = 0
    reading_bytes = 0
    unread_bytes = 0
    for file in files:
        source = file.source
        if not file.is_copied:
            assert isinstance(source, MemmapSource)
            size_bytes += source.resident_bytes(file.tokens)
            continue
        size_bytes += math.prod(file.block_shape) * dtype.itemsize + source.held_bytes
        reading_bytes = max(reading_bytes, source.staging_bytes(dtype) + source.touched_bytes)
        unread_bytes = max(unread_bytes, file.tokens.start * _token_bytes(source, dtype))
    # The space of unread tokens is not touched, but a huge page may reach into it.
    return size_bytes + reading_bytes + min(unread_bytes, WINDOW_BYTES)


def _token_bytes(source: TokenSource, dtype: np.dtype) -> int:
    """Return the stride of the tokens in a copy of ``source``."""
    _, heads, _, dim = source.shape
    return (heads if source.token_major else 1) * dim * dtype.itemsize


def _copies(files: list[FileInput], dtype: np.dtype, request: Request) -> dict[str, np.ndarray]:
    """Read the ``files``, and return them by the names of their inputs. Each array ends with the last token read.

    The tokens before the first get no space of their own, so their elements are arbitrary. All copies share one block,
    which the C heap reuses for the next call. It would return two to the system, and their pages would fault again.
    """
    if not files:
        return {}
    sizes = [round_up(math.prod(file.block_shape) * dtype.itemsize, CACHE_LINE_BYTES) for file in files]
    before = max([file.tokens.start * _token_bytes(file.source, dtype) for file in files])
    offset = round_up(before, CACHE_LINE_BYTES)
    space_bytes = offset + sum(sizes)
    # On the heap, a window that moves on would leave all its pages behind.
    space = allocate(space_bytes, np.uint8) if offset > WINDOW_BYTES else heap_bytes(space_bytes)
    threads = max_threads(request.options, None)
    arrays: dict[str, np.ndarray] = {}
    for file, size_bytes in zip(files, sizes, strict=True):
        source = file.source
        layout = source.layout
        block = np.ndarray(layout.order(file.block_shape), dtype, space, offset)
        batch, heads, _, dim = source.shape
        where = Range(0, batch), Range(0, heads), file.tokens
        logical = layout.logical(block)
        if threads == 1 or not read_compiled(source, where, logical, threads):
            source.read(*where, logical)
        first_token = offset - file.tokens.start * _token_bytes(source, dtype)
        shape = layout.order((batch, heads, file.tokens.stop, dim))
        arrays |= dict.fromkeys(file.names, np.ndarray(shape, dtype, space, first_token, block.strides))
        offset += size_bytes
    return arrays
