"""Launches the kernels of ``kernels/cuda/tiled``, and tests them before their first use."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import product
from typing import Any

import cupy
import numpy as np

from ...kernels.base import KeyBlock
from ...kernels.cuda.bounds import live_bounds
from ...kernels.cuda.call import PIECE_TOKENS, is_aligned, pack_call
from ...kernels.cuda.cubin import load
from ...kernels.cuda.kernel import copy_to_next, download, on_device, resident_blocks, score_numbers
from ...kernels.cuda.parts import in_waves, resident_pairs
from ...kernels.cuda.probe import HEADS, make_probe
from ...kernels.cuda.score import layout_of
from ...kernels.cuda.tiled.call import TILED_PIECES, max_parts, pack_arrays
from ...kernels.cuda.tiled.variants import TiledVariant
from ...kernels.selection import DEVICE_TILE_ROWS, computed_tiles, part_of
from ...planner import Problem
from ...planner.groups import COLUMNS
from ...planner.kernel import Block, Part, Slots
from ...scoring.attention import Attention
from ...scoring.masking.condition import Condition, is_computed
from ...scoring.ranges import Range
from ...scoring.state_layout import State
from . import self_test
from .kernel import QueuedKernel


class Launcher:
    """Puts launches of ``variant`` on one stream, whose order lets them share one slot of each buffer.

    ``room`` has bytes for the states of parts of the columns or for what slices keep, or is None.
    """

    def __init__(
        self, variant: TiledVariant, bounds: Iterable[Any], numbers: Iterable[Any], tiles: Iterable[Any], room: Any
    ) -> None:
        self._variant, self._function = variant, load(variant, cupy.cuda.runtime.getDevice()).function
        self._bounds, self._numbers, self._tiles = deque(bounds), deque(numbers), deque(tiles)
        self.span_keys, self._room = variant.span_keys, room

    def accumulate(self, rows: Block, columns: Sequence[Block], state: Sequence[Any], attention: Attention) -> object:
        """Merge ``columns`` into the fields of ``state``. Return the host arrays that are being copied for that."""
        pieces = [block.part(tokens) for block in columns for tokens in block.tokens.split(PIECE_TOKENS)]
        if self._variant.divides_columns:  # parts count from the first piece
            pieces.sort(key=lambda piece: piece.tokens.start)
        if isinstance(mask := attention.mask, Condition) and is_computed(mask):
            for some in rows.tokens.split(DEVICE_TILE_ROWS):
                fields = [field[:, :, some.within(rows.tokens)] for field in state]
                self._by_tiles(rows.part(some), pieces, fields, attention, mask)
            return None
        at_once = 1 if pieces[0].masks or "bias" in pieces[0].arrays else TILED_PIECES  # a launch has one of each
        return [self._launch(rows, pieces[at.slice], state, attention) for at in Range(0, len(pieces)).split(at_once)]

    def _by_tiles(
        self, rows: Block, pieces: Sequence[Block], state: Sequence[Any], attention: Attention, mask: Condition
    ) -> None:
        """Launch each tile of a computed mask. The host computes the next one meanwhile."""
        stream, held = cupy.cuda.get_current_stream(), list[object]()
        for piece in pieces:
            arrays = [self._oriented(array, rows)[0, 0] for array in (*rows.masks, *piece.masks)]
            first, to_host = (piece.tokens.start, lambda tile: download(tile.T).T) if piece.masks else (0, download)
            for block, shown in computed_tiles(
                mask, rows.tokens, [self._vectors(piece)], arrays, to_host, first_key=first
            ):
                slot = copy_to_next(self._tiles, shown.reshape(1, -1))[0, : shown.size].reshape(shown.shape)
                stream.synchronize()  # the next tile overwrites this one on the host
                held[:] = [self._launch(rows, [piece.part(block.tokens)], state, attention, slot)]
        stream.synchronize()  # the other stream may fill the slot next

    def _launch(
        self, rows: Block, columns: Sequence[Block], state: Sequence[Any], attention: Attention, tile: Any = None
    ) -> object:
        """Launch each layer of the mask, whose array ``tile`` replaces."""
        shape = max((self._vectors(block).keys.shape for block in (rows, columns[0])), key=lambda shape: shape[1])
        numbers, copied = score_numbers(self._variant, attention, shape, self._numbers)
        layers = live_bounds(attention.mask, rows.tokens, list(map(self._vectors, columns)))
        for layer in layers:
            seen = on_device(layer, self._bounds)
            scoring = {"seen": seen, "scale": getattr(attention.score, "scale", 1.0), "numbers": numbers}
            self._start(rows, columns, state, tile, scoring)
        return layers, copied

    def _start(
        self, rows: Block, columns: Sequence[Block], state: Sequence[Any], tile: Any, scoring: dict[str, Any]
    ) -> None:
        variant, own, blocks = self._variant, self._vectors(rows), list(map(self._vectors, columns))
        (batches, heads, count, dim), column_heads = own.keys.shape, blocks[0].keys.shape[1]
        pairs = batches, max(heads, column_heads), count
        queries = [block.arrays for block in (columns if variant.transposed else [rows])]
        bias, mask = (self._oriented(queries[0].get(name), rows) for name in ("bias", "mask1"))
        bias, mask = (
            None if array is None else cupy.broadcast_to(array, (*pairs, array.shape[-1]))
            for array in (bias, mask if tile is None else tile)
        )
        call = pack_call(
            own.keys, own.start, blocks, None, None, **scoring, span_keys=self.span_keys, fresh=False, regroup=False,
            pairs=bias, mask=mask, mask_start=blocks[0].start if variant.transposed or tile is not None else 0,
        )  # fmt: skip
        call["aligned"] &= is_aligned(own.values)
        if variant.transposed:
            _set_steps(call, bias, mask, blocks[0].tokens)
        arrays = pack_arrays(state, own.values, rows.arrays.get("acc"), queries, column_heads)
        grid, slices = batches * heads * -(-count // variant.block_rows), variant.slices(dim, own.values.shape[3])
        if self._room is not None and slices > 1:
            self._share_weights(call, arrays, grid, slices)
        elif (parts := self._divide(call, grid, blocks, state)) > 1:
            self._queue(grid * parts, call, arrays)
            call["merged"] = parts
            self._queue(batches * heads * -(-count // variant.warps), call, arrays)
        else:
            self._queue(grid * slices, call, arrays)

    def _share_weights(self, call: np.ndarray, arrays: np.ndarray, grid: int, slices: int) -> None:
        """Launch the first slice of ``grid`` thread blocks, wave by wave, and the others with the weights it keeps."""
        variant, heads = self._variant, int(arrays["heads_per_row"][0])
        room = self._room.data.ptr, self._room.nbytes // variant.kept_tile_bytes
        for some in in_waves(call, grid, resident_blocks(variant), variant.block_keys, *room, heads):
            # The blocks of consecutive slices follow each other only if a wave has all of them.
            for share in Range(0, 1), *Range(1, slices).split(slices if len(some) == grid else 1):
                call["first_block"], call["loads_scores"] = share.start * grid + some.start, share.start > 0
                self._queue(len(share) * len(some), call, arrays)

    def _queue(self, grid: int, *arguments: np.ndarray) -> None:
        opaque = tuple(one.view((np.void, one.itemsize)) for one in arguments)
        self._function((grid,), (self._variant.threads,), opaque, shared_mem=self._variant.shared_bytes)

    def _divide(self, call: np.ndarray, grid: int, blocks: Sequence[KeyBlock], state: Sequence[Any]) -> int:
        """Divide the columns of ``call`` until its ``grid`` fills the GPU, and return the number of parts."""
        tile, columns = self._variant.block_keys, Range(blocks[0].start, blocks[-1].tokens.stop)
        # Tiles begin with their block. A part that ended within a tile would leave all of it to both neighbours.
        if (
            self._room is None
            or not self._variant.divides_columns
            or any((block.start - columns.start) % tile for block in blocks)
        ):
            return 1
        parts = min(resident_blocks(self._variant) // grid, self._room.nbytes // sum(field.nbytes for field in state))
        if (parts := min(parts, max_parts(len(columns), state[0].shape[3]))) < 2:
            return 1
        call["part_keys"] = keys = -(-len(columns) // parts // tile) * tile
        call["parts"], call["partial"] = -(-len(columns) // keys), self._room.data.ptr
        return -(-len(columns) // keys)

    def _oriented(self, array: Any, rows: Block) -> Any:
        """Return a bias or mask array as a view (batch, heads, rows, columns); None stays None."""
        if array is None or not self._variant.transposed:
            return array
        return part_of(array.swapaxes(2, 3), rows.tokens.slice)

    @staticmethod
    def _vectors(block: Block) -> KeyBlock:
        first, second = ("q", "grad_output") if "q" in block.arrays else ("k", "v")
        return KeyBlock(block.tokens.start, block[first], block.arrays.get(second, block[first][..., :0]))


def _set_steps(call: np.ndarray, bias: Any, mask: Any, columns: Range) -> None:
    """Tell a transposed kernel the strides of the columns of ``bias`` and ``mask``, which have only ``columns``."""
    if mask is not None:
        call["mask_step"] = mask.strides[3] if mask.shape[3] > 1 else 1
    if bias is not None:  # its columns count from token 0
        stride = bias.strides[3] if bias.shape[3] > 1 else 0
        call["pairs"] = (bias.data.ptr - columns.start * stride) % 2**64
        call["pair_step"], call["pair_keys"] = stride // bias.itemsize, columns.stop


class TiledKernel(QueuedKernel):
    """The kernel of a ``variant``. ``attention`` is that of rows over columns, by query head.

    With ``saves_bounds``, its slots have room for the bounds of only one mask.
    """

    def __init__(
        self, problem: Problem, variant: TiledVariant, attention: Attention, slots_of: Slots, *, saves_bounds: bool
    ) -> None:
        super().__init__(problem)
        require_sound(problem, variant, attention)
        self._variant, self._attention = variant, attention
        self._saves_bounds = saves_bounds
        self._slots = [list(slots_of(name)) for name in ("bounds", "numbers", "mask tiles", "room")]
        self._launchers: dict[int, Launcher] = {}  # by stream

    def launch(self, part: Part, state: State) -> object:
        if (stream := cupy.cuda.get_current_stream().ptr) not in self._launchers:
            (bounds, numbers, tiles, rooms), own = self._slots, slice(len(self._launchers), len(self._launchers) + 1)
            self._launchers[stream] = Launcher(
                self._variant, bounds[own], numbers[own], tiles, next(iter(rooms[own]), None)
            )
        fields, launcher = [state[field.name] for field in self.problem.state.fields], self._launchers[stream]
        if not self._variant.transposed:
            return launcher.accumulate(part.rows, part.columns, fields, part.attention)
        return [
            launcher.accumulate(
                part.rows.of_heads(batch, row_heads), [block.of_heads(batch, heads) for block in part.columns],
                [field[batch, row_heads] for field in fields], attention,
            )
            for batch, row_heads, heads, attention in self._launch_shares(part)
        ]  # fmt: skip

    def _launch_shares(self, part: Part) -> Iterator[tuple[slice, slice, slice, Attention]]:
        """Yield the batch entries, key heads and query heads that are launched together, and their attention."""
        group, mask, per_row = part.group, self._attention.mask, self.problem.heads_per_row
        heads = group.heads_of(COLUMNS)
        batch_step, head_step = len(group.batch), len(heads)
        if not mask.shares_launches:
            shapes = [array.shape for array in self.problem.masks if is_computed(mask)]
            if mask.by_batch or any(shape[0] > 1 for shape in shapes):
                batch_step = 1
            if mask.by_head or any(shape[1] > 1 for shape in shapes):
                head_step = 1
        # A single key head adds up its query heads in their order, each with all its layers and blocks, so that
        # ``saves_bounds`` changes no bit.
        is_single = len(group.batch) == len(group.query_heads) == 1
        if mask.by_head and is_single and (self._saves_bounds or len(mask.layers) > 1 or len(part.columns) > 1):
            head_step = 1
        for batch, some in product(group.batch.split(batch_step), heads.split(head_step)):
            at = some.within(heads)
            row_heads = slice(at.start // per_row, -(-at.stop // per_row))
            yield batch.within(group.batch), row_heads, at, self._attention.among(batch, some)


def require_sound(problem: Problem, variant: TiledVariant, attention: Attention) -> None:
    """Raise DeviceError unless ``variant``, which is compiled for ``attention``, passes on the current device."""
    self_test.require_passed(problem, (variant,), lambda: _trial(problem, variant, attention))


def _trial(problem: Problem, variant: TiledVariant, attention: Attention) -> tuple[str, bool]:
    dims, divided = (problem.head_dim, problem.value_dim), variant.divides_columns
    probe, _ = make_probe(variant, *dims, attention, problem.bias_dtype, divided=divided)
    case, numbers = variant.probe(probe), layout_of(probe.attention, HEADS, problem.head_dim).ends[-1]
    pairs = resident_pairs(HEADS, probe.q.shape[2], probe.k.shape[2])
    size_bytes = variant.kept_bytes(variant.element, dims, pairs, transposed=variant.transposed)
    size_bytes += 2 * divided * sum(field.nbytes for field in case.state)
    room = np.zeros(size_bytes, np.uint8) if size_bytes else None
    slots = np.zeros((1, 2, probe.q.shape[2]), np.int64), np.zeros((1, 1, numbers), probe.real), room
    copies = iter(self_test.upload(*slots, *case.queries.values(), *case.keys.values(), *case.state))
    launcher = Launcher(variant, next(copies), next(copies), (), next(copies))
    launcher.span_keys = 2 * variant.block_keys
    sides = [
        Block(Range(0, side[first].shape[2]), {name: next(copies) for name in side})
        for first, side in (("q", case.queries), ("k", case.keys))
    ]
    (rows, columns), state = sides[:: -1 if variant.transposed else 1], list(copies)
    for tokens, mask in probe.launches:
        _copied = launcher.accumulate(rows, [columns.part(tokens)], state, replace(probe.attention, mask=mask))
        cupy.cuda.get_current_stream().synchronize()
    computed = [field.get() for field in state]
    expected = case.expected(computed)
    return expected.mismatch(*computed), expected.is_conclusive
