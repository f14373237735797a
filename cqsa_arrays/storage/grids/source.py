"""The token source that makes patches, a box of cells at a time."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Hashable, Iterable, Iterator
from functools import partial
from itertools import product

import numpy as np

from ...scoring.ranges import Range
from ...system.caches import lazy_attribute
from ..base.dtypes import SUPPORTED, check_widening, dtype_name
from ..base.layout import Layout
from ..base.tiles import Box
from ..boxes.copied import CopiedBoxes
from ..integrity.content import Check, never_stop
from ..sources.box_source import BoxSource
from ..sources.converted import ConvertedSource, as_booleans
from ..sources.source import Source, TokenSource, WrappedSource
from .boxes import boxes_of, largest_box
from .edges import PaddedAxis, indices_inside
from .gather import gather_patches
from .geometry import PatchGeometry
from .missing import UNPACKED_CELLS, MissingCells
from .overflow import refuse_overflow

ROWS = Layout("nd")
# As a mask or bias, all cells are the elements of one vector.
KEYS = Layout("d")
# A box with its margins has at most this many elements, which stay in the processor's cache, unless one patch has more.
BOX_ELEMENTS = 1 << 17
# It also has at most this many lines or cells of one axis, each of which takes 8 bytes in a few tables of indices.
MAX_INDICES = 1 << 14
INDEX_TABLES = 6
# The memory for large slices of a lazy array, if it is read without a budget.
UNPLANNED_BYTES = 256 << 20


class PatchSource(WrappedSource, TokenSource):
    """A TokenSource with a row for each cell of the array that ``cells`` reads.

    With the ``layout`` KEYS, it has one vector instead. A mask of integers is read as booleans if it ``is_mask``.
    Open sources with the same ``array_key`` read the same array.
    """

    original: BoxSource

    def __init__(
        self, cells: BoxSource, geometry: PatchGeometry, layout: Layout, *, array_key: object, is_mask: bool
    ) -> None:
        self.geometry = geometry
        self.array_key = array_key
        self.original = cells
        holds_integers = cells.holds_integers or cells.dtype.kind in "iu"
        is_mask_of_integers = is_mask and geometry.dtype is None and holds_integers
        if is_mask_of_integers or geometry.is_presence:
            dtype: np.dtype = np.dtype(bool)
        elif geometry.dtype is not None:
            dtype = SUPPORTED[geometry.dtype]
        elif cells.has_fill_values and cells.dtype.kind in "iu":
            dtype = SUPPORTED["float64"]
        else:
            dtype = cells.dtype.newbyteorder("=")
        self.take_facts_of(cells)
        self.dtype = dtype
        self.layout = layout
        # They see each box before it is rounded, with its channels last. A call may add its own.
        self.checks: list[Callable[..., None]] = [] if dtype.kind in "biu" else [partial(refuse_overflow, dtype)]
        count = geometry.cell_count
        self._missing = MissingCells(geometry)
        self.shape = (1, 1, 1, count) if layout == KEYS else (1, 1, count, geometry.row_length)
        self.cell = 1, 1, 1, self.shape[3]
        self.column_unit = 1 if layout == KEYS else None
        self.token_major = False
        self.description = f"{geometry}, from {cells.description}"
        if dtype != cells.dtype:
            self.description += f", {dtype_name(cells.dtype)} read as {dtype_name(dtype)}"

    @lazy_attribute
    def content_key(self) -> Hashable | None:
        key = self.cells.content_key
        return None if key is None else (key, self.geometry, self.layout, self.dtype)

    @property
    def cells(self) -> BoxSource:
        """The source of its array."""
        return self.original

    @property
    def can_have_gaps(self) -> bool:
        """Whether its array can have missing elements, which are read as NaN."""
        return self.cells.box_dtype.kind not in "biu"

    @property
    def fills_cells(self) -> bool:
        """Whether it has a fill, and may need it."""
        return self.geometry.fill is not None and self.can_have_gaps

    def missing_cells(self) -> MissingCells:
        """Return the missing cells. The first call reads the whole array."""
        self._missing.find(self.gap_blocks)
        return self._missing

    def reserve_missing_cells(self) -> None:
        """Count the memory of ``missing_cells`` in ``held_bytes``."""
        self.held_bytes += self._missing.size_bytes

    def hide_missing_cells_of(self, keys: PatchSource) -> None:
        """Let this mask of present cells find those of ``keys``, whose size and fill a warning may have to name."""
        self._missing = keys._missing

    def share_missing_cells(self, other: PatchSource) -> None:
        """Adopt the missing cells of ``other`` if both have the same cells, and give up the memory reserved here."""
        if (self.array_key, self.geometry.axes) == (other.array_key, other.geometry.axes):
            self.held_bytes -= self._missing.size_bytes
            self._missing = other._missing

    def gap_blocks(self) -> Iterator[tuple[Range, np.ndarray]]:
        """Yield all cells in consecutive ranges, each with flags for its missing elements, (cells, channels)."""
        geometry = self.geometry
        for cells, box in boxes_of(Range(0, geometry.cell_count), geometry.grid, self._box_cells):
            stored = [Range(0, length) for length in geometry.array_shape]
            for axis, wanted in zip(geometry.axes, box, strict=True):
                stored[axis] = wanted
            with np.errstate(invalid="ignore"):  # signaling NaN
                gaps = np.isnan(self.cells.read(tuple(stored)))
            yield cells, gaps.transpose(*geometry.axes, *geometry.channel_axes).reshape(len(cells), -1)

    @lazy_attribute
    def _box_cells(self) -> int:
        """The most cells of a box."""
        geometry = self.geometry
        cell_counts = range(1, min(geometry.cell_count, BOX_ELEMENTS) + 1)
        limit = max(BOX_ELEMENTS, self._padded_elements(1))
        if self._fits(len(cell_counts), limit):  # the search would take a third of a small call
            return len(cell_counts)
        return bisect_right(cell_counts, False, key=lambda cells: not self._fits(cells, limit))

    def _fits(self, cells: int, max_elements: int) -> bool:
        *outer, line = largest_box(self.geometry.grid, cells)
        return max(math.prod(outer), line) <= MAX_INDICES and self._padded_elements(cells) <= max_elements

    def _padded_elements(self, cells: int) -> int:
        """Return how many elements are read for a box of up to this many ``cells``."""
        geometry = self.geometry
        return math.prod(geometry.padded_shape(largest_box(geometry.grid, cells)))

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        """A box while it is read, or in three stages of padding and one of conversion; and tables of indices."""
        elements = self._padded_elements(self._box_cells)
        box_bytes = elements * (3 * self.cells.box_dtype.itemsize + max(self.dtype.itemsize, compute_dtype.itemsize))
        if self.fills_cells:  # the flags of the gaps, and a filled copy
            box_bytes += elements * (1 + max(self.dtype.itemsize, self.cells.box_dtype.itemsize))
        indices = min(MAX_INDICES, self._box_cells) + self.geometry.row_length
        read_boxes = 2 if "wrap" in self.geometry.edges else 1  # the sides of an edge are joined in a second box
        reading_bytes = self.cells.staging_bytes(elements) + read_boxes * elements * self.cells.box_dtype.itemsize
        return max(reading_bytes, box_bytes) + INDEX_TABLES * 8 * indices

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        check_widening(self.dtype, out.dtype, "patches")
        if self.layout == KEYS:
            self._read_keys(Range(0, self.shape[3]), out[0, 0, 0])
        else:
            self.read_rows(tokens, out[0, 0])

    def read_columns(self, batch: Range, heads: Range, tokens: Range, columns: Range) -> np.ndarray:
        elements = np.empty((1, 1, 1, len(columns)), self.dtype)
        self._read_keys(columns, elements[0, 0, 0])
        return elements

    def column_staging_bytes(self, columns: int) -> int:
        return self.staging_bytes(self.dtype)

    def _read_keys(self, cells: Range, out: np.ndarray) -> None:
        """Write the element that a mask or bias has for each of the ``cells`` to the vector ``out``."""
        if not self.geometry.is_presence:
            self.read_rows(cells, out[:, None])
            return
        missing = self.missing_cells()  # kept, because each lane of a job reads its mask again
        for some in cells.split(UNPACKED_CELLS):
            out[some.within(cells)] = ~missing.within(some)

    def read_rows(self, cells: Range, out: np.ndarray) -> None:
        """Write the patch of each of the ``cells`` to a row of ``out``."""
        for part, box in boxes_of(cells, self.geometry.grid, self._box_cells):
            padded = self.as_type(self._read_padded(box), out.dtype)
            gather_patches(padded, self.geometry.sizes, out[part.within(cells)])
            del padded  # before the next box is read

    def read_box(self, box: Box, out: np.ndarray) -> None:
        """Write the cells of ``box`` and of its margins to ``out``, with the values that they have in patches.

        ``out`` has the ``padded_shape`` of the box. It may be larger than ``staging_bytes``, and is padded in place.
        """
        check_widening(self.dtype, out.dtype, "patches")
        geometry = self.geometry
        axes = list(map(PaddedAxis.of, self._with_margins(box), geometry.grid, geometry.edges))
        for runs in product(*(axis.runs for axis in axes)):
            places = tuple(slice(run.place, run.place + len(run.cells)) for run in runs)
            self._read_cells(tuple(run.cells for run in runs), out[places])
        for number, axis in enumerate(axes):
            along_axis = out.swapaxes(0, number)
            for place, original in axis.repeats.items():
                along_axis[place] = along_axis[original]

    def _read_cells(self, box: Box, out: np.ndarray) -> None:
        """Write the cells of a ``box`` within the grid to ``out``, piece by piece."""
        geometry = self.geometry
        shape = tuple(map(len, box))
        for _, piece in boxes_of(Range(0, math.prod(shape)), shape, self._piece_cells):
            stored = [Range(0, length) for length in geometry.array_shape]
            for axis, outer, inner in zip(geometry.axes, box, piece, strict=True):
                stored[axis] = Range(outer.start + inner.start, outer.start + inner.stop)
            elements = self._rounded(self.cells.read(tuple(stored)))
            target = out[tuple(inner.slice for inner in piece)]
            with np.errstate(invalid="ignore"):  # signaling NaN
                target.reshape(elements.shape, copy=False)[...] = elements
            del elements  # before the next piece is read

    @lazy_attribute
    def _piece_cells(self) -> int:
        """The most cells of such a piece within ``staging_bytes``: more than of a padded box, if it is not rounded."""
        stored = self.cells.box_dtype
        elements = self._padded_elements(self._box_cells)
        if np.can_cast(stored, self.dtype, "safe") and not self.fills_cells:
            max_bytes = self.staging_bytes(self.dtype)
            while self.cells.staging_bytes(2 * elements) + 2 * elements * stored.itemsize <= max_bytes:
                elements *= 2
        return elements // math.prod(self.geometry.channels)

    def as_type(self, elements: np.ndarray, dtype: np.dtype) -> np.ndarray:
        """Return the ``elements`` of a box as ``dtype``, in C order, after rounding them to the type of this source.

        Missing elements get the fill. The axes of the grid come first, and the channels are joined into a last one.
        """
        elements = self._rounded(elements)
        with np.errstate(invalid="ignore"):  # signaling NaN
            elements = np.ascontiguousarray(elements, dtype)
        return elements.reshape(*elements.shape[: len(self.geometry.axes)], -1)

    def _rounded(self, elements: np.ndarray) -> np.ndarray:
        """Return ``elements`` with the axes of the grid first, filled, and with values of the type of this source."""
        geometry = self.geometry
        elements = elements.transpose(*geometry.axes, *geometry.channel_axes)
        for check in self.checks:
            check(elements)
        if self.dtype == np.bool_ and elements.dtype != np.bool_:
            elements = as_booleans(self._filled(elements, elements.dtype))
        with np.errstate(over="ignore", invalid="ignore"):  # as in ``astype``, but other threads read too
            if not np.can_cast(elements.dtype, self.dtype, "safe"):
                elements = elements.astype(self.dtype)
            if self.dtype != np.bool_:
                elements = self._filled(elements, self.dtype)
        return elements

    def _filled(self, elements: np.ndarray, dtype: np.dtype) -> np.ndarray:
        """Return a copy of ``elements`` in ``dtype`` with the fill in its gaps; without a fill, ``elements`` itself."""
        if not self.fills_cells:
            return elements
        filled = elements.astype(dtype, order="C")
        np.copyto(filled, dtype.type(self.geometry.fill), where=np.isnan(filled))
        return filled

    def _read_padded(self, box: Box) -> np.ndarray:
        """Return the elements of ``box`` and of its margins, with the axes of the array."""
        geometry = self.geometry
        runs = [[Range(0, length)] for length in geometry.array_shape]
        orders = {}  # for each axis that repeats elements: where each of them is among those that are read
        for axis, wanted, edge in zip(geometry.axes, self._with_margins(box), geometry.edges, strict=True):
            length = geometry.array_shape[axis]
            if wanted.start >= 0 and wanted.stop <= length:
                runs[axis] = [wanted]
            elif edge == "wrap" and len(wanted) < length:
                runs[axis] = [Range(wanted.start % length, length), Range(0, wanted.stop % length)]
            else:
                indices = indices_inside(wanted, length, edge)
                run = Range(int(indices.min()), int(indices.max()) + 1)
                runs[axis] = [run]
                orders[axis] = indices - run.start
        elements = _read_runs(self.cells, runs)
        for axis, order in orders.items():
            elements = elements.take(order, axis)
        return elements

    def _with_margins(self, box: Box) -> Box:
        radii = (size // 2 for size in self.geometry.sizes)
        return tuple(Range(axis.start - radius, axis.stop + radius) for axis, radius in zip(box, radii, strict=True))

    def prefetch(self, batch: Range, heads: Range, tokens: Range) -> Iterator[None]:
        geometry = self.geometry
        if self.layout == KEYS:  # a small share of what is read
            return
        for _, box in boxes_of(tokens, geometry.grid, len(tokens)):
            stored = [Range(0, length) for length in geometry.array_shape]
            for axis, wanted in zip(geometry.axes, self._with_margins(box), strict=True):
                stored[axis] &= wanted
            yield from self.cells.prefetch(tuple(stored))


def _read_runs(cells: BoxSource, runs: list[list[Range]]) -> np.ndarray:
    """Return the elements at the joined ``runs`` of each axis. An axis that wraps around may have two."""
    if all(len(of_axis) == 1 for of_axis in runs):
        return cells.read(tuple(of_axis[0] for of_axis in runs))
    elements = np.empty([sum(map(len, of_axis)) for of_axis in runs], cells.box_dtype)
    for box in product(*runs):
        is_first = [run is of_axis[0] for run, of_axis in zip(box, runs, strict=True)]
        key = (slice(len(run)) if first else slice(-len(run), None) for run, first in zip(box, is_first, strict=True))
        elements[tuple(key)] = cells.read(box)
    return elements


def patches_in(source: Source | None) -> PatchSource | None:
    """Return the source of patches that ``source`` is or converts; None for other inputs."""
    while isinstance(source, ConvertedSource):
        source = source.original
    return source if isinstance(source, PatchSource) else None


def copyable_patches(source: TokenSource) -> PatchSource | None:
    """Return the patches of ``source`` if its rows only repeat the elements of padded boxes, as a GPU can."""
    patches = source.original if type(source) is ConvertedSource else source
    if not isinstance(patches, PatchSource) or patches.layout != ROWS or patches.geometry.is_single_cell:
        return None
    return patches if np.can_cast(patches.dtype, source.dtype, "safe") else None


def share_decoded_chunks(sources: Iterable[TokenSource]) -> None:
    """Give all patches of one array among ``sources`` the same temporary file. They must be closed together."""
    first_by_array: dict[object, CopiedBoxes] = {}
    for patches in filter(None, map(patches_in, sources)):
        stored = patches.cells.undecoded
        if isinstance(stored, CopiedBoxes):
            stored.copy = first_by_array.setdefault((patches.array_key, stored.box_dtype), stored).copy


def copied_arrays(sources: Iterable[Source]) -> Iterator[CopiedBoxes]:
    """Yield the arrays behind the patches among ``sources`` that are read through a temporary copy."""
    for patches in filter(None, map(patches_in, sources)):
        stored = patches.cells.undecoded
        if isinstance(stored, CopiedBoxes):
            yield stored


def copy_lazy_arrays(
    sources: Iterable[TokenSource], spare_bytes: int = UNPLANNED_BYTES, check: Check = never_stop
) -> None:
    """Copy the arrays of patches that are best read in large slices, while ``spare_bytes`` are free for these."""
    for stored in copied_arrays(sources):
        stored.copy.fill(stored.original, spare_bytes, check)


def geometry_of(source: TokenSource | None) -> PatchGeometry | None:
    """Return the geometry of an input that is patches; None for other inputs."""
    patches = patches_in(source)
    return None if patches is None else patches.geometry
