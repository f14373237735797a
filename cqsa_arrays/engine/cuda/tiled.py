"""Launches the kernels of ``kernels/cuda/tiled``, and tests them before their first use."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import chain, product
from typing import Any

import cupy
import numpy as np

from ...kernels.base import KeyBlock
from ...kernels.cuda import recording
from ...kernels.cuda.bounds import live_bounds
from ...kernels.cuda.call import PIECE_TOKENS, is_aligned, pack_call
from ...kernels.cuda.cubin import load
from ...kernels.cuda.kernel import on_device, resident_blocks, score_numbers
from ...kernels.cuda.launch_keys import keys_of_launches
from ...kernels.cuda.mask_filler import FilledTile, MaskFiller, MaskScratch
from ...kernels.cuda.mask_tiling import MaskTiling
from ...kernels.cuda.parts import in_waves, resident_pairs
from ...kernels.cuda.probe import HEADS, make_probe
from ...kernels.cuda.score import layout_of
from ...kernels.cuda.score_memory import ScoreMemory
from ...kernels.cuda.tiled.call import TILED_PIECES, TILED_STREAMS, max_parts, pack_arrays
from ...kernels.cuda.tiled.variants import TiledVariant
from ...kernels.selection import part_of
from ...planner import Problem
from ...planner.groups import COLUMNS
from ...planner.kernel import InputBlock, Part, Slots
from ...scoring.attention import Attention
from ...scoring.masking.condition import is_computed
from ...scoring.ranges import Range
from ...scoring.state_layout import State
from ...system.arithmetic import ceil_div, round_up
from . import self_test
from .kernel import QueuedKernel


class TiledLauncher:
    """Puts launches of ``variant`` on one stream, whose order lets them share one slot of each buffer.

    ``room`` is device memory or None. It holds the partial states if the columns are divided into parts, or the
    weights that the first slice of long values keeps for the others. With ``mask_scratch``, masks are filled into
    tiles. A launch takes at most ``max_keys`` columns, and further launches take the rest.
    """

    def __init__(
        self, variant: TiledVariant, bounds: Iterable[Any], numbers: ScoreMemory, room: Any,
        mask_scratch: MaskScratch | None = None, max_keys: int | None = None,
    ) -> None:  # fmt: skip
        self._variant = variant
        self._function = load(variant, cupy.cuda.runtime.getDevice()).function
        self._bounds = deque(bounds)
        self._numbers = numbers
        self._mask_scratch = mask_scratch
        self._room = room
        self._max_keys = max_keys
        self.span_keys = variant.span_keys

    def accumulate(
        self, rows: InputBlock, columns: Sequence[InputBlock], state: Sequence[Any], attention: Attention
    ) -> object:
        """Merge ``columns`` into the fields of ``state``. Return the host arrays that are being copied for that."""
        pieces = [block.part(tokens) for block in columns for tokens in block.tokens.split(PIECE_TOKENS)]
        if self._variant.divides_columns:  # parts count from the first piece
            pieces.sort(key=lambda piece: piece.tokens.start)
        # A launch takes only one mask array and one bias array.
        has_pair_arrays = pieces[0].masks or "bias" in pieces[0].arrays
        pieces_per_launch = 1 if has_pair_arrays else TILED_PIECES
        launch = self._launch if self._mask_scratch is None else self._launch_tiles
        return [
            launch(rows, pieces[indices.slice], state, attention)
            for indices in Range(0, len(pieces)).split(pieces_per_launch)
        ]

    def _launch_tiles(
        self, rows: InputBlock, columns: Sequence[InputBlock], state: Sequence[Any], attention: Attention
    ) -> object:
        """Fill each tile of the mask, and launch it."""
        assert self._mask_scratch is not None
        first = columns[0]
        queries = first if self._variant.transposed else rows
        arrays = [self._oriented(array, queries, rows) for array in queries.masks]
        # Mask arrays that come with the columns are transposed, and begin at the first token of their block.
        origin = rows.tokens.start, first.tokens.start if first.masks else rows.first_key
        batch, heads = max(self._vectors(block).keys.shape[:2] for block in (rows, first))
        filler = MaskFiller(self._mask_scratch, attention.mask, batch, heads, arrays, origin)
        held = []
        for tile in chain.from_iterable(filler.strips(rows.tokens, [block.tokens for block in columns])):
            blocks = [block.part(block.tokens & tile.keys) for block in columns if block.tokens & tile.keys]
            fields = [field[:, :, tile.rows.within(rows.tokens)] for field in state]
            held.append(self._launch(rows.part(tile.rows), blocks, fields, attention, filler.fill(tile)))
        return held

    def _launch(
        self, rows: InputBlock, columns: Sequence[InputBlock], state: Sequence[Any], attention: Attention,
        tile: FilledTile | None = None,
    ) -> object:  # fmt: skip
        """Launch each layer of the mask. A ``tile``, if given, replaces the layers and the mask's array."""
        shares = keys_of_launches(
            columns, attention.mask, rows.tokens, max_pieces=TILED_PIECES, max_keys=self._max_keys
        )
        shapes = [self._vectors(block).keys.shape for block in (rows, columns[0])]
        shape_with_most_heads = max(shapes, key=lambda shape: shape[1])
        numbers, copied = score_numbers(self._variant, attention, shape_with_most_heads, self._numbers)
        scoring = {"scale": getattr(attention.score, "scale", 1.0), "numbers": numbers}
        if tile is not None:
            for share in shares:
                self._start(rows, share, state, tile, scoring | {"seen": tile.seen, "mask_rows": tile.mask_rows})
            return tile.copied, copied
        layers = live_bounds(attention.mask, rows.tokens, [self._vectors(block) for block in columns])
        for layer in layers:
            seen = on_device(layer, self._bounds)
            for share in shares:
                self._start(rows, share, state, None, scoring | {"seen": seen})
        return layers, copied

    def _start(
        self, rows: InputBlock, columns: Sequence[InputBlock], state: Sequence[Any], tile: FilledTile | None,
        scoring: dict[str, Any],
    ) -> None:  # fmt: skip
        """Pack the arguments of the kernel for one layer of the mask, and queue its launches.

        ``tile`` is a computed mask, or None. ``scoring`` has the arguments of ``pack_call`` for the layer and score.
        """
        variant = self._variant
        row_vectors = self._vectors(rows)
        blocks = [self._vectors(block) for block in columns]
        batches, heads, row_count, dim = row_vectors.keys.shape
        column_heads = blocks[0].keys.shape[1]

        # The bias and the mask come with the queries, which are the columns of a transposed kernel.
        query_blocks = columns if variant.transposed else [rows]
        first_queries = query_blocks[0]
        first_key = 0 if variant.transposed else rows.first_key
        bias = self._oriented(first_queries.arrays.get("bias"), first_queries, rows)
        leading_shape = batches, max(heads, column_heads), row_count
        bias = _broadcast(bias, leading_shape)
        if tile is None:
            mask = _broadcast(self._oriented(first_queries.arrays.get("mask1"), first_queries, rows), leading_shape)
            mask_start = blocks[0].start if variant.transposed else first_key
        else:
            mask = tile.shown
            mask_start = tile.first_key

        call = pack_call(
            row_vectors.keys,
            row_vectors.start,
            blocks,
            state=None,
            finish=None,
            **scoring,
            span_keys=self.span_keys,
            fresh=False,
            may_fold=False,
            pairs=bias,
            pair_start=first_key,
            mask=mask,
            mask_start=mask_start,
        )
        call["aligned"] &= is_aligned(row_vectors.values)
        if variant.transposed:  # the bias and the mask are transposed views, whose columns are not contiguous
            _set_steps(call, bias, mask, blocks[0].tokens)
        queries = [block.arrays for block in query_blocks]
        arrays = pack_arrays(state, row_vectors.values, rows.arrays.get("acc"), queries, column_heads)

        grid = batches * heads * ceil_div(row_count, variant.block_rows)  # a thread block for each block of rows
        slices = variant.slices(dim, row_vectors.values.shape[3])  # long vectors are computed slice by slice
        if self._room is not None and slices > 1:
            self._share_weights(call, arrays, grid, slices)
            return
        parts = self._divide(call, grid, blocks, state)
        if parts > 1:  # thread blocks share the columns; a second launch merges their states, with a warp for each row
            self._queue(grid * parts, call, arrays)
            call["merged"] = parts
            self._queue(batches * heads * ceil_div(row_count, variant.warps), call, arrays)
        else:
            self._queue(grid * slices, call, arrays)

    def _share_weights(self, call: np.ndarray, arrays: np.ndarray, grid: int, slices: int) -> None:
        """Launch the ``grid`` thread blocks of each slice, wave by wave.

        The first slice keeps its weights in ``room``, and the other slices load them from there.
        """
        variant = self._variant
        heads = int(arrays["heads_per_row"][0])
        room_tiles = self._room.nbytes // variant.kept_tile_bytes
        waves = in_waves(
            call, grid, resident_blocks(variant), variant.block_keys, self._room.data.ptr, room_tiles, heads
        )
        for wave in waves:
            # The blocks of consecutive slices follow each other only if a wave has all of them.
            slices_per_launch = slices if len(wave) == grid else 1
            for launched in (Range(0, 1), *Range(1, slices).split(slices_per_launch)):
                call["first_block"] = launched.start * grid + wave.start
                call["loads_scores"] = launched.start > 0
                self._queue(len(launched) * len(wave), call, arrays)

    def _queue(self, grid: int, *arguments: np.ndarray) -> None:
        recording.launch(self._function, grid, self._variant.threads, arguments, self._variant.shared_bytes)

    def _divide(self, call: np.ndarray, grid: int, blocks: Sequence[KeyBlock], state: Sequence[Any]) -> int:
        """Divide the columns of ``call`` until its ``grid`` fills the GPU, and return the number of parts.

        A part here is a range of columns with its own thread blocks, which leave their partial states in ``room``.
        """
        if self._room is None or not self._variant.divides_columns:
            return 1
        tile = self._variant.block_keys
        columns = Range(blocks[0].start, blocks[-1].tokens.stop)
        # Tiles begin with their block. A part that ended within a tile would leave all of it to both neighbours.
        if any((block.start - columns.start) % tile for block in blocks):
            return 1
        state_bytes = sum(field.nbytes for field in state)
        wanted_parts = min(
            resident_blocks(self._variant) // grid,  # fill the GPU once
            self._room.nbytes // state_bytes,  # each part has a state of its own
            max_parts(len(columns), state[0].shape[3]),  # a part needs many columns for each entry of a row's state
        )
        if wanted_parts < 2:
            return 1
        part_keys = round_up(ceil_div(len(columns), wanted_parts), tile)
        parts = ceil_div(len(columns), part_keys)
        call["part_keys"] = part_keys
        call["parts"] = parts
        call["partial"] = self._room.data.ptr
        return parts

    def _oriented(self, array: Any, queries: InputBlock, rows: InputBlock) -> Any:
        """Return a bias or mask array of ``queries`` as a view (batch, heads, rows, columns); None stays None."""
        if array is None or not self._variant.transposed:
            return array
        return part_of(array.swapaxes(2, 3), rows.tokens.shifted(-queries.first_key).slice)

    @staticmethod
    def _vectors(block: InputBlock) -> KeyBlock:
        """Return the two arrays of a block as keys and values: q and the gradient of the output, or k and v."""
        first, second = ("q", "grad_output") if "q" in block.arrays else ("k", "v")
        return KeyBlock(block.tokens.start, block[first], block.arrays.get(second, block[first][..., :0]))


def _broadcast(array: Any, leading_shape: tuple[int, ...]) -> Any:
    """Broadcast all axes of ``array`` but the last; None stays None."""
    return None if array is None else cupy.broadcast_to(array, (*leading_shape, array.shape[-1]))


def _set_steps(call: np.ndarray, bias: Any, mask: Any, columns: Range) -> None:
    """Tell a transposed kernel the strides of the columns of ``bias`` and ``mask``, which have only ``columns``."""
    if mask is not None:
        call["mask_step"] = mask.strides[3] if mask.shape[3] > 1 else 1
    if bias is not None:  # its columns count from token 0
        stride = bias.strides[3] if bias.shape[3] > 1 else 0
        call["pairs"] = (bias.data.ptr - columns.start * stride) % 2**64
        call["pair_step"] = stride // bias.itemsize
        call["pair_keys"] = columns.stop


class TiledKernel(QueuedKernel):
    """The kernel of a ``variant``. ``attention`` is that of rows over columns, by query head.

    With ``saves_bounds``, its slots have room for the bounds of only one mask. With ``tiling``, it fills the mask into
    tiles.
    """

    can_be_recorded = True

    def __init__(
        self, problem: Problem, variant: TiledVariant, attention: Attention, slots_of: Slots, *, saves_bounds: bool,
        tiling: MaskTiling | None,
    ) -> None:  # fmt: skip
        super().__init__(problem)
        require_self_test(problem, variant, attention)
        self._variant = variant
        self._attention = attention
        self._saves_bounds = saves_bounds
        self._bounds = list(slots_of("bounds"))
        self._numbers = ScoreMemory.of(attention.score, slots_of("numbers"), TILED_STREAMS)
        self._rooms = list(slots_of("room"))
        self._mask_scratch = MaskScratch(slots_of("mask tiles")[0], tiling) if tiling else None
        self._launchers: dict[int, TiledLauncher] = {}  # by stream

    def launch(self, part: Part, state: State) -> object:
        launcher = self._current_launcher()
        fields = [state[field.name] for field in self.problem.state.fields]
        if not self._variant.transposed:
            return launcher.accumulate(part.rows, part.columns, fields, part.attention)
        held = []
        for batch, row_heads, column_heads, attention in self._launch_shares(part):
            rows = part.rows.of_heads(batch, row_heads)
            columns = [block.of_heads(batch, column_heads) for block in part.columns]
            held.append(launcher.accumulate(rows, columns, [field[batch, row_heads] for field in fields], attention))
        return held

    def _current_launcher(self) -> TiledLauncher:
        """Return the launcher of the current stream. Each has its own slot of every buffer but the mask tiles."""
        stream = cupy.cuda.get_current_stream().ptr
        if stream not in self._launchers:
            index = len(self._launchers)
            slot = slice(index, index + 1)  # empty for a buffer without slots
            numbers = ScoreMemory(deque(list(self._numbers.slots)[slot]), self._numbers.tables)
            room = self._rooms[index] if index < len(self._rooms) else None
            self._launchers[stream] = TiledLauncher(
                self._variant, self._bounds[slot], numbers, room, self._mask_scratch, self.problem.max_launch_keys
            )
        return self._launchers[stream]

    def _launch_shares(self, part: Part) -> Iterator[tuple[slice, slice, slice, Attention]]:
        """Yield the batch entries, key heads and query heads that are launched together, and their attention.

        The kernel is transposed: its rows are keys, and its columns are queries.
        """
        group = part.group
        mask = self._attention.mask
        heads = group.heads_of(COLUMNS)
        # One launch takes the whole group, unless its entries or heads have masks that cannot share a launch.
        batch_step = len(group.batch)
        head_step = len(heads)
        if not mask.shares_launches:
            shapes = [array.shape for array in self.problem.masks if is_computed(mask)]
            if mask.by_batch or any(shape[0] > 1 for shape in shapes):
                batch_step = 1
            if mask.by_head or any(shape[1] > 1 for shape in shapes):
                head_step = 1
        # With ``saves_bounds``, each query head of a single key head needs its own launch. Launch them one by one also
        # if there are several layers or blocks: the sums then have the same order, and bits, with and without it.
        has_one_key_head = len(group.batch) == len(group.query_heads) == 1
        if mask.by_head and has_one_key_head and (self._saves_bounds or len(mask.layers) > 1 or len(part.columns) > 1):
            head_step = 1
        heads_per_row = self.problem.heads_per_row  # query heads for each key head
        for batch, launched_heads in product(group.batch.split(batch_step), heads.split(head_step)):
            column_heads = launched_heads.within(heads)
            row_heads = slice(column_heads.start // heads_per_row, ceil_div(column_heads.stop, heads_per_row))
            yield batch.within(group.batch), row_heads, column_heads, self._attention.among(batch, launched_heads)


def require_self_test(problem: Problem, variant: TiledVariant, attention: Attention) -> None:
    """Raise DeviceError unless ``variant``, which is compiled for ``attention``, passes on the current device."""
    self_test.require_passed(self_test.ProbeSpec.of(problem), (variant,), lambda: _trial(problem, variant, attention))


def _trial(problem: Problem, variant: TiledVariant, attention: Attention) -> tuple[str, bool]:
    """Compute the probe of ``variant``. Return what is wrong, or "", and whether the probe is conclusive."""
    dims = problem.head_dim, problem.value_dim
    probe, _ = make_probe(variant, *dims, attention, problem.bias_dtype, divided=variant.divides_columns)
    case = variant.probe(probe)  # adapts attention's probe: this kernel's inputs, first state and exact results
    query_tokens = probe.q.shape[2]

    pairs = resident_pairs(HEADS, query_tokens, probe.k.shape[2])
    room_bytes = variant.kept_bytes(variant.element, dims, pairs, transposed=variant.transposed)
    if variant.divides_columns:  # the states of two parts
        room_bytes += 2 * sum(field.nbytes for field in case.state)
    number_count = layout_of(probe.attention, HEADS, problem.head_dim).size(slots=1)
    bounds, numbers, room, *arrays = self_test.upload(
        np.zeros((1, 2, query_tokens), np.int64),  # one slot for the range of columns that each row sees
        np.zeros(number_count, probe.real),  # one slot for the parameters of the score, and its tables
        np.zeros(room_bytes, np.uint8) if room_bytes else None,
        *case.queries.values(),
        *case.keys.values(),
        *case.state,
    )
    launcher = TiledLauncher(variant, bounds, ScoreMemory.of(probe.attention.score, [numbers], slot_count=1), room)
    launcher.span_keys = 2 * variant.block_keys  # short, so that the probe has several spans

    copies = iter(arrays)  # in the order of the upload
    queries = InputBlock(Range(0, case.queries["q"].shape[2]), {name: next(copies) for name in case.queries})
    keys = InputBlock(Range(0, case.keys["k"].shape[2]), {name: next(copies) for name in case.keys})
    state = list(copies)
    rows, columns = (keys, queries) if variant.transposed else (queries, keys)
    for tokens, mask in probe.launches:
        # ``_copied`` keeps host arrays alive until the stream has copied them.
        _copied = launcher.accumulate(rows, [columns.part(tokens)], state, replace(probe.attention, mask=mask))
        cupy.cuda.get_current_stream().synchronize()
    computed = [field.get() for field in state]
    expected = case.expected(computed)
    return expected.mismatch(*computed), expected.is_conclusive
