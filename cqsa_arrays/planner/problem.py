"""The attention problem in numbers: shapes, element types, mask and score. No arrays and no files."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict, dataclass
from functools import lru_cache
from itertools import product

import numpy as np

from ..scoring.attention import Attention
from ..scoring.masking.base import Mask
from ..scoring.masking.condition import MAX_ARRAYS, intervals_of
from ..scoring.ranges import Range
from ..scoring.state_layout import StateLayout
from ..system.deprecation import warn_deprecated

# The token axis of each input: blocks of an input are chunks of these tokens. Not every problem has a bias.
QUERIES, KEYS = "queries", "keys"
MASKS = tuple(f"mask{number + 1}" for number in range(MAX_ARRAYS))
OPERANDS = {QUERIES: ("q", "bias", *MASKS), KEYS: ("k", "v")}
INPUTS = ("q", "k", "v", "bias")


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

    @property
    def file_bytes(self) -> int:
        """Bytes to read for one pass over the input; 0 for an array that is used in place."""
        batch, heads, tokens, dim = self.shape
        return 0 if self.in_place else batch * heads * tokens * dim * self.itemsize


@dataclass(frozen=True, slots=True)
class Result:
    """The result: its element type and its place ("new array", "array" for one of the caller's, or "file").

    ``row_scalars`` is the number of scalars per row besides the output vector: 1 with log-sum-exp, 2 for statistics
    (m and l). ``holds_states``: unfinished rows may be accumulated in the result's own memory. ``on_device``: the
    result is an array on the computing device.
    """

    dtype: str
    itemsize: int
    place: str
    row_scalars: int
    staging_bytes: int
    description: str
    holds_states: bool = False
    on_device: bool = False


@dataclass(frozen=True, slots=True)
class Problem:
    """Exact attention of ``q`` (B, Hq, Nq, D) over ``k`` (B, Hk, Nk, D) and ``v`` (B, Hk, Nk, Dv).

    Query head h uses key head ``h // heads_per_key``. ``bias`` (B, Hq, Nq, Nk) is added to the scores, and the boolean
    ``masks`` of that shape are the arrays of ``attention.mask``. Each of their axes may also have length 1.
    """

    q: Operand
    k: Operand
    v: Operand
    result: Result
    compute_dtype: str
    attention: Attention
    bias: Operand | None = None
    masks: tuple[Operand, ...] = ()

    def along(self, tokens: str) -> dict[str, Operand]:
        """The inputs whose token axis is ``QUERIES`` or ``KEYS``, by name."""
        return {name: operand for name, operand in self.named.items() if name in OPERANDS[tokens]}

    @property
    def named(self) -> dict[str, Operand]:
        """All inputs by name."""
        named = {name: operand for name in INPUTS if (operand := getattr(self, name)) is not None}
        return named | dict(zip(MASKS, self.masks, strict=False)) if self.masks else named

    @property
    def operands(self) -> tuple[Operand, ...]:
        return tuple(self.named.values())

    @property
    def keys_in_place(self) -> bool:
        """Whether keys and values are used in place, so that key blocks of any length take no memory."""
        return all(operand.in_place for operand in self.along(KEYS).values())

    @property
    def batch(self) -> int:
        return self.q.shape[0]

    @property
    def heads(self) -> int:
        """Deprecated name of ``query_heads``."""
        warn_deprecated("Problem.heads", "Problem.query_heads")
        return self.query_heads

    @property
    def mask(self) -> Mask:
        """Deprecated name of ``attention.mask``."""
        warn_deprecated("Problem.mask", "Problem.attention.mask")
        return self.attention.mask

    @property
    def scale(self) -> float:
        """Deprecated name of ``attention.score.scale``."""
        warn_deprecated("Problem.scale", "Problem.attention.score.scale")
        return self.attention.to_dict()["scale"]

    @property
    def query_heads(self) -> int:
        return self.q.shape[1]

    @property
    def key_heads(self) -> int:
        return self.k.shape[1]

    @property
    def heads_per_key(self) -> int:
        """Number of query heads that use each key head."""
        return self.query_heads // self.key_heads

    @property
    def query_tokens(self) -> int:
        return self.q.shape[2]

    @property
    def key_tokens(self) -> int:
        return self.k.shape[2]

    @property
    def head_dim(self) -> int:
        return self.q.shape[3]

    @property
    def value_dim(self) -> int:
        return self.v.shape[3]

    @property
    def compute_itemsize(self) -> int:
        return np.dtype(self.compute_dtype).itemsize

    @property
    def bias_dtype(self) -> str | None:
        """The type of the elements of ``bias``, or None if there is none."""
        return None if self.bias is None else self.bias.dtype

    @property
    def state(self) -> StateLayout:
        """Layout of the row states in memory and in files."""
        return StateLayout(self.value_dim, self.compute_dtype)

    @property
    def state_beside_result(self) -> StateLayout:
        """Layout of the states without ``acc`` if the result holds it, else the same as ``state``."""
        return StateLayout(0, self.compute_dtype) if self.result.holds_states else self.state

    @property
    def token_major(self) -> bool:
        """Whether any input stores all heads of a token together, so that reading all heads at once is cheapest."""
        return any(operand.token_major for operand in self.operands)

    @property
    def pairs(self) -> int:
        """Number of visible (query, key) pairs of all query heads."""
        return _visible_pairs(self.attention.mask, self.batch, self.query_heads, self.query_tokens, self.key_tokens)

    @property
    def flops_per_pair(self) -> int:
        """Operations of a (query, key) pair by which its time is estimated: those of the score, too."""
        return 2 * (self.head_dim + self.value_dim) + self.attention.score.extra_flops(self.head_dim)

    @property
    def flops(self) -> int:
        """Floating-point operations of the two matrix products: 2 (D + Dv) per visible pair."""
        return 2 * (self.head_dim + self.value_dim) * self.pairs

    @property
    def file_bytes(self) -> int:
        """Bytes to read for one pass over all inputs."""
        return sum(operand.file_bytes for operand in self.operands)

    @property
    def on_disk_bytes(self) -> int:
        """The part of ``file_bytes`` that comes from files and memory maps."""
        return sum(operand.file_bytes for operand in self.operands if operand.on_disk)

    @property
    def output_bytes(self) -> int:
        """Size of the result."""
        rows = self.batch * self.query_heads * self.query_tokens
        return rows * (self.value_dim * self.result.itemsize + self.result.row_scalars * self.compute_itemsize)

    def to_dict(self) -> dict[str, object]:
        """Return the problem as JSON-compatible values."""
        operands = {name: asdict(operand) for name, operand in self.named.items()}
        return {
            **operands,
            "result": asdict(self.result),
            "compute_dtype": self.compute_dtype,
            **self.attention.to_dict(),
        }


@lru_cache(maxsize=64)  # needed by every price estimate of a problem
def _visible_pairs(mask: Mask, batch: int, heads: int, queries: int, keys: int) -> int:
    masks = batch if mask.by_batch else 1, heads if mask.by_head else 1
    distinct = Counter(intervals_of(mask).of(*each) for each in product(*map(range, masks)))
    visible = sum(count * one.work(Range(0, queries), Range(0, keys)) for one, count in distinct.items())
    return batch * heads // (masks[0] * masks[1]) * visible
