"""CQS Divide as a public function, for programs that compute the tasks themselves."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import overload

from .calls.arguments import checked_integer
from .cover import CqsCover
from .planner.enumeration import MAX_CHUNKS
from .scoring.masking.intervals import Full
from .scoring.ranges import Cut
from .system.units import counted
from .system.untraced import untraced

# The cover multiplies tokens by chunks in int64.
MAX_TOKENS = (1 << 62) // MAX_CHUNKS


@dataclass(frozen=True, slots=True)
class Task:
    """One task of CQS Divide, from `divide`. It needs no result of another task.

    Attributes
    ----------
    chunks : tuple of slice
        The tokens that the task loads, in ascending order.
    pairs : tuple of (slice, slice)
        The blocks of scores that the task computes, as ``(queries, keys)``. Both slices are among ``chunks``. Pairs
        with the same queries are adjacent.
    """

    chunks: tuple[slice, ...]
    pairs: tuple[tuple[slice, slice], ...]


class Division(Sequence[Task]):
    """The tasks of CQS Divide, returned by `divide`: a sequence that makes each `Task` when it is asked for.

    A slice of it, such as ``tasks[worker::workers]``, is again such a sequence.
    """

    def __init__(self, cover: CqsCover, indices: range) -> None:
        self._cover = cover
        self._indices = indices

    def __len__(self) -> int:
        return len(self._indices)

    @overload
    def __getitem__(self, index: int) -> Task: ...
    @overload
    def __getitem__(self, index: slice) -> Division: ...
    def __getitem__(self, index: int | slice) -> Task | Division:
        if isinstance(index, slice):
            return Division(self._cover, self._indices[index])
        try:
            task = self._cover.task(self._indices[index])
        except IndexError:
            raise IndexError(f"there is no task {index} in a division of {counted(len(self), 'task')}") from None
        # All pairs of a chunk share one slice object: a task may have a million pairs, but only a thousand chunks.
        chunks = {chunk.start: chunk.slice for chunk in sorted({*task.query_ranges(), *task.key_ranges()})}
        pairs = ((chunks[step.queries.start], chunks[keys.start]) for step in task.steps() for keys in step.keys)
        return Task(tuple(chunks.values()), tuple(pairs))

    def __repr__(self) -> str:
        cut = self._cover.queries
        whole = f"{counted(cut.tokens, 'token')} in {counted(cut.parts, 'chunk')}"
        return f"<Division of {whole}: {counted(len(self), 'task')}>"


@untraced
def divide(tokens: int, chunks: int) -> Division:
    """Divide all pairs of ``tokens`` tokens into independent tasks, by CQS Divide.

    `attention` does this by itself. Use ``divide`` to study the method, or to run it with your own kernel.

    .. versionadded:: 0.9.0

    Parameters
    ----------
    tokens : int
        The length of the sequence, from 1 to 2**42.
    chunks : int
        The number of chunks, and of tasks, from 1 to 2**20. The lengths of the chunks differ by at most one token.

    Returns
    -------
    Division
        A sequence of ``chunks`` tasks. Each (query, key) pair of tokens is in exactly one of the ``pairs`` of one
        `Task`. A task is made when it is asked for, in a time that does not depend on ``tokens``.

    Raises
    ------
    ArgumentError
        If an argument is not an integer, or is out of range.

    See Also
    --------
    statistics : Compute the partial result of one pair of chunks.
    merge : Combine two partial results.

    Notes
    -----
    A task loads about ``sqrt(chunks)`` chunks if ``chunks`` is ``p**2 + p + 1`` for a prime power ``p``: 7, 13, 21,
    31, 57, 73, 91 and so on. For other numbers, it loads about a quarter more. With more chunks than tokens, the empty
    chunks are left out, so a task may have no pairs.

    For causal attention, pass ``mask=cqsa.causal(offset=queries.start - keys.start)`` to `statistics`.

    References
    ----------
    Bian and Akey, Stream-CQSA, arXiv 2604.20819.

    Examples
    --------
    The first of seven tasks loads three chunks, and computes seven of their nine pairs:

    >>> import numpy as np, cqsa_arrays as cqsa
    >>> tasks = cqsa.divide(700, 7)
    >>> tasks[0].chunks
    (slice(0, 100, None), slice(100, 200, None), slice(300, 400, None))
    >>> [(queries.start, keys.start) for queries, keys in tasks[0].pairs]
    [(0, 0), (0, 100), (0, 300), (100, 0), (100, 300), (300, 0), (300, 100)]

    Merging the partial results of all tasks gives exact attention:

    >>> q, k, v = np.random.default_rng(0).standard_normal((3, 700, 16))
    >>> partial = {}  # for each chunk of queries, by its first token
    >>> for task in tasks:
    ...     for queries, keys in task.pairs:
    ...         block = cqsa.statistics(q[queries], k[keys], v[keys])
    ...         if queries.start in partial:
    ...             block = cqsa.merge(partial[queries.start], block)
    ...         partial[queries.start] = block
    >>> out = np.concatenate([partial[start].output() for start in sorted(partial)])
    >>> np.allclose(out, cqsa.attention(q, k, v))
    True
    """
    tokens = checked_integer(tokens, "tokens", 1, "Pass the length of the sequence, such as len(q).", MAX_TOKENS)
    chunks = checked_integer(chunks, "chunks", 1, "Good numbers are 7, 13, 21, 31 and 57.", MAX_CHUNKS)
    cut = Cut(tokens, chunks, tile=1)
    return Division(CqsCover(cut, cut, Full()), range(chunks))
