"""The CUDA kernels: each launch computes one query block against its key blocks, on CuPy's current stream.

The same calls give the same bits: a row's arithmetic depends only on the order and lengths of the key blocks, and
nothing is added atomically. With 16-bit elements, groups of 32 rows are rescaled together, so a row's bits also depend
on its group. Therefore the launches of a job begin at multiples of 32 rows of a chunk.
"""

from __future__ import annotations

import functools
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import chain, pairwise, product
from typing import Any

import cupy
import numpy as np

from ...scoring.attention import Attention
from ...scoring.block_statistics import BlockStatistics
from ...scoring.masking.condition import Condition, is_computed
from ...scoring.ranges import Range
from ...scoring.scores.score import DotProduct
from ...system.devices import describe_gpu
from ...system.errors import GpuKernelError
from ..base import KeyBlock, in_token_order
from ..selection import DEVICE_TILE_ROWS, computed_tiles, part_of
from .bounds import Bounds, Diagonals, live_bounds
from .call import CALL, MAX_PIECES, PIECE_TOKENS, Finish, ScoreNumbers, fields_of, pack_call, shares_of
from .capabilities import RESIDENT_WARPS
from .cubin import load
from .failures import warn_of_substitute
from .few import merge_variant
from .parts import in_parts, in_waves, is_one_run, key_count, sliced
from .score import code_of, layout_of, numbers_of
from .tensor_maps import tensor_maps
from .variant import FORWARD, Variant
from .variants import variant_for

# The argument as one element without fields: otherwise CuPy has NumPy describe every field at every launch.
_OPAQUE = np.dtype((np.void, CALL.itemsize))
_MULTIPROCESSORS = 16  # cudaDevAttrMultiProcessorCount


@dataclass(slots=True, eq=False)
class Launch:
    """A kernel with its grid and its arguments: an array of one ``CALL``, and the tensor maps if it takes any."""

    function: cupy.RawKernel
    blocks: int
    threads: int
    shared_bytes: int
    call: np.ndarray
    maps: tuple[np.ndarray, ...] = ()

    @classmethod
    def of(cls, variant: Variant, device_index: int, call: np.ndarray) -> Launch:
        """Return the launch of ``variant`` on the current device, whose number is ``device_index``."""
        entry = fields_of(call)
        rows = -(-entry.query_tokens // variant.block_rows)
        blocks = rows * entry.heads * entry.batches * max(1, entry.parts)
        function, maps = (
            load(variant, device_index).function,
            tensor_maps(entry, variant) if variant.uses_maps else None,
        )
        return cls(function, blocks, variant.threads, variant.shared_bytes, call, () if maps is None else (maps,))

    def start(self) -> None:
        """Put the launch on the current stream."""
        argument = self.call.view(_OPAQUE)
        self.function((self.blocks,), (self.threads,), (argument, *self.maps), shared_mem=self.shared_bytes)


class CudaKernel:
    """Attention of CuPy arrays of one type; states are float32, or float64 for float64 elements.

    ``bounds`` are device arrays of int64, of ``slot_shape``: ``BOUND_SLOTS`` for each of the ``bounded_layers``.
    ``numbers`` are as many arrays for what `score.numbers_of` returns, in the dtype of the states, and ``tiles``
    has one for the computed tiles of a mask.
    ``pairs``: the type of the ``bias`` that calls pass, if they do. ``rows``: how many there are for each key head, if
    they are few. ``part_keys``: how many keys a block takes, if they are divided; ``partial`` are device arrays for the
    states of all parts then, one for each stream, and ``scores`` likewise for ``parts.kept_scores``. ``variant``
    replaces the usual choice, and ``general`` is as for ``variant_for``. ``check`` is called before a variant is
    launched, with whether the merging kernel follows it, and may raise GpuKernelError.
    """

    def __init__(
        self,
        dtype: str,
        *,
        head_dim: int,
        value_dim: int,
        attention: Attention,
        pairs: str | None = None,
        bounds: Sequence[Any] = (),
        numbers: Sequence[Any] = (),
        tiles: Sequence[Any] = (),
        rows: int | None = None,
        part_keys: int | None = None,
        partial: Sequence[Any] = (),
        scores: Sequence[Any] = (),
        variant: Variant | None = None,
        general: bool = False,
        check: Callable[[Variant, bool], None] = lambda variant, merged: None,
    ) -> None:
        device = cupy.cuda.Device()
        problem = dtype, head_dim, value_dim, describe_gpu(device.id).capability, attention
        self._variant_for = functools.partial(variant_for, *problem, pairs=pairs)
        self.variant = variant or self._variant_for(rows=rows, general=general)
        load(self.variant, device.id)  # before anything is computed
        self._device, self._check = device.id, check
        self._bounds, self._numbers, self._tiles = deque(bounds), deque(numbers), deque(tiles)
        self._part_keys = part_keys
        # By stream, for launches on different streams may run at the same time.
        self._partial: dict[int, Any] = defaultdict(list(partial).pop)
        self._scores: dict[int, Any] | None = defaultdict(list(scores).pop) if len(scores) else None

    def accumulate(
        self,
        queries: Any,
        query_start: int,
        blocks: Sequence[KeyBlock],
        state: BlockStatistics | None,
        *,
        attention: Attention,
        bias: Any | None = None,
        masks: Sequence[Any] = (),
        fresh: bool = False,
        finish: Finish | None = None,
        loaded: Callable[[], None] = lambda: None,
    ) -> object:
        """Queue the merge of ``blocks`` into ``state``. Return the host arrays that must live until that is done.

        ``fresh``: the state is not initialised yet. ``finish``: the blocks hold all keys of the rows, and finished rows
        are written there; then a state is needed only if there are several launches, at least one for each layer of the
        mask. ``loaded`` is called before the first launch; it makes the stream wait for the blocks.
        """
        rows = Range(query_start, query_start + queries.shape[2])
        if not (isinstance(mask := attention.mask, Condition) and is_computed(mask)):
            calls, copied = self.calls(
                queries, query_start, blocks, state, attention=attention, bias=bias, fresh=fresh, finish=finish,
                mask=masks[0] if masks else None,
            )  # fmt: skip
            loaded()
            self._start(calls)
            return copied
        assert state is not None, "each computed tile is a launch"
        loaded()
        for some in rows.split(DEVICE_TILE_ROWS):
            at = some.within(rows)
            part = BlockStatistics(state.acc[:, :, at], state.m[:, :, at], state.l[:, :, at])
            arrays = [part_of(array[0, 0], at) for array in masks]
            tiles = computed_tiles(mask, some, in_token_order(blocks), arrays, download)
            # Rows that see no key need a state, too.
            nothing = blocks[0].part(Range(blocks[0].start, blocks[0].start + 1)), np.zeros((1, 1), bool)
            for number, (block, shown) in enumerate(chain([next(tiles, nothing)], tiles)):
                slot = copy_to_next(self._tiles, shown.reshape(1, -1))[0, : shown.size]
                cupy.cuda.get_current_stream().synchronize()  # the next tile overwrites this one on the host
                calls, copied = self.calls(  # ``copied`` lives until the next wait
                    queries[:, :, at], some.start, [block], part, attention=attention, fresh=fresh and not number,
                    bias=None if bias is None else part_of(bias, at), mask=slot.reshape(shown.shape),
                    mask_start=block.start,
                )  # fmt: skip
                self._start(calls)
        cupy.cuda.get_current_stream().synchronize()  # the next call may fill the slot from another stream
        return None

    def _start(self, calls: list[np.ndarray]) -> None:
        for call in calls:
            for launch in self.launches(call):
                launch.start()

    def calls(
        self,
        queries: Any,
        query_start: int,
        blocks: Sequence[KeyBlock],
        state: BlockStatistics | None,
        *,
        attention: Attention,
        bias: Any | None = None,
        mask: Any | None = None,
        mask_start: int = 0,
        fresh: bool = False,
        finish: Finish | None = None,
    ) -> tuple[list[np.ndarray], object]:
        """Return the arguments of the launches for ``accumulate``, and host arrays that are being copied for them."""
        pieces = blocks
        if len(blocks) > 1 or blocks[0].keys.shape[2] > PIECE_TOKENS:
            pieces = [one.part(keys) for one in in_token_order(blocks) for keys in one.tokens.split(PIECE_TOKENS)]
        rows = Range(query_start, query_start + queries.shape[2])
        numbers, copied = score_numbers(self.variant, attention, queries.shape, self._numbers)
        bias, mask = (a if a is None else cupy.broadcast_to(a, (*queries.shape[:3], a.shape[-1])) for a in (bias, mask))
        seen = [on_device(layer, self._bounds) for layer in live_bounds(attention.mask, rows, blocks)]
        # With numbers, the kernel is told how to scale products.
        scale = 1.0 if numbers is not None or not isinstance(attention.score, DotProduct) else attention.score.scale
        launches = list(product(seen, range(0, len(pieces), MAX_PIECES)))
        others = state and state.acc, state and state.m, finish and finish.out, finish and finish.lse
        calls = [
            pack_call(
                queries, query_start, pieces[first : first + MAX_PIECES], state,
                finish if number == len(launches) else None, seen=keys, scale=scale, span_keys=self.variant.span_keys,
                fresh=fresh and number == 1, numbers=numbers, pairs=bias, mask=mask, mask_start=mask_start, share=share,
            )
            for share in shares_of(queries, pieces, (*others, numbers and numbers.heads, bias, mask))
            for number, (keys, first) in enumerate(launches, 1)
        ]  # fmt: skip
        return calls, (seen, copied)

    def finish(self, state: BlockStatistics, to: Finish, *, fresh: bool) -> None:
        """Write ``acc / l`` and the log-sum-exp of ``state``; ``fresh``: it was never written. For any thread.

        This is a launch without keys, in which only the last step of the kernel has work to do.
        """
        spans = self.variant.span_keys
        call = pack_call(None, 0, (), state, to, seen=Diagonals(0, 0), scale=1.0, span_keys=spans, fresh=fresh)
        for launch in self._slices(self.variant, call):
            launch.start()

    def launches(self, call: np.ndarray) -> list[Launch]:
        """Return the launches for ``call``: one, unless its keys are divided or its values are long."""
        variant, entry = self.variant, fields_of(call)
        is_usable = entry.aligned and not (variant.uses_maps and tensor_maps(entry, variant) is None)
        if variant.needs_alignment and not is_usable:
            variant = self._unaligned_variant
            entry.span_keys = variant.span_keys  # its tiles have another length
        keys, part = key_count(call), self._part_keys
        divided = part is not None and keys > part and is_one_run(call)
        # Of several slices that change a state, the second would find that m and l are changed already.
        merged = divided or (0 < variant.value_dim < entry.value_dim and not entry.out)
        self._check(variant, bool(merged))
        if not merged:
            return self._slices(variant, call)
        partial = self._partial[cupy.cuda.get_current_stream().ptr]
        first, second = in_parts(call, part if divided and part else keys, partial.data.ptr, partial.itemsize)
        return [*self._slices(variant, first), Launch.of(merge_variant(variant.element), self._device, second)]

    @functools.cached_property
    def _unaligned_variant(self) -> Variant:
        """The kernel for arrays that ``variant`` cannot read. No plan has tested it, for only a launch knows them."""
        variant = self._variant_for(aligned=False)
        try:
            self._check(variant, False)
        except GpuKernelError as failure:
            variant = self._variant_for(general=True)
            self._check(variant, False)
            warn_of_substitute(failure.cause, "The general GPU kernel")
        return variant

    def _slices(self, variant: Variant, call: np.ndarray) -> list[Launch]:
        """Return a launch for each slice of the values that ``variant`` can compute at once."""
        if not 0 < variant.value_dim < (entry := fields_of(call)).value_dim:
            return [Launch.of(variant, self._device, call)]
        real, element = (8, 8) if variant.element == "float64" else (4, 4 if variant.element == "float32" else 2)
        sizes = {"values": element, "acc": real, "out": (2, 2, 4, 8)[entry.out_kind]}
        if self._scores is None or variant.source != FORWARD or not entry.piece_count:
            return [Launch.of(variant, self._device, each) for each in sliced(call, variant.value_dim, sizes)]
        whole, room = Launch.of(variant, self._device, call), self._scores[cupy.cuda.get_current_stream().ptr]
        launches, keys, tiles = [], variant.block_keys, room.size // (variant.block_rows * variant.block_keys)
        for some in in_waves(call, whole.blocks, resident_blocks(variant), keys, room.data.ptr, tiles):
            for number, each in enumerate(sliced(call, variant.value_dim, sizes)):
                fields_of(each).loads_scores = number > 0
                launches.append(replace(whole, call=each, blocks=len(some)))
        return launches


def resident_blocks(variant: Variant) -> int:
    """Return how many thread blocks of a tiled kernel fill the current device."""
    runtime = cupy.cuda.runtime
    return int(runtime.deviceGetAttribute(_MULTIPROCESSORS, runtime.getDevice())) * RESIDENT_WARPS // variant.warps


def on_device(seen: Diagonals | Bounds, slots: deque[Any]) -> Diagonals | Bounds:
    """Return the argument ``seen`` of ``pack_call``. Bounds must live until they have arrived in their slot."""
    if isinstance(seen, Diagonals):
        return seen
    return replace(seen, address=copy_to_next(slots, seen.array).data.ptr)


def score_numbers(
    variant: Variant, attention: Attention, shape: Sequence[int], slots: deque[Any]
) -> tuple[ScoreNumbers | None, np.ndarray | None]:
    """Return what the kernel reads for scores, and the host array that is copied for it, if any.

    ``shape`` is that of the queries, (batch, heads, rows, D).
    """
    if not variant.hook:
        return None, None
    score, bias = attention.score, attention.bias
    layout, real = layout_of(attention, shape[1], shape[3]), "f8" if variant.element == "float64" else "f4"
    copied = numbers_of(attention, layout, shape[3]).astype(real)
    slot = copy_to_next(slots, copied[None])[0] if copied.size else cupy.empty(0, real)
    of_heads, factors, tables = (slot[a:b] for a, b in pairwise((0, *layout.ends)))
    return ScoreNumbers(
        cupy.broadcast_to(of_heads.reshape(layout.heads, 1, layout.of_head), (*shape[:2], 1, layout.of_head)),
        factors, tables.reshape(layout.tables, layout.table_length), np.array(code_of(score).constants, real),
        bias_first=bias.first if bias else 0, bias_last=bias.last if bias else 0,
    ), copied  # fmt: skip


def copy_to_next(slots: deque[Any], source: np.ndarray) -> Any:
    """Start to copy a contiguous host array into the first of ``slots``, which becomes the last. Return it."""
    slot, runtime, stream = slots[0], cupy.cuda.runtime, cupy.cuda.get_current_stream()
    assert source.nbytes <= slot.nbytes, "the plan has not counted this array"
    slots.rotate(-1)
    runtime.memcpyAsync(slot.data.ptr, source.ctypes.data, source.nbytes, runtime.memcpyHostToDevice, stream.ptr)
    return slot


def download(tile: Any) -> np.ndarray:
    """Return the booleans ``tile`` (rows, keys) on the host. ``get`` would first copy them on the device."""
    host, runtime, stream = np.empty(tile.shape, bool), cupy.cuda.runtime, cupy.cuda.get_current_stream()
    (rows, keys), pitch = tile.shape, tile.strides[0]
    for part in Range(0, rows).split(rows if pitch >= keys else 1):  # a pitch cannot be less than a row
        runtime.memcpy2DAsync(
            host[part.slice].ctypes.data, keys, tile.data.ptr + part.start * pitch, max(pitch, keys), keys, len(part),
            runtime.memcpyDeviceToHost, stream.ptr,
        )  # fmt: skip
    stream.synchronize()
    return host
