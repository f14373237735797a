"""The inputs and the result of a problem in numbers: shapes and element types. No arrays and no files."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from ..scoring.state_layout import Field
from ..storage.grids.geometry import PatchGeometry
from ..storage.libraries.key_vectors import VectorChunks
from ..storage.sources.inputs import MASKS as MASKS
from ..system.pickles import defaults_for_new_fields

# The inputs that commands and functions can name, if they have moved.
INPUTS = ("q", "k", "v", "bias")


class PieceMemory(NamedTuple):
    """What paging a key vector takes: ``staging_bytes`` during a read, and decoded ``chunks`` between reads."""

    staging_bytes: int
    chunks: VectorChunks


@defaults_for_new_fields
@dataclass(frozen=True, slots=True)
class Operand:
    """One input array as the planner sees it; ``storage.TokenSource`` explains the flags."""

    shape: tuple[int, int, int, int]
    dtype: str
    itemsize: int
    in_place: bool
    token_major: bool
    staging_bytes: int
    held_bytes: int
    description: str
    on_disk: bool = True
    touched_bytes: int = 0
    same_as: str = ""  # an earlier input with the same elements
    # For contiguous data in a file: the size of a window of its memory map, or 0 if it has none.
    window_bytes: int = 0
    # For such data: the reason against a memory map, if there is one.
    map_obstacle: str = ""
    # The bytes that are read for each byte of the input. Patches are made from a smaller array.
    stored_share: float = 1.0
    # This many consecutive heads are the same head of the caller's array, and a block holds it only once.
    head_repeats: int = 1
    # The input's patches, if they only repeat the elements of boxes of cells.
    patches: PatchGeometry | None = None
    # Set for a mask or bias of the keys that can be paged.
    pieces: PieceMemory | None = None

    def along_keys(self) -> Operand:
        """Return a mask or bias of the keys as it is paged: with a token for each key."""
        assert self.pieces is not None
        batch, heads, _, keys = self.shape
        return replace(self, shape=(batch, heads, keys, 1), token_major=False, staging_bytes=self.pieces.staging_bytes)

    @property
    def file_bytes(self) -> int:
        """Bytes to read for one pass over the input; 0 for an array that is used in place."""
        batch, heads, tokens, dim = self.shape
        return 0 if self.in_place else batch * (heads // self.head_repeats) * tokens * dim * self.itemsize

    @property
    def box_share(self) -> float:
        """The bytes that are uploaded for each byte of the input, if a GPU makes patches from boxes of cells."""
        return 1.0 if self.patches is None else self.stored_share


@defaults_for_new_fields
@dataclass(frozen=True, slots=True)
class Result:
    """The result: its element type and its place ("new array", "array" for one of the caller's, or "file").

    ``outputs`` are its arrays. ``holds_states``: unfinished rows may be accumulated in the memory of the first.
    ``on_device``: they are arrays on the computing device. The caller's arrays on disk count as a "file".
    """

    dtype: str
    itemsize: int
    place: Literal["new array", "array", "file"]
    outputs: tuple[Field, ...]
    staging_bytes: int
    description: str
    holds_states: bool = False
    on_device: bool = False
    earlier_bytes: int = 0  # results of earlier passes in host memory
    column_outputs: tuple[Field, ...] = ()
    earlier_device_bytes: int = 0  # results of this and earlier passes that are on a GPU and are not returned
    writer_bytes: int = 0  # what writing the caller's arrays on disk takes, however many threads bring rows

    @property
    def row_scalars(self) -> int:
        """Number of outputs with one number for each row."""
        return sum(output.width is None for output in self.outputs)

    @property
    def row_bytes(self) -> int:
        return sum(output.row_bytes for output in self.outputs)
