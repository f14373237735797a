"""The order of points that are sorted in space, and how results return to the caller's order."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ...scoring.scores.score import Score
from ...storage import ArraySink, OutputFile, RawFile, Sink
from ...storage.base import rows as stored
from ...storage.sources.inputs import Inputs
from ...system.gpu_scope import is_cupy, scope_of, to_host
from ...system.lazy_loading import LazyModule
from ..inputs.file_arrays import Array
from ..inputs.reading import Resources, each_block
from ..inputs.scratch import ScratchFile
from .permutation import PLACE_BYTES, PlacedRows, new_permutation, share_of

if TYPE_CHECKING:
    import cupy
else:
    cupy = LazyModule("cupy")

# A thread that restores an output gets at least this much of it, and of the memory. With less, its writes are short.
THREAD_BYTES = 2 << 20


class Scores(NamedTuple):
    """A score with its tables as the caller has ``asked`` for it, and with these ``in_order``."""

    asked: Score
    in_order: Score


class Outputs(NamedTuple):
    """The ``sizes`` of the outputs to restore, in bytes, and their ``shapes`` (batch, heads, tokens).

    Heads are restored one at a time, unless they ``are_interleaved`` in a file.
    """

    sizes: Mapping[str, int]
    shapes: Mapping[str, tuple[int, ...]]
    are_interleaved: bool

    def file_bytes(self, spare_bytes: int, resources: Resources) -> int:
        """Return the size of the scratch file that an ``Order`` with these ``spare_bytes`` needs to restore them."""
        file_bytes = 0
        for name, size_bytes in self.sizes.items():
            batch, heads, tokens = self.shapes[name]
            heads_at_once = heads if self.are_interleaved else 1
            part_bytes = size_bytes * heads_at_once // (batch * heads)
            if part_bytes > _room_bytes(spare_bytes, resources):
                file_bytes = max(file_bytes, part_bytes + PLACE_BYTES * heads_at_once * tokens)
        return file_bytes


def _room_bytes(spare_bytes: int, resources: Resources) -> int:
    return max(spare_bytes, resources.slice_bytes)


@dataclass(frozen=True, eq=False)
class Order:
    """The sorted ``inputs`` of a call, and the order in which they are sorted.

    ``arrays`` has the elements of each input as (batch, heads, tokens, dim), also those of a mask or bias of the keys.
    ``queries`` and ``keys`` (batch, heads, tokens) hold the caller's index of the token at each place. ``outputs`` says
    of each output whether it lies along the keys. Restoring an output uses ``spare_bytes`` of memory, and a file in
    ``scratch`` if it does not fit. ``reads`` lists the bytes that restoring has read.

    If there are ``hidden_windows``, int32 (batch, heads, 2), the kernel must hide that ``HiddenWindow`` of each head.
    If the score has tables of the tokens, ``scores`` has it in both orders, unless strips gather their entries.
    """

    inputs: Inputs
    arrays: Mapping[str, Array]
    queries: Array
    keys: Array
    outputs: Mapping[str, bool]
    resources: Resources
    scratch: str | None
    scores: Scores | None = None
    spare_bytes: int = 0
    reads: list[int] = field(default_factory=list)
    hidden_windows: np.ndarray | None = None

    @property
    def bytes_read(self) -> int:
        """The bytes read so far besides the caller's inputs: for sorting, from sorted copies, and for restoring."""
        return sum(self.reads) + self.inputs.bytes_read

    def of_output(self, name: str) -> Array:
        """Return the order in which an output is computed."""
        return self.keys if self.outputs[name] else self.queries

    def restore(self, sink: Sink) -> None:
        """Put the finished outputs into the caller's order."""
        if isinstance(sink, OutputFile):
            self.restore_file(sink, sink.file)
            return
        assert isinstance(sink, ArraySink)
        scratch = ScratchFile(self.scratch)
        for name, array in sink.arrays.items():
            with scope_of(array):
                bits = array.view(f"u{array.itemsize}")  # CuPy cannot copy every element type
                for head in np.ndindex(array.shape[:2]):
                    rows = bits[head] if array.ndim == 4 else bits[head][:, None]
                    self._restore_array(self.of_output(name)[head], rows, scratch)
        self.reads.append(scratch.bytes_read)

    def restore_file(self, output: OutputFile, file: RawFile) -> None:
        """Put the outputs in ``file``, which is that of ``output`` or a copy of it, into the caller's order."""
        scratch = ScratchFile(self.scratch)  # one for all: to overwrite a file takes a third of the time to extend it
        for order, data_set in zip(map(self.of_output, self.outputs), output.data_sets, strict=True):
            for batch, heads, tokens in data_set.blocks(order.shape[2]):
                [extent] = data_set.runs(batch, heads, tokens)
                orders = [order[batch.start, head] for head in range(heads.start, heads.stop)]
                self._restore_heads(orders, data_set, extent.position, file, scratch)
        self.reads.append(scratch.bytes_read)

    def _restore_array(self, order: Array, array: Any, scratch: ScratchFile) -> None:
        xp = cupy if is_cupy(array) else np

        def read(tokens: Range) -> PlacedRows:
            return PlacedRows(order[tokens.slice], to_host(array[tokens.slice]))

        def write(places: Range, vectors: np.ndarray) -> None:
            array[places.slice] = xp.asarray(vectors.view(array.dtype))

        max_threads = self.resources.threads if xp is np else 1  # only this thread has the GPU's stream
        self._restore(len(order), 1, array.shape[1] * array.itemsize, read, write, scratch, max_threads)

    def _restore_heads(
        self, orders: list[Array], data_set: stored.Rows, position: int, file: RawFile, scratch: ScratchFile
    ) -> None:
        """Restore the heads that are stored together at ``position``; in most files, that is one head.

        Interleaved heads are restored together, so that each byte is read once.
        """
        heads = len(orders)
        vector_bytes = data_set.row_bytes // heads

        def read(tokens: Range) -> PlacedRows:
            vectors = np.empty((len(tokens), heads, vector_bytes), np.uint8)
            file.read_into(vectors, position + tokens.start * data_set.row_bytes)
            self.reads.append(vectors.nbytes)
            if heads == 1:
                return PlacedRows(orders[0][tokens.slice], vectors)
            places = np.stack([order[tokens.slice] for order in orders], axis=1, dtype=np.int64)
            places *= heads
            places += np.arange(heads)
            return PlacedRows(places, vectors)

        def write(places: Range, vectors: np.ndarray) -> None:
            file.write_from(vectors, position + places.start * vector_bytes)

        self._restore(len(orders[0]), heads, vector_bytes, read, write, scratch, self.resources.threads)

    def _restore(
        self,
        tokens: int,
        heads: int,
        vector_bytes: int,
        read: Callable[[Range], PlacedRows],
        write: Callable[[Range, np.ndarray], None],
        scratch: ScratchFile,
        max_threads: int,
    ) -> None:
        """Permute ``tokens * heads`` vectors in place. All are read before the first is written."""
        block_tokens = max(1, self.resources.slice_bytes // (heads * max(8, vector_bytes)))
        room_bytes = _room_bytes(self.spare_bytes, self.resources)
        threads = max(1, min(max_threads, min(room_bytes, tokens * heads * vector_bytes) // THREAD_BYTES))
        permutation = new_permutation(tokens * heads, vector_bytes, room_bytes, threads, scratch)

        def read_share(thread: int) -> Iterator[PlacedRows]:
            for some in each_block(share_of(tokens, thread, threads), block_tokens):
                self.resources.advance(0)
                yield read(some)

        def write_share(thread: int) -> None:
            for places, vectors in permutation.in_order(thread):
                for some in self.resources.slices(len(places), vector_bytes):
                    write(some.shifted(places.start), vectors[some.slice])
                self.resources.advance(0)

        self.resources.map(permutation.add, map(read_share, range(threads)))
        self.resources.map(write_share, range(threads))
