"""Scores: a scaled dot product or a squared distance, and one expression of it."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Self

import numpy as np

from ..expressions.formula import OPERATIONS, PRODUCT, SQUARE, cost_of
from ..expressions.long_tables import has_long_tables, host_bytes
from ..expressions.records import from_json, to_json
from ..expressions.tree import TRANSPOSED, Node, nodes_of, of_tokens, shifted, substituted
from ..ranges import Range
from ..recipes import Rebuildable

DISTANCES: Mapping[str, Node] = {"gaussian": ("negative", SQUARE), "laplacian": ("negative", ("sqrt", SQUARE))}


@dataclass(frozen=True, kw_only=True)
class Score(Rebuildable, ABC):
    """The expression ``node`` of ``variable``, which kernels compute from the vectors of a pair.

    A user's ``formula`` replaces the built-in expression. In it, the heads of the call count from ``first_head``.
    """

    formula: Node | None = None
    first_head: int = 0
    variable: ClassVar[str]

    def __setstate__(self, state: dict[str, Any] | list[Any]) -> None:
        if isinstance(state, list):  # release 2f2028e pickled a list of the fields
            state = vars(type(self)(*state))
        vars(self).update(state)

    @property
    @abstractmethod
    def node(self) -> Node:
        """The expression."""

    @property
    def is_product(self) -> bool:
        """Whether scores are scaled products and nothing else, as every kernel computes them."""
        return self.formula is None and self.node == PRODUCT

    def extra_flops(self, head_dim: int) -> int:
        """Return the operations for each pair beside those of a dot product."""
        return cost_of(self.node) + (2 * head_dim - 1 if self.variable == SQUARE else 0)

    def of(self, heads: Range) -> Self:
        """Return the score of some heads, which are then counted from 0."""
        return self if self.formula is None else replace(self, first_head=self.first_head + heads.start)

    def shifted(self, rows: int) -> Self:
        """Return the score of the queries from row ``rows`` on, which are then counted from 0."""
        return replace(self, formula=shifted(self.formula, rows) if self.formula else self.formula)

    def transposed(self) -> Self:
        """Return the score with queries and keys exchanged."""
        return replace(self, formula=substituted(self.formula, TRANSPOSED) if self.formula else self.formula)

    def to_dict(self) -> dict[str, Any]:
        """Return JSON-compatible values, which ``score_from_dict`` reads."""
        return {"formula": {"node": to_json(self.node), "of": self.variable, "scale": getattr(self, "scale", 1.0)}}

    def __str__(self) -> str:
        return "" if self.formula is None else f", a formula of {self.variable}"


@dataclass(frozen=True)
class DotProduct(Score):
    """A score of ``s = scale * q . k``: by default s itself, or ``softcap * tanh(s / softcap)``."""

    scale: float
    softcap: float | None = None
    variable: ClassVar[str] = PRODUCT

    @property
    def node(self) -> Node:
        if self.softcap is None:
            return PRODUCT if self.formula is None else self.formula
        return "multiply", ("tanh", ("multiply", PRODUCT, 1 / self.softcap)), float(self.softcap)

    def to_dict(self) -> dict[str, Any]:
        if self.formula is not None:
            return super().to_dict()
        return {"scale": self.scale} | ({} if self.softcap is None else {"softcap": self.softcap})

    def __str__(self) -> str:
        return super().__str__() if self.softcap is None else f", softcap {self.softcap:.6g}"


@dataclass(frozen=True)
class Distance(Score):
    """A score that depends on the distance between a query and a key, returned by `gaussian` and `laplacian`."""

    # With s the squared distance in units of the bandwidth, the "gaussian" score is -s / 2 and the "laplacian" is
    # -sqrt(s). Distances are computed from the differences of coordinates. Expanding them as |q|^2 - 2 q . k + |k|^2
    # loses all digits when the bandwidth is much smaller than the coordinates.
    kind: str = "formula"
    bandwidth: tuple[float, ...] = (1.0,)  # one for all coordinates, or one for each
    # The units that the bandwidth was given in. A call compares them with those of its points, and then drops them.
    units: tuple[Any, ...] = field(default=(), compare=False, repr=False, kw_only=True)
    variable: ClassVar[str] = SQUARE

    @property
    def node(self) -> Node:
        return DISTANCES[self.kind] if self.formula is None else self.formula

    def factors(self, head_dim: int) -> np.ndarray:
        """Return what the difference of each coordinate is multiplied by. They include the Gaussian's half."""
        unit = math.sqrt(0.5) if self.kind == "gaussian" else 1.0
        return np.full(head_dim, [unit / width for width in self.bandwidth])

    def to_dict(self) -> dict[str, Any]:
        if self.formula is not None:
            return super().to_dict()
        return {"score": {"kind": self.kind, "bandwidth": list(self.bandwidth)}}

    def __str__(self) -> str:
        if self.formula is not None:
            return super().__str__()
        width = f"{self.bandwidth[0]:.6g}" if len(self.bandwidth) == 1 else f"{len(self.bandwidth)} coordinates"
        return f", {self.kind} of bandwidth {width}"


def table_bytes(score: Score, compute_dtype: str) -> int:
    """Return the host memory that the budget counts for the tables of ``score``; 0 unless they are long."""
    return host_bytes(score.node, compute_dtype) if has_long_tables(score.formula) else 0


def score_from_dict(stored: Mapping[str, Any]) -> Score:
    """Return the score that ``to_dict`` described; ``stored`` may have other entries. Raises ValueError."""
    facts = {name: stored[name] for name in ("scale", "softcap", "score", "formula") if name in stored}
    match facts:
        case {"formula": {"node": tree, "of": str() as variable, "scale": float() as scale, **more}, **others}:
            node = from_json(tree, (variable, "query", "key", "head"), OPERATIONS)
            # A table is indexed by the head, or by tokens with factors of at most 1, such as key - query.
            indices = [of_tokens(index) for _, index, _ in nodes_of(node, "table") if index != "head"]
            readable = all(tokens and max(map(abs, tokens[:2])) == 1 for tokens in indices)
            if readable and variable in (PRODUCT, SQUARE) and math.isfinite(scale) and not (more or others):
                return DotProduct(scale, formula=node) if variable == PRODUCT else Distance(formula=node)
        case {"score": {"kind": str() as kind, "bandwidth": [_, *_] as widths, **more}}:
            if kind in DISTANCES and all(map(_is_positive, widths)) and not more:
                return Distance(kind, tuple(widths))
        case {"scale": float() as scale} if "score" not in facts and math.isfinite(scale):
            softcap = facts.get("softcap")
            if softcap is None or _is_positive(softcap):
                return DotProduct(scale, softcap)
    raise ValueError(f"not a score: {str(facts)[:200]}")


def _is_positive(number: object) -> bool:
    return type(number) is float and 0 < number < math.inf
