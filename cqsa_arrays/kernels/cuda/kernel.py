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
from itertools import product
from typing import Any

import cupy
import numpy as np

from ...scoring.attention import Attention
from ...scoring.block_statistics import BlockStatistics
from ...scoring.ranges import Range
from ...scoring.scores.score import DotProduct
from ...system.arithmetic import ceil_div
from ...system.devices import describe_gpu
from ...system.errors import GpuKernelError
from ..base import KeyBlock, in_token_order
from ..selection import part_of
from . import recording
from .bounds import Bounds, Diagonals, live_bounds
from .call import ELEMENT_KINDS, MAX_PIECES, PIECE_TOKENS, Finish, ScoreNumbers, fields_of, pack_call
from .capabilities import RESIDENT_WARPS
from .cubin import load
from .failures import warn_of_substitute
from .few import merge_variant
from .launch_keys import keys_of_launches
from .mask_filler import FilledTile, MaskFiller, MaskScratch
from .parts import in_parts, in_waves, is_one_run, key_count, sliced
from .score import code_of, is_scored, layout_of, numbers_of
from .score_memory import ScoreMemory
from .tensor_maps import TensorMaps, tensor_maps
from .variant import FORWARD, Variant
from .variants import variant_for

_KIND_BYTES = (2, 2, 4, 8)  # the size of an element of each of the ``ELEMENT_KINDS``
_MULTIPROCESSORS = 16  # cudaDevAttrMultiProcessorCount


@dataclass(slots=True, eq=False)
class Launch:
    """A kernel with its grid and its arguments: an array of one ``CALL``, and ``maps_of`` it if it takes tensor maps.

    ``variant_for`` in ``variants.py`` chooses the ``.cu`` file from which ``function`` is compiled.
    """

    function: cupy.RawKernel
    blocks: int
    threads: int
    shared_bytes: int
    call: np.ndarray
    maps_of: recording.Derived | None = None

    @classmethod
    def of(cls, variant: Variant, device_index: int, call: np.ndarray) -> Launch:
        """Return the launch of ``variant`` on the current device, whose number is ``device_index``."""
        entry = fields_of(call)
        row_blocks = ceil_div(entry.query_tokens, variant.block_rows)
        blocks = row_blocks * entry.heads * entry.batches * max(1, entry.parts)
        function = load(variant, device_index).function
        maps_of = functools.partial(_maps_of, TensorMaps(entry, variant)) if variant.uses_maps else None
        return cls(function, blocks, variant.threads, variant.shared_bytes, call, maps_of)

    def start(self) -> None:
        """Put the launch on the current stream."""
        recording.launch(self.function, self.blocks, self.threads, [self.call], self.shared_bytes, self.maps_of)


def _maps_of(maker: TensorMaps, call: np.ndarray) -> np.ndarray:
    maps = maker.of(fields_of(call))
    assert maps is not None, "``CudaKernel.launches`` chooses another variant for such strides"
    return maps


class CudaKernel:
    """Attention of CuPy arrays of one type; states are float32, or float64 for float64 elements.

    The plan provides these device arrays:

    - ``bounds``: int64 arrays of ``slot_shape``; ``BOUND_SLOTS`` for each of the ``bounded_layers``.
    - ``numbers``: as many slots for the numbers of the score, and its tables, in the dtype of the states.
    - ``mask_scratch``: memory for the tiles of the mask, if the mask of ``attention`` is computed.
    - ``partial``: for each stream, an array for the states of all parts, if keys are divided.
    - ``scores``: for each stream, an array for ``parts.kept_scores``.

    These arguments select and check the kernel:

    - ``pairs``: the dtype of the ``bias`` that calls pass, if they pass one.
    - ``rows``: the number of rows for each key head, if they are few.
    - ``part_keys``: the number of keys for each thread block, if keys are divided.
    - ``variant`` replaces the usual choice, and ``general`` is as for ``variant_for``.
    - ``check`` is called before a variant is launched, and told whether the merging kernel follows. It may raise
      GpuKernelError.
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
        numbers: ScoreMemory | None = None,
        mask_scratch: MaskScratch | None = None,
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
        load(self.variant, device.id)  # compile now, so that a failure comes before anything is computed
        self._device = device.id
        self._check = check
        # ``copy_to_next`` takes these slots in turn.
        self._bounds = deque(bounds)
        self._numbers = numbers or ScoreMemory(deque())
        self._mask_scratch = mask_scratch
        self._part_keys = part_keys
        # Each stream takes its own array on first use, because launches on different streams may run at the same time.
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
        first_key: int = 0,
        fresh: bool = False,
        finish: Finish | None = None,
        loaded: Callable[[], None] = lambda: None,
        max_keys: int | None = None,
        bounds: Bounds | None = None,
    ) -> object:
        """Queue the merge of ``blocks`` into ``state``. Return the host arrays that must live until that is done.

        With ``fresh``, the state is not initialised yet. With ``finish``, the blocks hold all keys of the rows, and the
        finished rows are written there. A state is then needed only if there are several launches; each layer of the
        mask, or each of its tiles, takes at least one. ``loaded`` is called before the first launch, and makes the
        stream wait for the blocks. ``masks`` are the boolean arrays to which the mask of ``attention`` refers.
        They and ``bias`` begin at ``first_key``.
        A launch takes at most ``max_keys`` keys, and further launches take the rest. ``bounds`` are on the device
        already, and replace those of a mask with one layer.
        """
        if self._mask_scratch is None:  # the kernel itself reads intervals, and a mask that is a single array
            calls, copied = self.calls(
                queries, query_start, blocks, state, attention=attention, bias=bias, fresh=fresh, finish=finish,
                mask=masks[0] if masks else None, first_key=first_key, max_keys=max_keys, bounds=bounds,
            )  # fmt: skip
            loaded()
            self._start(calls)
            return copied

        loaded()
        batch, heads, row_count, _ = queries.shape
        rows = Range(query_start, query_start + row_count)
        filler = MaskFiller(self._mask_scratch, attention.mask, batch, heads, masks, origin=(query_start, first_key))
        held = []
        for tiles in filler.strips(rows, [block.tokens for block in blocks]):
            assert state is not None or len(tiles) == 1, "each tile is a launch"
            strip = tiles[0].rows
            index = strip.within(rows)
            for tile in tiles:
                calls, copied = self.calls(
                    queries[:, :, index],
                    strip.start,
                    [block.part(block.tokens & tile.keys) for block in blocks if block.tokens & tile.keys],
                    None if state is None else _rows_of_state(state, index),
                    attention=attention,
                    bias=None if bias is None else part_of(bias, index),
                    first_key=first_key,
                    tile=filler.fill(tile),
                    fresh=fresh and tile is tiles[0],
                    finish=_rows_of_finish(finish, index) if finish and tile is tiles[-1] else None,
                    max_keys=max_keys,
                )
                self._start(calls)
                held.append(copied)
        return held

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
        first_key: int = 0,
        tile: FilledTile | None = None,
        fresh: bool = False,
        finish: Finish | None = None,
        max_keys: int | None = None,
        bounds: Bounds | None = None,
    ) -> tuple[list[np.ndarray], object]:
        """Return the arguments of the launches for ``accumulate``, and the host arrays that are being copied for them.

        There is a call for each layer of the mask and each share of ``keys_of_launches``. Only the first call is
        ``fresh``, and only the last one finishes the rows. A ``tile`` replaces the layers and the array ``mask``.
        The calls share one slot for the numbers of the score, and one for the bounds of each layer.
        """
        pieces = blocks
        # Pieces are the blocks in token order, cut so that kernels can count their tokens in 32 bits.
        if len(blocks) > 1 or blocks[0].keys.shape[2] > PIECE_TOKENS:
            pieces = [block.part(keys) for block in in_token_order(blocks) for keys in block.tokens.split(PIECE_TOKENS)]
        rows = Range(query_start, query_start + queries.shape[2])
        numbers, copied = score_numbers(self.variant, attention, queries.shape, self._numbers)
        bias, mask = (a if a is None else cupy.broadcast_to(a, (*queries.shape[:3], a.shape[-1])) for a in (bias, mask))
        seen: list[Diagonals | Bounds]  # for each layer of the mask: which keys each row sees
        if bounds is not None:
            seen = [bounds]
        elif tile is None:
            seen = [on_device(layer, self._bounds) for layer in live_bounds(attention.mask, rows, blocks)]
        else:
            seen = [tile.seen]
            mask = tile.shown
        scale = 1.0  # with numbers, the kernel's hook scales the products
        if numbers is None and isinstance(attention.score, DotProduct):
            scale = attention.score.scale
        shares = keys_of_launches(pieces, attention.mask, rows, max_pieces=MAX_PIECES, max_keys=max_keys)
        assert state is not None or len(shares) == 1, "several launches need a state"
        launches = list(product(seen, shares))
        calls = [
            pack_call(
                queries,
                query_start,
                share,
                state,
                finish if number == len(launches) else None,
                seen=layer,
                scale=scale,
                span_keys=self.variant.span_keys,
                fresh=fresh and number == 1,
                numbers=numbers,
                pairs=bias,
                pair_start=first_key,
                mask=mask,
                mask_start=tile.first_key if tile else first_key,
                mask_rows=tile.mask_rows if tile else 0,
            )
            for number, (layer, share) in enumerate(launches, 1)
        ]
        return calls, (seen, copied, tile.copied if tile else None)

    def finish(self, state: BlockStatistics, to: Finish, *, fresh: bool) -> None:
        """Write ``acc / l`` and the log-sum-exp of ``state``. With ``fresh``, the state was never written.

        This is a launch without keys, in which only the last step of the kernel has work to do. Any thread may call it.
        """
        span_keys = self.variant.span_keys
        call = pack_call(None, 0, (), state, to, seen=Diagonals(0, 0), scale=1.0, span_keys=span_keys, fresh=fresh)
        for launch in self._slices(self.variant, call):
            launch.start()

    def launches(self, call: np.ndarray) -> list[Launch]:
        """Return the launches for ``call``: one, unless its keys are divided or its values are long."""
        variant = self.variant
        entry = fields_of(call)
        is_usable = entry.aligned and not (variant.uses_maps and tensor_maps(entry, variant) is None)
        if variant.needs_alignment and not is_usable:
            variant = self._unaligned_variant
            entry.span_keys = variant.span_keys  # the tiles of this variant have another length
        keys = key_count(call)
        part_keys = self._part_keys
        is_divided = part_keys is not None and keys > part_keys and is_one_run(call)
        # Slices of long values must not update a state in place: the second would find m and l already changed.
        is_merged = is_divided or (0 < variant.value_dim < entry.value_dim and not entry.out)
        self._check(variant, bool(is_merged))
        if not is_merged:
            return self._slices(variant, call)
        partial = self._partial[cupy.cuda.get_current_stream().ptr]
        keys_per_block = part_keys if is_divided and part_keys else keys
        computing, merging = in_parts(call, keys_per_block, partial.data.ptr, partial.itemsize)
        return [*self._slices(variant, computing), Launch.of(merge_variant(variant.element), self._device, merging)]

    @functools.cached_property
    def _unaligned_variant(self) -> Variant:
        """The kernel for arrays that ``variant`` cannot read. It is tested here: plans do not know the arrays."""
        variant = self._variant_for(aligned=False)
        try:
            self._check(variant, False)
        except GpuKernelError as failure:
            variant = self._variant_for(general=True)
            self._check(variant, False)
            warn_of_substitute(failure, "The general GPU kernel")
        return variant

    def _slices(self, variant: Variant, call: np.ndarray) -> list[Launch]:
        """Return a launch for each slice of the values that ``variant`` can compute at once.

        A slice is a range of ``variant.value_dim`` columns, which is 0 for a kernel without values.
        """
        entry = fields_of(call)
        if not 0 < variant.value_dim < entry.value_dim:
            return [Launch.of(variant, self._device, call)]
        itemsizes = {
            "values": _KIND_BYTES[ELEMENT_KINDS[variant.element]],
            "acc": 8 if variant.element == "float64" else 4,
            "out": _KIND_BYTES[entry.out_kind],
        }
        # Only forward.cu can store scores, if the plan has memory for them. Otherwise each slice computes them again.
        if self._scores is None or variant.source != FORWARD or not entry.piece_count:
            return [
                Launch.of(variant, self._device, slice_call)
                for slice_call in sliced(call, variant.value_dim, itemsizes)
            ]
        # The first slice stores its scores and the others load them, for as many thread blocks at a time as fit.
        unsliced = Launch.of(variant, self._device, call)
        scores = self._scores[cupy.cuda.get_current_stream().ptr]
        score_tiles = scores.size // (variant.block_rows * variant.block_keys)
        wave = resident_blocks(variant)
        launches = []
        for blocks in in_waves(call, unsliced.blocks, wave, variant.block_keys, scores.data.ptr, score_tiles):
            for number, slice_call in enumerate(sliced(call, variant.value_dim, itemsizes)):
                fields_of(slice_call).loads_scores = number > 0
                launches.append(replace(unsliced, call=slice_call, blocks=len(blocks)))
        return launches


def _rows_of_state(state: BlockStatistics, rows: slice) -> BlockStatistics:
    return BlockStatistics(state.acc[:, :, rows], state.m[:, :, rows], state.l[:, :, rows])


def _rows_of_finish(finish: Finish, rows: slice) -> Finish:
    lse = None if finish.lse is None else finish.lse[:, :, rows]
    return Finish(finish.out[:, :, rows], lse, finish.empty_value)


def resident_blocks(variant: Variant) -> int:
    """Return how many thread blocks of a tiled kernel fill the current device."""
    runtime = cupy.cuda.runtime
    return int(runtime.deviceGetAttribute(_MULTIPROCESSORS, runtime.getDevice())) * RESIDENT_WARPS // variant.warps


def on_device(seen: Diagonals | Bounds, slots: deque[Any]) -> Diagonals | Bounds:
    """Return the argument ``seen`` of ``pack_call``. Keep ``Bounds`` alive until their copy to the slot is done."""
    if isinstance(seen, Diagonals):
        return seen
    return replace(seen, address=copy_to_next(slots, seen.array).data.ptr)


def score_numbers(
    variant: Variant, attention: Attention, shape: Sequence[int], memory: ScoreMemory
) -> tuple[ScoreNumbers | None, np.ndarray | None]:
    """Return what the kernel reads for scores, and the host array that is copied for it, if any.

    ``shape`` is that of the queries, (batch, heads, rows, D).
    """
    if not is_scored(variant.hook):
        return None, None
    code = code_of(attention.score)
    bias = attention.bias
    # One array carries the numbers of each head, and then the factors of the coordinates.
    layout = layout_of(attention, shape[1], shape[3])
    real = "f8" if variant.element == "float64" else "f4"
    copied = numbers_of(attention, layout, shape[3]).astype(real)
    slot = copy_to_next(memory.slots, copied) if copied.size else cupy.empty(0, real)
    of_heads = slot[: layout.heads * layout.of_head]
    tables = slot[:0].reshape(0, 0) if memory.tables is None else memory.tables.on_current_stream()
    assert tables.size == layout.table_entries, "the plan has not counted these tables"
    numbers = ScoreNumbers(
        heads=cupy.broadcast_to(of_heads.reshape(layout.heads, 1, layout.of_head), (*shape[:2], 1, layout.of_head)),
        factors=slot[of_heads.size : layout.slot_size],
        tables=tables,
        constants=np.array(code.constants, real),
        bias_first=bias.first if bias else 0,
        bias_last=bias.last if bias else 0,
        by_position=layout.of_head > 0 or code.reads_tokens,
    )
    return numbers, copied


def copy_to_next(slots: deque[Any], source: np.ndarray) -> Any:
    """Start copying a contiguous host array into the first of ``slots``. Move that slot to the end, and return it."""
    slot = slots[0]
    assert source.nbytes <= slot.nbytes, "the plan has not counted this array"
    slots.rotate(-1)
    recording.upload(slot.data.ptr, source)
    return slot
