"""Hash the elements of an input: either sampled blocks, or all of them.

Both hashes cover the stored elements in logical order, so they do not depend on how a dataset is read. They do not
include the layout, the element type or the shape. An array that is read in boxes has the same hashes as its tokens
would have in a ``layout``, which by default is its ``recorded_layout``.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from hashlib import sha256

import numpy as np

from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div
from ...system.maps import allocate
from ..base.chunk_grid import ChunkGrid
from ..base.layout import Layout, Shape4
from ..boxes.records import RecordedAxes, hashed_dtype, head_digests, read_samples, recorded_layout, recorded_source
from ..libraries.key_vectors import KeyVectors, has_key_pieces
from ..reading.chunked_tokens import ChunkedTokens
from ..sources.box_source import BoxSource
from ..sources.source import Source, TokenSource

BLOCKS = 64
# Of these, a look at the sizes of the elements takes this many.
FEW_BLOCKS = 8
"""Number of sampled blocks."""

BLOCK_TOKENS = 16
"""Number of consecutive tokens in each."""

BLOCK_ELEMENTS = 1 << 14
"""Largest number of elements in a block, unless a single token has more, as in the row of a bias."""

BORDER_PAIRS = 4
BORDER_BATCHES = 3
"""The first and last tokens are sampled in BORDER_PAIRS evenly spaced (batch, head) pairs, and in the first and last
heads of BORDER_BATCHES batch entries."""

GOLDEN_RATIO = 0.618
"""The golden ratio less 1. Its multiples, modulo 1, are spread evenly, however many there are."""

MAX_JOINED_HEADS = 1024
"""Short sequences that the hash of all elements reads at once. The hash of each takes half a KiB."""

Check = Callable[[], None]
"""Called repeatedly during a long hash. Raises an exception to stop it."""


def never_stop() -> None:
    """A ``Check`` that never stops a hash."""


@dataclass(frozen=True, slots=True)
class HeadBlock:
    """Consecutive tokens of one head."""

    batch: int
    head: int
    tokens: Range


def few_blocks(source: TokenSource, dtype: np.dtype) -> Iterator[np.ndarray]:
    """Yield FEW_BLOCKS of the ``sample_blocks`` of ``source``, each (tokens, dim) of ``dtype``."""
    blocks = sample_blocks(source.shape)
    for block in blocks[:: ceil_div(len(blocks), FEW_BLOCKS)]:
        rows = np.empty((1, 1, len(block.tokens), source.shape[3]), dtype)
        source.read(Range(block.batch, block.batch + 1), Range(block.head, block.head + 1), block.tokens, rows)
        yield rows[0, 0]


@lru_cache(maxsize=16)
def sample_blocks(shape: Shape4) -> list[HeadBlock]:
    """Choose the blocks to sample from an input of logical ``shape``, in the order of their tokens.

    An input of at most 64 blocks, counting those of all heads, is sampled whole. Otherwise the first and last tokens
    of some heads are sampled, and one block in each of several equal sections of the token axis. The position of a
    block in its section is fixed but looks random, and the head changes from one section to the next.

    >>> [len(sample_blocks((1, heads, tokens, 64))) for heads, tokens in ((1, 100), (1, 10**9), (16, 10**5))]
    [7, 64, 64]
    """
    batch, heads, tokens, dim = shape
    pairs = batch * heads  # the number of (batch entry, head) pairs
    max_tokens = min(BLOCK_TOKENS, max(1, BLOCK_ELEMENTS // max(1, dim)))
    # Each sample is a range of tokens, and the flat index of a (batch, head) pair.
    if pairs * tokens <= BLOCKS * max_tokens:
        samples = {(block_tokens, pair) for block_tokens in Range(0, tokens).split(max_tokens) for pair in range(pairs)}
    else:
        length = min(tokens, max_tokens)
        ends = (Range(0, length), Range(tokens - length, tokens))
        samples = {(block_tokens, pair) for block_tokens in ends for pair in _border_pairs(batch, heads)}
        sections = BLOCKS - len(samples)  # the blocks that remain after the ends are sampled, one in each section
        pair_stride = _stride(pairs)
        for section in range(sections):
            low = tokens * section // sections
            high = tokens * (section + 1) // sections
            possible_starts = max(1, high - low - length + 1)
            start = min(low + random_number(section) % possible_starts, tokens - length)
            samples.add((Range(start, start + length), section * pair_stride % pairs))
    return [HeadBlock(*divmod(pair, heads), block_tokens) for block_tokens, pair in sorted(samples)]


def _border_pairs(batch: int, heads: int) -> set[int]:
    """Choose the (batch, head) pairs whose first and last tokens are sampled, as flat indices.

    Some are evenly spaced; the others are the first and last heads of some batch entries.
    """
    pairs = np.linspace(0, batch * heads - 1, BORDER_PAIRS).astype(int).tolist()
    firsts = [heads * b for b in np.linspace(0, batch - 1, BORDER_BATCHES).astype(int).tolist()]
    return {*pairs, *firsts, *(first + heads - 1 for first in firsts)}


def _stride(pairs: int) -> int:
    """A step, modulo ``pairs``, that visits every pair before it repeats, and keeps consecutive ones far apart."""
    step = max(1, round(GOLDEN_RATIO * pairs))
    while math.gcd(step, pairs) > 1:
        step += 1
    return step


def random_number(number: int) -> int:
    """A large number that looks random, the same on every machine and with every version of NumPy."""
    return int.from_bytes(sha256(b"block %d" % number).digest()[:8])


def scattered_blocks(shape: Shape4) -> list[HeadBlock]:
    """Choose further blocks for a batch of so many heads that ``sample_blocks`` may reach only the first of them.

    Each of as many equal sections of the heads has one block. Its batch entry and its tokens look random.
    """
    batch, heads, tokens, dim = shape
    if batch == 1 or heads <= BLOCKS // 2 or 0 in shape:
        return []
    length = min(tokens, BLOCK_TOKENS, max(1, BLOCK_ELEMENTS // dim))
    blocks = set()
    for section in range(BLOCKS):
        rest, entry = divmod(random_number(section), batch)
        rest, start = divmod(rest, tokens - length + 1)
        blocks.add((Range(start, start + length), entry, (heads * section + rest % heads) // BLOCKS))
    return [HeadBlock(entry, head, block_tokens) for block_tokens, entry, head in sorted(blocks)]


def sampled_hash(source: Source, check: Check = never_stop, layout: Layout | None = None) -> str:
    """SHA-256 of the elements of the sampled blocks."""
    stored = _stored(source)
    return _hash_of_blocks(stored, layout, sample_blocks(_logical_shape(stored, layout)), check)


def spread_hash(source: Source, check: Check = never_stop, layout: Layout | None = None) -> str:
    """SHA-256 of the elements of the scattered blocks; "" if there are none. Records before 0.6.0 lack it."""
    stored = _stored(source)
    blocks = scattered_blocks(_logical_shape(stored, layout))
    return _hash_of_blocks(stored, layout, blocks, check) if blocks else ""


def _stored(source: Source) -> TokenSource | BoxSource:
    """Return the source of the stored elements. Boxes are read from their temporary copy, if ``source`` has one."""
    stored = recorded_source(source) if isinstance(source, BoxSource) else source.innermost
    assert isinstance(stored, (TokenSource, BoxSource))
    return stored


def _recorded_axes(source: BoxSource, layout: Layout | None) -> RecordedAxes:
    return RecordedAxes(source.shape, layout or recorded_layout(source.shape))


def _logical_shape(source: TokenSource | BoxSource, layout: Layout | None) -> Shape4:
    return _recorded_axes(source, layout).logical_shape if isinstance(source, BoxSource) else source.shape


def _hash_of_blocks(
    source: TokenSource | BoxSource, layout: Layout | None, blocks: list[HeadBlock], check: Check
) -> str:
    digest = sha256(str(source.identity.get("encoding", "")).encode())  # another scale gives other values
    if isinstance(source, BoxSource):
        axes = _recorded_axes(source, layout)
        boxes = (axes.box_of(block.batch, block.head, block.tokens) for block in blocks)
        elements = (sample.astype(hashed_dtype(source), copy=False) for sample in read_samples(source, boxes, check))
        samples: Iterator[bytes | memoryview] = (axes.logical(sample).tobytes() for sample in elements)
    elif has_key_pieces(source):  # a block is the whole vector of its head
        samples = (piece for block in blocks for piece in _bytes_of_vector(source, block.batch, block.head, check))
    else:
        samples = _bytes_of_blocks(source, blocks, check)
    for sample in samples:
        digest.update(sample)
    return digest.hexdigest()


def _bytes_of_vector(source: TokenSource, batch: int, head: int, check: Check) -> Iterator[memoryview]:
    """Yield the bytes of one head of a source that ``has_key_pieces``, a piece at a time."""
    for piece in KeyVectors(source).pieces(batch, head):
        check()
        yield np.ascontiguousarray(piece, source.dtype).view(np.uint8).data


def _bytes_of_blocks(source: TokenSource, blocks: list[HeadBlock], check: Check) -> Iterator[bytes]:
    """Yield the bytes of each block. Blocks that share cells, such as a compressed chunk, are read together."""
    # Blocks are read group by group, but hashed in their own order. So the bytes of a block wait for all earlier ones.
    unhashed = blocks[::-1]  # a stack, with the next block on top
    bytes_by_block: dict[HeadBlock, bytes] = {}
    for group in _group_by_cells(blocks, _sampled_cell(source)):
        check()
        batch = _covering_range([block.batch for block in group])
        heads = _covering_range([block.head for block in group])
        tokens = Range(min(block.tokens.start for block in group), max(block.tokens.stop for block in group))
        elements = stored_bytes(source, batch, heads, tokens)
        for block in group:
            index = block.batch - batch.start, block.head - heads.start, block.tokens.within(tokens)
            bytes_by_block[block] = elements[index].tobytes()
        while unhashed and unhashed[-1] in bytes_by_block:
            yield bytes_by_block.pop(unhashed.pop())


def _sampled_cell(source: TokenSource) -> Shape4:
    """Return the unit whose blocks are read together. In chunks without filters, each block is cheaper alone."""
    if isinstance(source, ChunkedTokens) and not source.decodes_whole_chunks and source.chunk_cache is None:
        return 1, 1, 1, source.shape[3]
    return source.cell


def _group_by_cells(blocks: list[HeadBlock], cell: Shape4) -> list[list[HeadBlock]]:
    """Group the blocks that lie in the same cells of a source."""
    batch_step, head_step, token_step, _ = cell
    groups: dict[tuple[int, ...], list[HeadBlock]] = {}
    for block in blocks:
        first_cell = block.tokens.start // token_step
        last_cell = (block.tokens.stop - 1) // token_step
        key = block.batch // batch_step, block.head // head_step, first_cell, last_cell
        groups.setdefault(key, []).append(block)
    return list(groups.values())


def _covering_range(numbers: list[int]) -> Range:
    return Range(min(numbers), max(numbers) + 1)


def full_hash(source: Source, check: Check = never_stop, layout: Layout | None = None) -> str:
    """SHA-256 of the SHA-256 of each head's elements. Calls ``check`` about once for every MiB."""
    stored = _stored(source)
    if isinstance(stored, BoxSource):
        digests: Iterable[bytes] = head_digests(stored, _recorded_axes(stored, layout), check)
    elif has_key_pieces(stored):
        digests = _digests_of_vectors(stored, check)
    else:
        digests = _digests_of_tokens(stored, check)
    whole = sha256()
    for digest in digests:
        whole.update(digest)
    return whole.hexdigest()


def _digests_of_vectors(source: TokenSource, check: Check) -> Iterator[bytes]:
    """Like ``_digests_of_tokens``, for a source that ``has_key_pieces``."""
    for batch, head in np.ndindex(source.shape[:2]):
        head_hash = sha256()
        for piece in _bytes_of_vector(source, batch, head, check):
            head_hash.update(piece)
        yield head_hash.digest()


def _digests_of_tokens(source: TokenSource, check: Check) -> Iterator[bytes]:
    """Yield the SHA-256 of each head of each batch entry, in C order."""
    batch, heads, tokens, _ = source.shape
    # Whole cells are read, so that each chunk is decoded once. All heads of a box are therefore hashed side by side.
    grid = ChunkGrid(source.shape, source.cell, source.dtype.itemsize, token_major=source.token_major)
    batch_step, head_step, tokens_per_read, _ = grid.joined(MAX_JOINED_HEADS).box
    for entries in Range(0, batch).split(batch_step):
        digests = [b""] * (len(entries) * heads)
        for head_range in Range(0, heads).split(head_step):
            hashes = {index: sha256() for index in np.ndindex(len(entries), len(head_range))}
            for token_range in Range(0, tokens).split(tokens_per_read):
                check()
                elements = stored_bytes(source, entries, head_range, token_range)
                for index, head_hash in hashes.items():
                    head_hash.update(elements[index].data)
                del elements  # before the next cells are read
            for (entry, head), head_hash in hashes.items():
                digests[entry * heads + head_range.start + head] = head_hash.digest()
        yield from digests


def stored_bytes(source: TokenSource, batch: Range, heads: Range, tokens: Range) -> np.ndarray:
    """The bytes of a block as stored: (batch, heads, tokens, bytes of a vector), in C order."""
    shape = len(batch), len(heads), len(tokens), source.shape[3]
    # For a sampled block, ``allocate`` would take longer to map memory than the read takes.
    block = np.empty(shape, source.dtype) if math.prod(shape) <= BLOCK_ELEMENTS else allocate(shape, source.dtype)
    if isinstance(source, ChunkedTokens) and source.chunk_cache is not None and not source.is_tall:
        source.read_uncached(batch, heads, tokens, block)  # the cache would hide a change
    else:
        source.read(batch, heads, tokens, block)
    return block.view(np.uint8)
