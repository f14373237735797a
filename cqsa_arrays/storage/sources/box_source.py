"""The interface through which boxes of an array are read, wherever it is stored."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator

import numpy as np

from ..base.tiles import Box, Shape, split, tile_shape, whole
from ..metadata.encoding import Encoding
from .converted import DECODING_FLAGS
from .source import Source, WrappedSource


class BoxSource(Source):
    """An array of ``shape`` that is read box by box. Several threads may read at the same time.

    ``Argument.boxes`` chooses the subclass.
    """

    shape: Shape
    # The box of whole chunks that is best read at once. None if any box is read as cheaply as its size suggests.
    tile: Shape | None = None
    is_plain_c_array = False  # whether the caller passed a plain array in C order; see ``records.hashed_dtype``
    holds_integers = False  # whether attributes have turned integers into floats, only to make room for NaN

    @property
    def box_dtype(self) -> np.dtype:
        """The type that ``read`` returns: ``dtype``, unless that is an integer type and elements may be missing."""
        if self.has_fill_values and self.dtype.kind in "iu":
            return np.promote_types(self.dtype, np.float32)
        return self.dtype

    @property
    def undecoded(self) -> BoxSource:
        """The source of the stored numbers, to which no attributes are applied."""
        return self

    @abstractmethod
    def read(self, box: Box) -> np.ndarray:
        """Return the elements of ``box``, in any memory order. It may be a view of the array: do not change it.

        Raises StorageError if the file was truncated or cannot be read.
        """

    def read_tile(self, box: Box) -> np.ndarray:
        """Like ``read``, for a box within one ``tile`` or ``large_tile``, which is read at once."""
        return self.read(box)

    def staging_bytes(self, elements: int) -> int:
        """Maximum bytes that reading a box of this many ``elements`` uses besides that box and ``held_bytes``."""
        return 0

    def prefetch(self, box: Box) -> Iterator[None]:
        """Read this box into the system's page cache, a part in each iteration, without mapping it."""
        return iter(())

    def large_tile(self, spare_bytes: int) -> Shape | None:
        """Return the largest tile that can be read with ``spare_bytes``; None if ``tile`` is as fast."""
        return None

    def small_boxes(self) -> Iterator[Box]:
        """Yield boxes that hold each element once, for a single pass over the array."""
        return split(whole(self.shape), self.tile or tile_shape(self.shape, self.box_dtype.itemsize))


class WrappedBoxes(WrappedSource, BoxSource):
    """A BoxSource that reads from another, its ``original``. A subclass implements ``read``."""

    original: BoxSource

    def __init__(self, original: BoxSource) -> None:
        self.original = original
        self.shape = original.shape
        self.dtype = original.dtype
        self.tile = original.tile
        self.holds_integers = original.holds_integers
        self.description = original.description
        self.content_key = original.content_key
        self.take_facts_of(original)


class DecodedBoxes(WrappedBoxes):
    """A BoxSource with the values that the elements of ``original`` stand for. Errors name ``label``."""

    def __init__(self, original: BoxSource, encoding: Encoding, label: str) -> None:
        super().__init__(original)
        self.encoding = encoding
        self._label = label
        self.dtype = encoding.dtype
        self.holds_integers = encoding.holds_integers
        self.has_fill_values |= bool(encoding.fills)
        self.description = ", ".join(filter(None, (original.description, str(encoding))))
        if original.content_key is not None:
            self.content_key = original.content_key, encoding

    @property
    def undecoded(self) -> BoxSource:
        return self.original

    def read(self, box: Box) -> np.ndarray:
        encoding = self.encoding.as_floats() if self.has_fill_values else self.encoding
        return encoding.decoded(self.original.read(box), self._label)

    def staging_bytes(self, elements: int) -> int:
        """The stored elements, with what reading them takes, or else with the flags of decoding them."""
        stored_bytes = elements * self.original.box_dtype.itemsize
        return stored_bytes + max(self.original.staging_bytes(elements), DECODING_FLAGS * elements)

    def prefetch(self, box: Box) -> Iterator[None]:
        return self.original.prefetch(box)


def decoded_boxes(source: BoxSource, encoding: Encoding | None, label: str) -> BoxSource:
    """Return ``source`` with its ``encoding`` applied."""
    return source if encoding is None else DecodedBoxes(source, encoding, label)
