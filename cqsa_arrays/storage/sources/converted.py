"""Inputs that are converted block by block: to another type, to more heads, or from stored numbers to values."""

from __future__ import annotations

import logging
from collections.abc import Callable, Hashable, Iterator
from typing import Any, cast

import numpy as np

from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div
from ...system.caches import lazy_attribute
from ...system.errors import ArgumentError
from ...system.maps import allocate
from ..base.chunk_grid import ChunkGrid
from ..base.dtypes import SLICE_BYTES, check_widening, copy_elements, dtype_name
from ..base.layout import Layout, Shape4
from ..metadata.encoding import Encoding
from .device import DeviceSource
from .source import COPIED, USED_IN_PLACE, TokenSource, WrappedSource

logger = logging.getLogger("cqsa_arrays")
# Arrays of booleans that ``Encoding.decode`` holds at a time.
DECODING_FLAGS = 3
# Boxes are sized for elements of float64.
BOX_ITEMSIZE = 8
# Rounding an element takes a float64 and a flag.
ROUNDING_ITEMSIZE = 9


class ConvertedSource(WrappedSource, TokenSource):
    """A TokenSource with the elements of ``original`` as ``dtype``. Narrowing clips finite numbers to its range.

    A subclass overrides ``read`` to change the elements in another way.
    """

    original: TokenSource
    check: Callable[[np.ndarray], None] | None = None  # it may refuse whole rows of float64 before they are rounded

    def __init__(self, original: TokenSource, dtype: np.dtype) -> None:
        self.original = original
        self.dtype = dtype
        self.shape = original.shape
        self.layout = original.layout
        self.cell = original.cell
        self.token_major = original.token_major
        self.identity = original.identity
        self.has_fill_values = original.has_fill_values
        self.held_bytes = original.held_bytes
        self.touched_bytes = original.touched_bytes
        order = "" if original.dtype.isnative else "byte-swapped "
        self._how_read = original.description.replace(USED_IN_PLACE, COPIED)
        self.description = f"{self._how_read}, {order}{dtype_name(original.dtype)} read as {dtype_name(dtype)}"
        self._grid = self._new_grid(self.cell, has_room=False)

    @lazy_attribute
    def content_key(self) -> Hashable | None:
        """None for subclasses, which change the elements in other ways."""
        key = self.original.content_key if type(self) is ConvertedSource else None
        return None if key is None else (key, self.dtype)

    def _new_grid(self, chunk: Shape4 | None, *, has_room: bool) -> ChunkGrid:
        grid = ChunkGrid(self.original.shape, chunk, BOX_ITEMSIZE, token_major=self.original.token_major)
        return grid.joined() if has_room else grid

    def use_large_reads(self, *, has_room: bool) -> None:
        self.held_bytes -= self.original.held_bytes
        self.original.use_large_reads(has_room=has_room)
        self.held_bytes += self.original.held_bytes
        self._grid = self._new_grid(self.cell, has_room=has_room)
        how_read = self.original.description.replace(USED_IN_PLACE, COPIED)  # it may now name its chunks
        self.description = self.description.replace(self._how_read, how_read, 1)
        self._how_read = how_read

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        """That of the original. Rounding also needs a box of float64, and a flag for each of its elements."""
        is_exact = np.can_cast(self.original.dtype, compute_dtype, "safe")
        rounding_bytes = 0 if is_exact else self._grid.box_bytes * ROUNDING_ITEMSIZE // BOX_ITEMSIZE
        return self.original.staging_bytes(compute_dtype) + rounding_bytes

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        if np.can_cast(self.original.dtype, out.dtype, "safe"):
            self.original.read(batch, heads, tokens, out)
            return
        if self._grid.box_bytes < SLICE_BYTES // 8:
            stage = np.empty(self._grid.box, np.float64)
        else:
            stage = allocate(self._grid.box, np.float64)
        for box, target in self._grid.targets(batch, heads, tokens, out):
            wide = stage[tuple(map(slice, target.shape))]
            self.original.read(*box, wide)
            if self.check is not None:
                self.check(wide)
            copy_converted(target, wide)

    def prefetch(self, batch: Range, heads: Range, tokens: Range) -> Iterator[None]:
        return self.original.prefetch(batch, heads, tokens)


class RepeatedHeads(ConvertedSource):
    """A TokenSource with each head of ``original`` several ``times``."""

    def __init__(self, original: TokenSource, times: int) -> None:
        super().__init__(original, original.dtype)
        batch, heads, tokens, dim = original.shape
        self.shape = (batch, heads * times, tokens, dim)
        self.token_major = False
        self._times = times
        if "h" not in self.layout.name:
            self.layout = Layout("hnd" if batch == 1 else "bhnd")
        self.description = f"{self._how_read}, each head {times} times"

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        for index, head in enumerate(heads.split(1)):
            self.original.read(batch, self._original_heads(head), tokens, out[:, index : index + 1])

    @property
    def is_on_gpu(self) -> bool:
        """Whether a GPU can copy its heads from their ``views``."""
        return isinstance(self.original, DeviceSource) and self.original.in_order

    @property
    def array(self) -> Any:
        """A copy with all repeated heads. The original must be on the current GPU."""
        return cast("DeviceSource", self.original).array.repeat(self._times, axis=1)

    def views(self, batch: Range, heads: Range, tokens: Range) -> Iterator[tuple[slice, Any]]:
        """Yield a block in parts, because no stride leads through repeated heads.

        A part is a slice of the block's heads, and the view of the original that has them.
        """
        for index in range(min(self._times, len(heads))):
            first = (heads.start + index) // self._times
            count = ceil_div(len(heads) - index, self._times)
            yield slice(index, None, self._times), self.original.view(batch, Range(first, first + count), tokens)

    def prefetch(self, batch: Range, heads: Range, tokens: Range) -> Iterator[None]:
        return self.original.prefetch(batch, self._original_heads(heads), tokens)

    def _original_heads(self, heads: Range) -> Range:
        return Range(heads.start // self._times, ceil_div(heads.stop, self._times))


class DecodedSource(ConvertedSource):
    """A TokenSource with the values that the elements of ``original`` stand for. Errors name ``label``.

    Missing integers are NaN in a block of floats, even if ``dtype`` is an integer type.
    """

    def __init__(self, original: TokenSource, encoding: Encoding, label: str) -> None:
        super().__init__(original, encoding.dtype)
        self.encoding = encoding
        self._label = label
        self.has_cache = original.has_cache
        self.column_unit = original.column_unit
        self.holds_integers = encoding.holds_integers
        self.has_fill_values |= bool(encoding.fills)
        self.description = ", ".join(filter(None, (self._how_read, str(encoding))))
        # Blocks are decoded in boxes that the processor's cache holds, whatever the size of the chunks.
        self._small_grid = self._new_grid(None, has_room=False)

    @lazy_attribute
    def content_key(self) -> Hashable | None:
        key = self.original.content_key
        return None if key is None else (key, self.encoding)

    def as_integers(self) -> DecodedSource:
        """Return it with an integer type, if it ``holds_integers``."""
        return DecodedSource(self.original, self.encoding.as_integers(), self._label)

    def use_large_reads(self, *, has_room: bool) -> None:
        super().use_large_reads(has_room=has_room)
        self._small_grid = self._new_grid(None, has_room=has_room)

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        """That of the original, or the flags of a box, which are made after its buffer is freed.

        Elements that a block cannot hold are read into a box, and decoded from there.
        """
        original_bytes = self.original.staging_bytes(compute_dtype)
        if self.encoding.decodes_in_place:
            return max(original_bytes, DECODING_FLAGS * self._small_grid.box_bytes // BOX_ITEMSIZE)
        elements = self._grid.box_bytes // BOX_ITEMSIZE
        decoding_bytes = elements * (self.dtype.itemsize + DECODING_FLAGS)
        return elements * self.original.dtype.itemsize + max(original_bytes, decoding_bytes)

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        check_widening(self.dtype, out.dtype, self._label)
        if self.encoding.decodes_in_place:
            self.original.read(batch, heads, tokens, out)
            for _, target in self._small_grid.targets(batch, heads, tokens, out):
                self.encoding.decode(target, target, self._label)
            return
        encoding = self.encoding if out.dtype.kind in "iu" else self.encoding.as_floats()
        for box, target in self._grid.targets(batch, heads, tokens, out):
            stored = np.empty(target.shape, self.original.dtype)
            self.original.read(*box, stored)
            copy_elements(target, encoding.decoded(stored, self._label))
            del stored  # before the next box is allocated: the plan counts one

    def read_columns(self, batch: Range, heads: Range, tokens: Range, columns: Range) -> np.ndarray:
        encoding = self.encoding.as_floats() if self.has_fill_values else self.encoding
        return encoding.decoded(self.original.read_columns(batch, heads, tokens, columns), self._label)

    def column_staging_bytes(self, columns: int) -> int:
        decoding_bytes = columns * (self.original.dtype.itemsize + DECODING_FLAGS)
        return self.original.column_staging_bytes(columns) + decoding_bytes


def decoded(source: TokenSource, encoding: Encoding | None, label: str) -> TokenSource:
    """Return ``source`` with its ``encoding`` applied."""
    return source if encoding is None else DecodedSource(source, encoding, label)


def copy_converted(out: np.ndarray, elements: np.ndarray) -> None:
    """Copy ``elements`` to ``out``, as a ``ConvertedSource`` of that type reads them."""
    if out.dtype == np.bool_ != elements.dtype:
        out[...] = as_booleans(elements)
        return
    try:
        with np.errstate(over="raise"):
            copy_elements(out, elements)
    except FloatingPointError:  # all were copied, but some have become infinite. Clipping takes several times as long
        largest = np.finfo(out.dtype).max
        with np.errstate(invalid="ignore"):  # signaling NaN
            np.clip(elements, -largest, largest, out=out, where=np.isfinite(elements))


def as_booleans(wide: np.ndarray) -> np.ndarray:
    """Return the numbers of a mask as booleans. Raises ArgumentError unless all are 0 or 1."""
    least = wide.min()
    if np.isnan(least):
        remedy = "To hide their keys, open it with xarray, and pass variable == 1."
        sentence = "it has missing elements"
        raise ArgumentError("mask", "missing elements", "0 or 1 for each pair", remedy, sentence=sentence)
    if least < 0 or wide.max() > 1:
        remedy = (
            "Pass booleans, such as mask != 0. Numbers to add to the scores are a bias; ids need cqsa.segments, and"
            " indices of keys np.isin(np.arange(Nk), mask)."
        )
        raise ArgumentError("mask", f"the integer {least if least < 0 else wide.max():.0f}", "only 0 and 1", remedy)
    return wide == 1


def converted(source: TokenSource, dtype: np.dtype, argument: str) -> TokenSource:
    """Return ``source`` with elements of ``dtype``."""
    if source.dtype == dtype:
        return source
    if isinstance(source, DeviceSource):  # a converted copy on the GPU would be outside the budget
        logger.warning("%s is converted through the host; it is faster to pass %s on the GPU", argument, dtype.name)
        source.synchronize()
    return ConvertedSource(source, dtype)


def unrepeated(source: TokenSource) -> TokenSource:
    """Return the source with each head only once, as the CPU kernel takes it."""
    return source.original if isinstance(source, RepeatedHeads) else source


def as_given(source: TokenSource) -> TokenSource:
    """Return the source of the values in their own type: decoded, but not converted for a call."""
    is_converted = isinstance(source, ConvertedSource) and not isinstance(source, DecodedSource)
    return as_given(cast("ConvertedSource", source).original) if is_converted else source


def unconverted(source: TokenSource) -> TokenSource:
    """Return the token source before all conversions: that of the stored elements, or of patches."""
    return unconverted(source.original) if isinstance(source, ConvertedSource) else source
