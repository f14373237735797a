"""Attention of arrays that are on a GPU: launches without a plan."""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from ...engine.cuda.self_test import ProbeSpec, require_self_test
from ...kernels.base import KeyBlock
from ...kernels.cuda import recording
from ...kernels.cuda.bounds import BOUND_SLOTS, Bounds, bounded_layers, layer_count, slot_shape
from ...kernels.cuda.call import Finish
from ...kernels.cuda.kernel import CudaKernel
from ...kernels.cuda.mask_filler import MaskScratch
from ...kernels.cuda.mask_tiling import PairExtent, can_tile, kernel_attention, mask_tiling, tile_table_bytes
from ...kernels.cuda.parts import VALUE_SLICE, kept_scores, part_keys
from ...kernels.cuda.score import NO_NUMBERS, layout_of
from ...kernels.cuda.score_memory import DeviceTables, ScoreMemory
from ...kernels.cuda.uploads import keeping_sources
from ...planner.sizes import DEVICE_ALIGNMENT, aligned
from ...scoring.attention import Attention
from ...scoring.block_statistics import BlockStatistics
from ...scoring.masking.condition import is_computed
from ...scoring.masking.intervals import Full
from ...storage.base.dtypes import dtype_name
from ...storage.sources.inputs import MASKS, Inputs
from ...system.arithmetic import ceil_div
from .cuda import finish_rows


class Section(NamedTuple):
    """The inputs begin at ``first_row`` and ``first_key`` of a problem with these numbers of ``rows`` and ``keys``."""

    first_row: int
    first_key: int
    rows: int
    keys: int


class DeviceWhole:
    """The ``WholeKernel`` of attention on a GPU: the launches that the executor would make."""

    def __init__(
        self, inputs: Inputs, attention: Attention, *, keeps_state: bool, returns_state: bool,
        section: Section | None = None, empty_value: float = 0.0,
    ) -> None:  # fmt: skip
        """Size the workspace. Without a state of acc, m and l, one launch writes the finished output.

        A ``section`` may have no mask array and no bias array. If its score has tables of tokens, ``run`` gets them on
        the device, as the input "tables".
        """
        batch, heads, rows, self.head_dim = inputs.q.shape
        _, key_heads, keys, _ = inputs.k.shape
        mask = attention.mask
        dtype = dtype_name(inputs.q.dtype)
        self.attention = attention
        self.value_dim = inputs.v.shape[3] if "v" in inputs.named else 0
        self.bias_dtype = None if inputs.bias is None else dtype_name(inputs.bias.dtype)
        self._section = section or Section(0, 0, rows, keys)
        self._dtype = dtype
        self._empty_value = empty_value
        self._real = "f8" if dtype == "float64" else "f4"
        self._rows_per_key_head = rows * heads // key_heads
        # Each layer, and each tile of a condition, is a launch that adds to the state.
        self._keeps_state = keeps_state or layer_count(mask) > 1 or is_computed(mask)
        self._mask_names = [name for name in MASKS if name in inputs.named]
        self._gets_diagonals = False  # see ``without_mask``
        self._tiling = None
        self.table_bytes = 0
        if can_tile(mask):
            extent = PairExtent(batch, heads, rows, keys)
            arrays = [PairExtent(*inputs[name].shape) for name in self._mask_names]
            problem = PairExtent(batch, heads, self._section.rows, self._section.keys)
            self._tiling = mask_tiling(mask, arrays, problem, extent)
            self.table_bytes = tile_table_bytes(mask, problem, extent)
        self._part_keys = part_keys(batch * key_heads, self._rows_per_key_head, keys)  # None: keys are not split

        # The sizes of the workspace, in elements.
        self._bounded_layers = 0 if self._tiling else bounded_layers(mask)
        self._bounds_shape = slot_shape(mask, batch * heads, heads, rows)
        # The numbers are the parameters of a score or a bias. A plain product has none.
        is_plain = attention.bias is None and attention.score.is_product
        layout = NO_NUMBERS if is_plain else layout_of(attention, batch * heads, self.head_dim)
        table_entries = layout.table_entries if section is None else 0
        self._numbers_size = layout.slot_size + table_entries
        state_size = batch * heads * rows * (self.value_dim + 2)  # acc, m and l of each row
        # Launches write partial states, which are merged later, if the keys are split or long values are sliced.
        is_merged = self._part_keys or (self._keeps_state and self.value_dim > VALUE_SLICE)
        parts = ceil_div(keys, self._part_keys or keys) if is_merged else 0
        self._partial_size = parts * state_size
        self._scores_size = kept_scores(dtype, self.head_dim, self.value_dim, batch * heads, rows, keys)

        itemsize = 8 if dtype == "float64" else 4
        masks, bounds = self._bounds_shape
        bounds_bytes = self._bounded_layers * masks * aligned(8 * bounds)  # int64
        tile_bytes = aligned(self._tiling.size_bytes) if self._tiling else 0
        slot_reals = self._partial_size + self._scores_size
        # ``run`` allocates one slot of each kind, and a state unless the outputs are the state.
        own_state_size = state_size if self._keeps_state and not returns_state else 0
        self.allocated_bytes = (slot_reals + self._numbers_size + own_state_size) * itemsize + bounds_bytes + tile_bytes
        self.table_bytes += bounds_bytes + layout.slot_size * itemsize
        # The budget counts as many slots as a plan has.
        reals = 2 * slot_reals + BOUND_SLOTS * layout.slot_size + table_entries
        if self._keeps_state:
            reals += 3 * state_size
        self.size_bytes = reals * itemsize + BOUND_SLOTS * bounds_bytes + tile_bytes + 5 * DEVICE_ALIGNMENT

    def without_mask(self, *, gets_diagonals: bool) -> DeviceWhole:
        """Return a kernel that reads the input "bounds" instead of its mask, which must have one layer."""
        kernel = copy.copy(self)
        kernel.attention = replace(self.attention, mask=Full())
        kernel._bounded_layers = 0
        kernel._gets_diagonals = gets_diagonals
        return kernel

    def run(self, inputs: Mapping[str, Any], outputs: Mapping[str, Any]) -> None:
        q, k = inputs["q"], inputs["k"]
        bounds = None
        if "bounds" in inputs:
            bounds = Bounds(inputs["bounds"], self._gets_diagonals, inputs["bounds"].data.ptr)
        out: Any = outputs.get("out")
        lse = outputs.get("lse")
        fields = []  # acc, m and l, if the call needs a state
        if "m" in outputs:  # the outputs are the state itself; without values, acc has no columns
            acc = outputs["acc"] if "acc" in outputs else outputs["m"][..., None][..., :0]
            fields = [acc, outputs["m"], outputs["l"]]
        elif lse is not None:
            out = lse[..., None]  # a placeholder: without values, nothing is written to it
        kernel = self._kernel_with_workspace(inputs.get("tables"))
        v = inputs["v"] if "v" in inputs else k[..., :0]
        if self._keeps_state and not fields:
            accumulates_in_out = lse is None and out.dtype == self._real
            acc = out if accumulates_in_out else recording.empty((*q.shape[:3], self.value_dim), self._real)
            fields = [acc, *recording.empty((2, *q.shape[:3]), self._real)]
        state = BlockStatistics(*fields) if fields else None
        blocks = [KeyBlock(self._section.first_key, k, v)]
        with keeping_sources():
            kernel.accumulate(
                q, self._section.first_row, blocks, state, attention=self.attention, bias=inputs.get("bias"),
                masks=[inputs[name] for name in self._mask_names], fresh=True, bounds=bounds,
                finish=None if fields else Finish(out, None, self._empty_value),
            )  # fmt: skip
        if state is not None and out is not None:
            finish_rows(kernel, state, Finish(out, lse, self._empty_value), fresh=False)

    def _score_memory(self, tables: Any | None) -> ScoreMemory:
        """Allocate a slot for the numbers of the score, and room for its tables unless they are given."""
        score = self.attention.score
        arrays = [recording.empty(self._numbers_size, self._real)] if self._numbers_size else []
        if tables is None:
            return ScoreMemory.of(score, arrays, slot_count=1)
        return ScoreMemory(deque(arrays), DeviceTables(score, tables, is_loaded=True))

    def _kernel_with_workspace(self, tables: Any | None) -> CudaKernel:
        """Allocate one slot of each kind, which is enough because the launches of a stream follow each other."""
        spec = ProbeSpec(self.head_dim, self.value_dim, self.attention, self.bias_dtype)
        bounds_shape = self._bounded_layers, *self._bounds_shape
        tiling = self._tiling
        return CudaKernel(
            self._dtype, head_dim=self.head_dim, value_dim=self.value_dim,
            attention=kernel_attention(self.attention, lean=False),
            mask_scratch=MaskScratch(recording.empty(tiling.size_bytes, bool), tiling) if tiling else None,
            pairs=self.bias_dtype, rows=self._rows_per_key_head, part_keys=self._part_keys,
            check=partial(require_self_test, spec),
            bounds=list(recording.empty(bounds_shape, "i8")) if self._bounded_layers else (),
            numbers=self._score_memory(tables),
            partial=[recording.empty(self._partial_size, self._real)] if self._partial_size else (),
            scores=[recording.empty(self._scores_size, self._real)] if self._scores_size else (),
        )  # fmt: skip
