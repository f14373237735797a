"""The probe of a kernel: a small hard problem with its score, the float64 result, and the error that rounding allows.

Rows and keys end inside a tile, and the keys go once around the kernel's ring of tiles. Two query heads share their
keys. Masks are data, not code, so a probe has both forms that kernels read: the first launch has two diagonals, and the
second continues its state with bounds for each row. The second row sees no key.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from itertools import product

import ml_dtypes
import numpy as np

from ...scoring.attention import Attention
from ...scoring.definitions import base_of
from ...scoring.expressions.formula import evaluate
from ...scoring.expressions.long_tables import has_long_tables
from ...scoring.expressions.tree import FUNCTIONS, Node, Table, of_tokens, substituted, tables_of
from ...scoring.masking.base import IntervalMask
from ...scoring.masking.intervals import Window, piecewise
from ...scoring.masking.tables import table_of
from ...scoring.ranges import Range
from ...scoring.scores.bias import DistanceBias
from ...scoring.scores.score import Distance, DotProduct, Score
from .call import PART_UNIT
from .score import code_of, hook_of
from .variant import FEW, FEW_PLAIN, ONE_FACTOR, Variant

HEADS = 2
# Spans are cut to this many tiles, so that a probe runs the code that adds up the spans of long rows.
SPAN_TILES = 3
# The largest error of a correct kernel, relative to the weighted mean of the values' magnitudes. 16-bit kernels round
# their weights and results, which explains half of their tolerance. A false alarm would lock users out, and wrong code
# misses by far more.
TOLERANCES = {"float16": 2.0**-9, "bfloat16": 2.0**-6, "float32": 1e-5, "float64": 1e-12}
# A row whose scores have a larger uncertainty than this says nothing about the kernel.
MAX_UNCERTAINTY = 0.01
# More entries than a probe has tokens.
_TABLE_ENTRIES = 1 << 13
_ROWS_AT_ONCE = 32
# Longer vectors run the same code as those of about this length: more than 1024 coordinates, and a second slice.
_LONG_HEAD_DIM = 1024 + 128
_LONG_VALUE_DIM = 256 + 128
_APPROXIMATED = ("exp", "log", "tanh")  # the other operations of a formula round as NumPy does


@dataclass(frozen=True, slots=True, eq=False)
class Probe:
    """Arrays with the axes (1, heads, tokens, dim), and the keys and mask of each launch."""

    q: np.ndarray
    k: np.ndarray
    v: np.ndarray
    bias: np.ndarray | None
    attention: Attention
    launches: tuple[tuple[Range, IntervalMask], ...]
    shown: np.ndarray | None  # for a kernel that selects pairs

    @property
    def real(self) -> np.dtype:
        """The type of the kernel's arithmetic."""
        return np.dtype("f8" if self.q.dtype == np.float64 else "f4")

    def visible(self, rows: Range) -> np.ndarray:
        """Return booleans (..., rows, keys): whether the masks show the key to the row."""
        parts = []
        for keys, mask in self.launches:
            low, high = mask.bounds(rows)[..., None]
            key = np.arange(keys.start, keys.stop)
            parts.append((low <= key) & (key < high))
        return np.hstack(parts) & (True if self.shown is None else self.shown[0, :, rows.slice])


@dataclass(frozen=True, slots=True, eq=False)
class Expected:
    """Arrays (heads, rows, Dv + 1): each row's output and log-sum-exp, and the errors allowed; NaN allows any."""

    values: np.ndarray
    allowed: np.ndarray
    is_peaked: bool  # in most rows one key has nearly all the weight, which hides faults at the others

    @property
    def is_conclusive(self) -> bool:
        """Whether most rows see keys and can be judged. A formula may be undefined or too sensitive for the data."""
        return bool(np.isfinite(self.values + self.allowed).all(2).mean() > 0.5)

    @np.errstate(all="ignore")
    def mismatch(self, *results: np.ndarray) -> str:
        """Describe what is wrong with ``results`` (1, heads, rows, ...), such as out and lse; "" if nothing is."""
        actual = np.dstack([result[0].astype("f8") for result in results])
        is_close = np.abs(actual - self.values) <= self.allowed
        wrong = ~(is_close | (actual == self.values) | np.isnan(self.allowed))
        if not wrong.any():
            return ""
        example = f"{actual[wrong][0]:.9g} instead of {self.values[wrong][0]:.9g}"
        return f"{wrong.any(2).sum()} of {wrong[..., 0].size} rows differ from float64, such as {example}"


def make_probe(
    variant: Variant, head_dim: int, value_dim: int, attention: Attention, pairs: str | None, *, divided: bool
) -> tuple[Probe, Expected]:
    """Return the probe of ``variant``, compiled for ``attention`` and a bias of type ``pairs``, and its result.

    With ``divided``, the second launch has enough keys for two parts, which the merging kernel combines.
    """
    rng = np.random.default_rng(0)
    # Shorten long vectors, but keep their incomplete end.
    head_dim = min(head_dim, _LONG_HEAD_DIM + head_dim % 128)
    value_dim = min(value_dim, _LONG_VALUE_DIM + value_dim % 128)
    # The keys of a thread block's tile. In the kernels for few rows, each warp has its own ``block_keys``.
    tile = max(32, variant.block_keys * (variant.warps if variant.source in (FEW, FEW_PLAIN) else 1))
    # The odd numbers make rows and keys end inside a tile.
    rows = variant.block_rows + 7
    border = tile + 5  # between the keys of the two launches
    keys = border + (PART_UNIT if divided else 2 * SPAN_TILES * tile) + 13
    # In the second launch, each row sees all but a few keys at both ends.
    low, high = border + rng.integers(0, 9, rows), keys - rng.integers(0, 21, rows)
    high[1] = low[1]  # the second row sees no key
    launches = (
        (Range(0, border), Window(rows // 2, 0, offset=-2)),
        (Range(border, keys), piecewise(table_of(np.arange(rows), low, high))),
    )
    shown = _shown(rows, keys, tile) if "SELECTS" in variant.hook else None
    dims = head_dim, value_dim
    return random_probe(rng, variant, dims, attention, pairs, rows=rows, launches=launches, shown=shown)


def random_probe(
    rng: np.random.Generator,
    variant: Variant,
    dims: tuple[int, int],
    attention: Attention,
    pairs: str | None,
    *,
    rows: int,
    launches: tuple[tuple[Range, IntervalMask], ...],
    shown: np.ndarray | None,
) -> tuple[Probe, Expected]:
    """Return a probe with these visible pairs, whose random vectors have the lengths ``dims``, and its result."""
    head_dim, value_dim = dims
    keys = max(launched.stop for launched, _ in launches)
    attention = _like(attention, head_dim, has_one_factor=ONE_FACTOR in variant.hook)
    q = rng.standard_normal((1, HEADS, rows, head_dim))
    k = rng.standard_normal((1, 1, keys, head_dim))
    if code_of(attention.score).cap is not None:  # scores far below the cap take another branch
        q[0, 1] /= 3
    v = rng.standard_normal((1, 1, keys, value_dim)).astype(variant.element)
    bias = None if pairs is None else _bias(rng, (1, 1, rows, keys), pairs)
    # Try several scales and signs of the data: a formula may need another range of its variable, or positive products.
    fallback = None
    for factor, signs in product((1, 2.0**-3, 2.0**-7, 2.0**3), (np.positive, np.abs)):
        spread = factor * _spread(attention.score, head_dim)
        # np.positive keeps the signs, and np.abs makes all products positive.
        queries, points = (signs(spread * vectors).astype(variant.element) for vectors in (q, k))
        probe = Probe(queries, points, v, bias, attention, launches, shown)
        expected = _expected(probe)
        if expected.is_conclusive and not expected.is_peaked:
            return probe, expected
        if expected.is_conclusive and fallback is None:
            fallback = probe, expected
    return fallback or (probe, expected)


def _like(attention: Attention, head_dim: int, *, has_one_factor: bool) -> Attention:
    """Return an attention that compiles to the same code, with numbers that suit the probe if such are known.

    The verdict must hold for all numbers. So it must not rest on a scale that makes all weights equal, or all but one
    of them 0.
    """
    score = attention.score
    bias = attention.bias
    if score.formula is None and isinstance(score, Distance):
        score = Distance(score.kind, tuple(np.linspace(0.7, 1.4, 1 if has_one_factor else head_dim).tolist()))
    elif isinstance(score, Distance):
        score = replace(score, bandwidth=score.bandwidth[:head_dim])
    elif score.formula is None and isinstance(score, DotProduct):
        score = DotProduct(head_dim**-0.5, 3.0 if score.softcap else score.softcap)
    if score.formula is not None:
        score = replace(score, formula=_with_probe_tables(score.formula))
    if bias is not None:
        table = np.random.default_rng(2).standard_normal((HEADS, 9))
        bias = DistanceBias(np.hstack([[[-0.02, -0.01], [-0.03, -0.005]], table]), first=-4)
    similar = Attention(attention.mask, score, bias)
    same_code = hook_of(similar, None) == hook_of(attention, None)  # equal constants share their place
    return similar if same_code else replace(similar, score=attention.score)


def _with_probe_tables(formula: Node) -> Node:
    """Replace long tables, which no budget of a probe counts, and those whose NaN or infinities would spoil it."""
    replacements = {}
    for number, table in enumerate(tables_of(formula)):
        if table.is_finite and not (has_long_tables(formula) and len(table) > _TABLE_ENTRIES):
            continue
        numbers = np.resize(table.numbers[:_TABLE_ENTRIES], _TABLE_ENTRIES + number)  # the lengths keep them distinct
        numbers[~np.isfinite(numbers)] = table.extremes[1]
        if not table.is_finite:
            numbers[-1] = np.inf  # such a table needs other code
        replacements[table] = Table(numbers)
    return substituted(formula, replacements)


def _shown(rows: int, keys: int, tile: int) -> np.ndarray:
    """Return a mask for each head.

    The first shows whole tiles, which kernels do not mask. The second hides the first, the last and an inner tile,
    which they skip.
    """
    shown = np.random.default_rng(3).random((1, HEADS, rows, keys), "f4") < 0.8
    shown[..., ::3, : keys // 2] = False
    shown[0, 0, :, 2 * tile : 4 * tile] = True
    shown[0, 1, :, : 2 * tile + 9] = False
    shown[0, 1, :, -tile:] = False
    shown[0, 1, :, 3 * tile : 4 * tile] = False
    return shown


def _spread(score: Score, head_dim: int) -> float:
    """Return the standard deviation of coordinates at which the scores of a row differ by a few units."""
    variance = 2 / max(abs(score.scale), 2.0**-16) if isinstance(score, DotProduct) else 1  # float16 must hold them
    return float(np.sqrt(variance / head_dim**0.5))


def _bias(rng: np.random.Generator, shape: tuple[int, ...], dtype: str) -> np.ndarray:
    """Return a random bias that hides some pairs with -inf, and others with the usual large negative number."""
    draw = rng.random(shape, "f4")
    draw[..., ::3, : shape[-1] // 2] = 0.15  # padding: whole tiles are hidden before the first visible key
    bias = rng.standard_normal(shape, "f4").astype(dtype)
    bias[draw < 0.2] = max(-1e9, float(ml_dtypes.finfo(dtype).min))
    bias[draw < 0.1] = -np.inf
    return bias


@np.errstate(all="ignore")
def _expected(probe: Probe) -> Expected:
    """Return the float64 result of ``probe``, and the error allowed in each number.

    The allowed error is the tolerance of the dtype plus the effect of the uncertainty of the scores.
    """
    values = []
    allowed = []
    peaks = []
    v = probe.v[0].astype("f8")
    for rows in Range(0, probe.q.shape[2]).split(_ROWS_AT_ONCE):
        scores, errors = probe_scores(probe, rows)
        lse = np.logaddexp.reduce(scores, axis=2, keepdims=True)
        exponents = np.where(scores == -np.inf, scores, scores - lse)
        weights = np.exp(exponents)
        uncertainty = (np.exp(exponents + errors) - weights).sum(2, keepdims=True)
        uncertainty[~(uncertainty < MAX_UNCERTAINTY)] = np.nan
        tolerance = TOLERANCES[probe.q.dtype.name]
        output_error = tolerance * (weights @ np.abs(v)).max(2, keepdims=True, initial=0)
        output_error += 2 * uncertainty * np.abs(v).max(initial=0)
        peaks.append(weights.max(2) > 0.9)
        values.append(np.dstack([weights @ v, lse]))
        allowed.append(np.dstack([np.repeat(output_error, v.shape[2], 2), tolerance + uncertainty]))
    return Expected(np.hstack(values), np.hstack(allowed), bool(np.hstack(peaks).mean() > 0.5))


def probe_scores(probe: Probe, rows: Range) -> tuple[np.ndarray, np.ndarray]:
    """Return the float64 scores (heads, rows, keys), and by how much those of a sound kernel may differ.

    Each step may add a relative error of ``rounding``. A sum over the coordinates may add more, the longer it is.
    """
    q = probe.q[0, :, rows.slice].astype("f8")
    k = probe.k[0].astype("f8")
    score = probe.attention.score
    query, key = np.arange(rows.start, rows.stop)[:, None], np.arange(k.shape[1])
    rounding = 8 * float(np.finfo(probe.real).eps)
    scores = base_of(score, q, k[0])  # scaled products, or squared distances
    if isinstance(score, Distance):
        if score.kind == "gaussian":
            scores = scores / 2  # the variable of a Gaussian score is half the squared distance
        sizes = scores
    else:
        # Terms may cancel, so the error scales with the sum of their magnitudes.
        sizes = np.abs(base_of(score, np.abs(q), np.abs(k[0])))
    errors = rounding * (1 + q.shape[2] / 128) * sizes
    tokens = {"query": query, "key": key, "head": np.arange(HEADS)[:, None, None]}
    if not score.is_product:  # a distance, a softcap or a formula
        scores, errors = _formula_scores(score, scores, errors, tokens, probe.real)
    errors += rounding * _finite_size(scores)
    by_distance = probe.attention.bias
    if by_distance is not None:
        added = by_distance.at(key - query)
        scores, errors = scores + added, errors + rounding * np.abs(added)
    if probe.bias is not None:
        added = probe.bias[0, :, rows.slice].astype("f8")
        scores, errors = scores + added, errors + rounding * _finite_size(added)
    visible = probe.visible(rows)
    return np.where(visible, scores, -np.inf), np.where(visible, errors, 0)


def _finite_size(scores: np.ndarray) -> np.ndarray:
    """Return the magnitudes that rounding errors scale with: -inf is exact."""
    return np.where(scores == -np.inf, 0, np.abs(scores))


def _formula_scores(
    formula: Score, variable: np.ndarray, error: np.ndarray, tokens: Mapping[str, np.ndarray], real: np.dtype
) -> tuple[np.ndarray, np.ndarray]:
    """Return the float64 values of ``formula`` and their errors, if its ``variable`` is off by at most ``error``.

    The formula is also evaluated in the kernel's arithmetic, at both ends of that range. That finds what derivatives
    miss: comparisons near a tie, overflow and underflow.
    """
    rng = np.random.default_rng(1)
    info = np.finfo(real)

    def as_kernel(value: np.ndarray, operation: str) -> np.ndarray:
        if operation in _APPROXIMATED:
            value = value * (1 + 4 * info.eps * rng.choice([-1, 1], variable.shape))
        return np.where(np.abs(value) < info.tiny, 0, value).astype(real)

    exact = _evaluated(formula.node, {**tokens, formula.variable: variable}, lambda value, _: np.asarray(value, "f8"))
    errors = np.zeros_like(variable)
    for end in (variable - error, variable + error):
        rounded = _evaluated(formula.node, {**tokens, formula.variable: end}, as_kernel)
        errors = np.maximum(errors, np.where(rounded == exact, 0, 2 * np.abs(rounded - exact)))
    return np.broadcast_to(exact, variable.shape), errors


def _evaluated(
    node: Node, variables: Mapping[str, np.ndarray], rounded: Callable[[np.ndarray, str], np.ndarray]
) -> np.ndarray:
    """Evaluate ``node``. Each intermediate result passes through ``rounded``, with the name of its operation."""
    if not isinstance(node, tuple) or node[0] == "table" or of_tokens(node) is not None:
        return rounded(evaluate(node, variables, {})[0], "")
    arguments = (_evaluated(argument, variables, rounded) for argument in node[1:])
    return rounded(FUNCTIONS[node[0]](*arguments), node[0])
