"""The attention to compute, as one value. Other packages pass it on; only this one and the kernels look inside."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from ..system.json_text import plain
from ..system.pickles import defaults_for_new_fields
from .masking.base import Mask
from .ranges import Range
from .scores.bias import DistanceBias
from .scores.score import Score, score_from_dict


@defaults_for_new_fields
@dataclass(frozen=True, slots=True)
class Attention:
    """Softmax attention: which keys a query sees, what their scores are, and what the distance of tokens adds to them.

    >>> from cqsa_arrays.scoring.masking.intervals import Causal
    >>> from cqsa_arrays.scoring.scores.score import DotProduct
    >>> attention = Attention(Causal(), DotProduct(0.125))
    >>> attention.to_dict()
    {'mask': {'kind': 'causal', 'offset': 0}, 'scale': 0.125}
    >>> Attention.from_dict(attention.to_dict()) == attention
    True
    """

    mask: Mask
    score: Score
    bias: DistanceBias | None = None
    # Where the padding of the queries begins, if its result differs from that of other rows without keys. There is one
    # number, or one for each batch entry. Kernels do not need it, so parts of the attention lack it.
    query_lengths: tuple[int, ...] = ()
    # The keys of ``to_dict`` that decide the weights.
    facts: ClassVar[tuple[str, ...]] = ("mask", "scale", "softcap", "score", "formula", "distance_bias")

    def work(self, queries: Range, keys: Range) -> int:
        """Return the work of the rectangle, in (row, key) pairs; see ``Mask.work``."""
        return self.mask.work(queries, keys)

    def of(self, batch: int, heads: Range) -> Attention:
        """Return the attention of some heads of a batch entry, which all see the same keys."""
        bias = None if self.bias is None else self.bias.of(heads)
        return Attention(self.mask.of(batch, heads.start), self.score.of(heads), bias)

    def among(self, batch: Range, heads: Range) -> Attention:
        """Return the attention of some batch entries and heads, whose masks may differ."""
        bias = None if self.bias is None else self.bias.of(heads)
        return Attention(self.mask.among(batch, heads), self.score.of(heads), bias)

    def shifted(self, rows: int) -> Attention:
        """Return the attention of the queries from row ``rows`` on, which are then counted from 0."""
        bias = None if self.bias is None else self.bias.shifted(rows)
        return Attention(self.mask.shifted(rows), self.score.shifted(rows), bias)

    def transposed(self) -> Attention:
        """Return the attention of the keys over the queries. The caller transposes mask and bias arrays."""
        bias = None if self.bias is None else self.bias.transposed()
        return Attention(self.mask.transposed(), self.score.transposed(), bias)

    def to_dict(self) -> dict[str, Any]:
        """Return JSON-compatible values, for plans, records and the attributes of outputs."""
        return plain(self.json_record())

    def json_record(self) -> dict[str, Any]:
        """Return ``to_dict`` as a record of ``system.json_text``."""
        bias = {} if self.bias is None else {"distance_bias": self.bias.to_dict()}
        padding = {"query_lengths": list(self.query_lengths)} if self.query_lengths else {}
        return {"mask": self.mask.json_record(), **self.score.to_dict(), **bias, **padding}

    @classmethod
    def from_dict(cls, stored: Mapping[str, Any]) -> Attention:
        """Return the attention that ``to_dict`` described; ``stored`` may have other entries. Raises ValueError."""
        bias = DistanceBias.from_dict(stored["distance_bias"]) if "distance_bias" in stored else None
        lengths = stored.get("query_lengths", [])
        if not isinstance(lengths, list) or not all(type(length) is int and length >= 0 for length in lengths):
            raise ValueError(f"not lengths of queries: {str(lengths)[:200]}")
        return cls(Mask.from_dict(stored.get("mask")), score_from_dict(stored), bias, tuple(lengths))

    def __str__(self) -> str:
        return f"{self.mask}{self.score}" + ("" if self.bias is None else f", {self.bias}")
