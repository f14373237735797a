"""Makes the verdict of a search for near keys: with one mask of all runs, or with strips."""

from __future__ import annotations

import zlib
from dataclasses import dataclass, replace

import numpy as np

from ..scoring.expressions.tree import Node
from ..scoring.masking.base import Mask
from ..scoring.masking.condition import FIRST_ARRAY, Condition, joined_by
from ..scoring.masking.head_masks import head_masks
from ..system.caches import lazy_attribute
from .inputs.file_arrays import each_piece, flat
from .inputs.reading import Resources
from .search.findings_file import Findings
from .search.key_runs import FOUND_RUN_BYTES, Runs, held_runs, run_count
from .search.near_keys import Arranged
from .search.near_masks import ShownRows, near_mask, other_segments
from .search.search_settings import Settings
from .search.strips import HeadStrips, Strips, strip_bytes
from .segments.sortable_mask import SortableMask
from .sort.memory_table import MemoryTable
from .sort.restoring import Order
from .sort.sort_inputs import SortInputs
from .verdict import Verdict


@dataclass(frozen=True, kw_only=True)
class PointVerdict:
    """The ``runs`` of each head of the ``arranged`` inputs. With ``strip_rows``, they are computed in strips.

    ``visible`` is the caller's ``mask``, and ``live`` the part of it within the runs. Both are in sorted order if the
    points are. They then still show any hidden windows, which are part of the order.
    """

    inputs: SortInputs
    mask: SortableMask
    settings: Settings
    table: MemoryTable
    resources: Resources
    arranged: Arranged
    runs: tuple[Runs, ...]
    strip_rows: int

    def _by_entry[T](self, of_heads: list[T]) -> list[list[T]]:
        heads = self.inputs.queries.points.shape[1]
        return [of_heads[first : first + heads] for first in range(0, len(of_heads), heads)]

    @lazy_attribute
    def _shown(self) -> list[ShownRows]:
        of_queries = self.arranged.arrangements[0]
        of_keys = self.arranged.arrangements[-1]  # the same, if q is k
        return [
            ShownRows.of(of_queries, of_keys, self.mask.segments, head, hides_own=self.mask.leaves_one_out(head))
            for head in self.mask.heads
        ]

    @lazy_attribute
    def visible(self) -> Mask:
        if self.arranged.order is None:
            return self.mask.visibility.intervals
        return head_masks(self._by_entry([shown.mask(self.inputs.keys.tokens) for shown in self._shown]))

    @lazy_attribute
    def live(self) -> Mask:
        inputs = self.inputs
        if not (self.strip_rows and self.table.may_spill):  # a GPU continues a job of strips with one mask
            return near_mask(self.runs, self.visible, inputs.queries.points.shape[1])
        heads = [
            HeadStrips(runs, shown, inputs.queries.tokens, self.strip_rows, self.resources)
            for runs, shown in zip(self.runs, self._shown, strict=True)
        ]
        return Strips(self.visible, self._by_entry(heads), self.strip_rows, inputs.key_bytes)

    def verdict(self, asked: Mask) -> Verdict:
        arrangements, order = self.arranged
        settings = self.settings
        live = self.live
        visible = self.visible
        # The orders and the runs, which a durable job stores so that it need not search again.
        findings = Findings(arrangements, self.runs)
        mask_bytes = self.table.run_bytes * run_count(self.runs)
        if isinstance(live, Strips):
            mask_bytes = live.size_bytes + FOUND_RUN_BYTES * held_runs(self.runs)
        verdict = Verdict(
            settings.method, settings.parameters, asked, live, findings.checksum, findings=findings,
            strip_rows=self.strip_rows, fewer_bins=settings.fewer_bins,
        )  # fmt: skip
        if order is None:  # in stored order, the caller's conditions still apply
            return replace(verdict, live=self.mask.visibility.within(live), held_bytes=mask_bytes)

        if isinstance(live, Strips):  # the disk space is checked before their runs are known
            spare_bytes = self.table.restoring_bytes(strip_bytes(self.strip_rows, self.inputs.key_bytes))
            scores = None  # each strip gathers its entries of any tables
        else:
            spare_bytes = self.table.restoring_bytes(mask_bytes)
            scores = order.scores or self.inputs.scores_in(order)
        order = replace(order, spare_bytes=spare_bytes, scores=scores)
        conditions: list[Node] = []
        if order.inputs.masks:  # sorting has made one array of booleans for the keys, which kernels must read
            conditions.append(FIRST_ARRAY)
        segments = self.mask.segments
        if segments is not None and segments.are_inverse:
            conditions.append(other_segments(segments, arrangements[0], arrangements[-1]))
        if conditions:
            live = Condition(joined_by("and", conditions), live)
            visible = Condition(live.node, visible)
        return replace(
            verdict, live=live, visible=visible, order=order, held_bytes=self.table.held_bytes + mask_bytes,
            points_checksum=points_checksum(order),
        )  # fmt: skip


def points_checksum(order: Order) -> int:
    """Return the CRC-32 of the sorted inputs on which the search rests, so that a stale one is never used."""
    checksum = 0
    for name in ("q", "k", "bias"):
        if name in order.arrays:
            elements = flat(order.arrays[name])
            for piece in each_piece(elements):
                checksum = zlib.crc32(elements[piece].view(np.uint8).data, checksum)
                order.resources.advance(0)
    return checksum
