"""The hook of the CUDA kernels, which turns products into scores: its text in C++, and the numbers that it reads."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ...scoring.attention import Attention
from ...scoring.expressions.derivative import derivative
from ...scoring.expressions.formula import PRODUCT, SQUARE
from ...scoring.expressions.tree import Node, of_tokens, substituted
from ...scoring.masking.condition import Condition
from ...scoring.scores.score import Distance, DotProduct, Score
from ...system.caches import plan_cache
from ...system.errors import ArgumentError
from ...system.gpu_scope import USE_THE_CPU
from .call import CONSTANTS, ELEMENT_KINDS

# Operations that can make a score -inf, which hides the key. Constants beyond the range of float32 can do so too.
_HIDING = ("divide(", "log_of(", "exp_of(")
_LARGEST = float(np.finfo("f4").max)
# ``PairAt::entry`` clamps an index to this size, and adds the start of its table in a 32-bit integer.
MAX_TABLE_LENGTH = 1 << 29
MAX_TABLE_ENTRIES = 1 << 31
_NAMES = {"sqrt": "root", "tanh": "tanh_of", "exp": "exp_of", "log": "log_of", "multiply": "multiply_by"}
_NAMES |= {"and": "multiply_by", "or": "maximum", "not": "is_zero"}


@dataclass(slots=True)
class ScoreCode:
    """A C++ expression of ``x`` and ``at`` (see score.cuh), and the constants, head numbers and tables it reads.

    If ``cap`` is the index of a constant, the score is that constant times the tanh of the expression.
    """

    text: str = ""
    cap: int | None = None
    constants: list[float] = field(default_factory=list)
    by_head: list[Any] = field(default_factory=list)
    by_token: list[Any] = field(default_factory=list)
    reads_tokens: bool = False


@plan_cache(maxsize=64)
def code_of(score: Score) -> ScoreCode:
    """Return the code that turns products, or the squares of distances, into ``score``."""
    code = ScoreCode()
    match _node_of(score):
        case "multiply", ("tanh", argument), float() as cap:
            code.cap = _index_of(code.constants, cap)
            code.text = _text(argument, code)
        case node:
            code.text = _text(node, code)
    return code


def slope_of(score: Score) -> str:
    """Return the expression of the derivative with respect to ``x``. It reads the numbers of ``code_of(score)``."""
    code = code_of(score)
    node = _node_of(score)
    if score.formula is None:  # one kernel serves all scales and caps
        node = substituted(node, {number: _text(number, code) for number in code.constants})
    # Fill all slots for constants, so that the derivative's further constants become literals in the code.
    taken = code.constants if score.formula is not None else []
    return _text(derivative(node, "x"), replace(code, constants=taken + [math.nan] * CONSTANTS))


def _node_of(score: Score) -> Node:
    """Return ``score`` as a tree of ``x``."""
    node = substituted(score.node, {SQUARE: "x"})
    match score, node:
        case DotProduct(scale, cap), (outer, ("tanh", _), factor) if cap:  # one product less for each pair
            return outer, ("tanh", ("multiply", "x", scale / cap)), factor
        case DotProduct(scale), _:
            return substituted(node, {PRODUCT: ("multiply", "x", scale)})
    return node


def _text(node: Node, code: ScoreCode) -> str:
    """Return the C++ expression of ``node``, and add the numbers and tables that it reads to ``code``."""
    tokens = of_tokens(node)
    if tokens is not None:
        code.reads_tokens = True
        return "at.tokens({},{},{})".format(*tokens)
    match node:
        case "head" | ("table", "head", _):
            return f"at.of_head({_index_of(code.by_head, node)})"
        case str():
            return node
        case ("table", index, table):
            code.reads_tokens = True
            return "at.entry({},{},{},{})".format(_index_of(code.by_token, table), *of_tokens(index) or ())
        case (str() as name, *arguments):
            return f"{_NAMES.get(name, name)}({','.join(_text(argument, code) for argument in arguments)})"
        case float() if node in code.constants or len(code.constants) < CONSTANTS:  # further ones become literals
            return f"at.constant({_index_of(code.constants, node)})"
    return f"REAL({float(node)!r})"  # type: ignore[arg-type]


def hook_of(attention: Attention, pairs: str | None) -> tuple[str, ...]:
    """Return the macros of score.cuh for ``attention`` and a bias array of dtype ``pairs``, or None if there is none.

    Plain scaled products need no SCORE, because the kernels compute them without a hook.
    """
    score = attention.score
    bias = attention.bias
    selects = isinstance(attention.mask, Condition)
    if score.is_product and bias is None and pairs is None:
        return ("SELECTS",) if selects else ()
    code = code_of(score)
    has_huge_constant = any(abs(constant) > _LARGEST for constant in code.constants)
    may_read_infinity = has_huge_constant or not all(table.is_finite for table in code.by_token)
    hides = pairs is not None or may_read_infinity or any(name in code.text for name in _HIDING)
    macros = {
        f"SCORE={code.text}": True,
        "SQUARES": isinstance(score, Distance),
        f"CAP={code.cap}": code.cap is not None,
        f"NEAR={len(code.by_head)}": bias is not None,
        f"PAIRS={ELEMENT_KINDS.get(pairs or '')}": pairs is not None,
        "SELECTS": selects,
        "HIDES": hides,
    }
    return tuple(macro for macro, wanted in macros.items() if wanted)


def is_scored(hook: tuple[str, ...]) -> bool:
    """Whether these macros compute the scores. Otherwise the kernel only scales its products."""
    return any(macro.startswith("SCORE=") for macro in hook)


@dataclass(frozen=True, slots=True)
class NumberLayout:
    """The numbers that a launch reads. Its slot has ``of_head`` numbers for each head, and then the ``factors``.

    The ``table_entries`` follow the last slot, and serve all launches.
    """

    heads: int
    of_head: int
    factors: int
    table_entries: int

    @property
    def slot_size(self) -> int:
        return self.heads * self.of_head + self.factors

    def size(self, slots: int) -> int:
        """Return the elements of this many ``slots`` and of the tables."""
        return slots * self.slot_size + self.table_entries


NO_NUMBERS = NumberLayout(heads=0, of_head=0, factors=0, table_entries=0)


def table_shape(score: Score) -> tuple[int, int]:
    """Return the number of tables of tokens, and the length of the longest, which all of them have on the device.

    Raises ArgumentError if the kernels cannot address them.
    """
    tables = code_of(score).by_token
    length = max(map(len, tables), default=0)
    if length > MAX_TABLE_LENGTH or len(tables) * length > MAX_TABLE_ENTRIES:
        sentence = (
            f"a GPU reads tables of at most {MAX_TABLE_LENGTH} numbers, and {MAX_TABLE_ENTRIES} in all if each counts"
            f" as the longest, but it has {len(tables)} with up to {length}"
        )
        raise ArgumentError("score", "longer tables", "shorter ones", USE_THE_CPU, sentence=sentence)
    return len(tables), length


def layout_of(attention: Attention, heads: int, head_dim: int) -> NumberLayout:
    """Return the layout for a launch with up to ``heads`` heads."""
    code = code_of(attention.score)
    bias = attention.bias
    stored_heads = heads if code.by_head or (bias is not None and bias.heads > 1) else 1
    per_head = len(code.by_head) + (0 if bias is None else bias.numbers.shape[1])
    # Kernels pad vectors up to that length with zeros.
    factors = max(head_dim, 256) if isinstance(attention.score, Distance) else 0
    return NumberLayout(stored_heads, per_head, factors, math.prod(table_shape(attention.score)))


def numbers_of(attention: Attention, layout: NumberLayout, head_dim: int) -> NDArray[np.float64]:
    """Return the numbers of the heads and the factors of ``attention``, as ``layout`` says."""
    score = attention.score
    bias = attention.bias
    code = code_of(score)
    heads = np.arange(layout.heads) + score.first_head
    columns = [heads if node == "head" else node[2].at(heads) for node in code.by_head]
    if bias is not None:
        columns += list(np.broadcast_to(bias.numbers, (layout.heads, bias.numbers.shape[1])).T)
    factors = np.zeros(layout.factors)
    if isinstance(score, Distance):
        factors[:head_dim] = score.factors(head_dim)
    return np.concatenate([np.transpose(columns).ravel(), factors])


def _index_of(items: list[Any], item: Node) -> int:
    """Return the index of ``item`` in ``items``. It is appended if it is missing."""
    if item not in items:
        items.append(item)
    return items.index(item)
