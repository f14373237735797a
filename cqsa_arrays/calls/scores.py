"""Check the arguments that say what is computed: score, scale and a bias."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from numbers import Real
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from ..engine import Inputs
from ..planner.reduction import Reduction
from ..scoring.attention import Attention
from ..scoring.expressions.formula import MAX_ENTRIES, PRODUCT, SQUARE, leaves_float32
from ..scoring.expressions.tracing import check_tables, trace
from ..scoring.expressions.tree import Node, Table, nodes_of, variables_of
from ..scoring.masking.intervals import Full
from ..scoring.ranges import Range
from ..scoring.scores.bias import DistanceBias
from ..scoring.scores.score import Distance, DotProduct, Score
from ..storage import HostSource, TokenSource, as_floats, describe_argument, is_on_gpu
from ..storage.integrity.content import sample_blocks
from ..storage.libraries.key_vectors import along_keys, has_key_pieces
from ..storage.libraries.wrappers import mask_of
from ..storage.metadata.advice import number_advice
from ..storage.sources.converted import as_given
from ..system.arithmetic import ceil_div
from ..system.errors import ArgumentError
from ..system.units import counted
from .advice import refuse_uncalled, score_advice
from .arguments import compute_dtype, shown

# Scores q.k up to this size must stay finite when they are scaled: 1024 products of 2048 and 2048.
MODERATE_SCORE = 2.0**32
# Within this factor of 1, (1 / bandwidth)^2 and (difference / bandwidth)^2 stay finite in float32, for moderate points.
MAX_FLOAT32_BANDWIDTH = 2.0**40
# Up to this size of a bias, scores in float32 keep four decimals.
MODERATE_BIAS = 2.0**10
# The sample of a bias has about this many elements of an array in memory, and this many blocks of any other.
SAMPLE_ELEMENTS = 1 << 18
SAMPLE_BLOCKS = 8
_MAX_FLOATS = {name: float(np.finfo(name).max) for name in ("float32", "float64")}
_DEFAULT_SCALE = "Leave it out for 1 / sqrt(head_dim)."


def resolve_score(score: Any, scale: ArrayLike | None, softcap: float | None, inputs: Inputs) -> Score:
    """Return the score that the arguments describe, by default the scaled dot product. Raises ArgumentError."""
    if score is None:
        if _has_axes(scale):  # a scale for each head
            return _score_of_scales(scale, _checked_softcap(softcap), inputs)
        factor = resolve_scale(scale, inputs.q.shape[3], compute_dtype(inputs.q.dtype))
        return DotProduct(factor, _checked_softcap(softcap))
    if callable(score):
        refuse_uncalled(score, "score")  # such as cqsa.gaussian without its bandwidth
        return _resolve_formula(score, scale, softcap, inputs)
    if not isinstance(score, Distance):
        expected = "cqsa.gaussian(...), cqsa.laplacian(...) or a function"
        raise ArgumentError("score", shown(score), expected, score_advice(score))
    if scale is not None:
        remedy = "Leave it out. The bandwidth sets how fast the weights fall."
        sentence = "a score by distance takes no scale"
        raise ArgumentError("scale", "a scale beside a score by distance", "one of them", remedy, sentence=sentence)
    if softcap is not None:
        remedy = "Leave it out. Such scores are never above 0."
        sentence = "a score by distance takes no softcap"
        raise ArgumentError("softcap", "a softcap beside a score by distance", "one of them", remedy, sentence=sentence)
    _check_bandwidths(score, inputs)
    return replace(score, units=()) if score.units else score  # so that a pickled plan needs no library of units


def _check_bandwidths(score: Distance, inputs: Inputs) -> None:
    """Raise ArgumentError unless there is one bandwidth, or one for each coordinate, that the arithmetic can hold."""
    head_dim = inputs.q.shape[3]
    if len(score.bandwidth) not in (1, head_dim):
        remedy = _bandwidth_advice(score, inputs)
        found = f"{len(score.bandwidth)} bandwidths"
        sentence = f"it has {len(score.bandwidth)} bandwidths, but the points have {counted(head_dim, 'coordinate')}"
        raise ArgumentError("score", found, f"1 or {head_dim}", remedy, sentence=sentence)
    extreme = [width for width in score.bandwidth if not 1 / MAX_FLOAT32_BANDWIDTH <= width <= MAX_FLOAT32_BANDWIDTH]
    if extreme and inputs.q.dtype != np.float64:
        expected = f"one from 2^-40 to 2^40 for {inputs.q.dtype} points"
        raise ArgumentError("score", f"the bandwidth {extreme[0]:.6g}", expected, "Pass float64 points.")


def _bandwidth_advice(score: Distance, inputs: Inputs) -> str:
    """Return what to pass for a wrong number of bandwidths. If there is one for each token, suggest a formula."""
    advice = "Pass one for each coordinate of the points, or one for all."
    if len(score.bandwidth) == inputs.k.shape[2]:
        token = "key"
    elif len(score.bandwidth) == inputs.q.shape[2]:
        token = "query"
    else:
        return advice
    if score.kind == "laplacian":
        formula = f"-np.sqrt(squared_distance) / h[{token}]"
    else:
        formula = f"-squared_distance / (2 * h[{token}] ** 2)"
    return (
        f"{advice} For one per {token}, make h = cqsa.table(bandwidths), and pass the score"
        f" lambda squared_distance, {token}: {formula}."
    )


def _has_axes(scale: Any) -> bool:
    """Whether ``scale`` is to be read as an array, not as a number."""
    if scale is None or type(scale) is float:
        return False
    describe_argument(scale, "scale").check_open()
    shape = getattr(scale, "shape", None)
    if shape == () and mask_of(scale) is not None and scale.mask:
        raise ArgumentError("scale", "a masked number", "a number that is not masked", _DEFAULT_SCALE)
    if shape or is_on_gpu(scale):
        return True
    try:
        return np.ndim(scale) > 0
    except ValueError:  # NumPy cannot convert it; ``as_floats`` will report why
        return True


def _score_of_scales(scales: Any, softcap: float | None, inputs: Inputs) -> Score:
    """Return the dot product with a scale for each head. Raises ArgumentError if they do not fit."""
    heads = inputs.q.shape[1]
    factors = as_floats(scales, "scale", MODERATE_SCORE)
    if factors.shape != (heads,):
        expected = "a number" if heads == 1 else f"a number, or one for each of the {heads} heads"
        remedy = _DEFAULT_SCALE
        if factors.shape == (inputs.q.shape[3],):
            remedy = "For one factor per coordinate, pass q * scale, and a scale of 1."
        raise ArgumentError("scale", f"an array of shape {factors.shape}", expected, remedy)
    node: Node = ("multiply", PRODUCT, ("table", "head", Table(factors)))
    if softcap is not None:
        node = ("multiply", ("tanh", ("divide", node, softcap)), softcap)
    return DotProduct(1.0, formula=node)


def _resolve_formula(
    function: Callable[..., Any], scale: ArrayLike | None, softcap: float | None, inputs: Inputs
) -> Score:
    """Return the formula of a ``function``. Raises ArgumentError if it has none, or its tables do not fit."""
    node = trace(function)
    if softcap is not None:
        sentence = "it cannot be combined with a score function"
        remedy = "Write the limit into that function."
        raise ArgumentError("softcap", "a softcap beside a formula", "one of them", remedy, sentence=sentence)
    variables = variables_of(node)
    if SQUARE in variables:
        if PRODUCT in variables:
            sentence = f"a score function may use {PRODUCT} or {SQUARE}, but not both"
            raise ArgumentError("score", f"a formula of {PRODUCT} and {SQUARE}", "one of them", sentence=sentence)
        if scale is not None:
            sentence = f"it does not apply to a function of {SQUARE}"
            remedy = "Write the factor into that function."
            raise ArgumentError("scale", f"a scale for {SQUARE}", "none", remedy, sentence=sentence)
    check_tables(node, inputs.lengths, "score")
    _check_entries(node)
    if SQUARE in variables:
        return Distance(formula=node)
    return DotProduct(resolve_scale(scale, inputs.q.shape[3], compute_dtype(inputs.q.dtype)), formula=node)


def _check_entries(node: Node) -> None:
    """Raise ArgumentError if the tables of heads and of differences are too long. Those of tokens have no limit."""
    tables = {table for _, index, table in nodes_of(node, "table") if index not in ("query", "key")}
    entries = sum(map(len, tables))
    if entries > MAX_ENTRIES:
        found = f"{entries} numbers in {counted(len(tables), 'table')}"
        remedy = "The first and the last entry of a table of key - query also apply beyond its ends."
        sentence = f"its tables of heads and of key - query hold {entries} numbers, but the limit is {MAX_ENTRIES}"
        raise ArgumentError("score", found, f"at most {MAX_ENTRIES} numbers in all", remedy, sentence=sentence)


def _checked_softcap(softcap: float | None) -> float | None:
    """Return ``softcap`` as a float. Raises ArgumentError unless it is None or a positive number of moderate size."""
    if softcap is None:
        return None
    is_number = isinstance(softcap, Real) and not isinstance(softcap, bool)
    if not (is_number and 1 / MODERATE_SCORE <= softcap <= MODERATE_SCORE):
        expected = "a positive number, from 2^-32 to 2^32"
        remedy = f"{number_advice(softcap, 'softcap', float)} Leave it out for scores without a limit.".lstrip()
        raise ArgumentError("softcap", shown(softcap), expected, remedy)
    return float(softcap)


def resolve_scale(scale: ArrayLike | None, head_dim: int, compute: str) -> float:
    """Return ``scale``, by default 1 / sqrt(head_dim).

    Raises ArgumentError if it is not a finite number, or makes scores of moderate size infinite in the dtype
    ``compute``.
    """
    if scale is None:
        return head_dim**-0.5
    try:
        factor = float(scale) if isinstance(scale, Real) and not isinstance(scale, bool) else math.nan
    except OverflowError:  # an int that no float can hold
        factor = math.inf
    if not math.isfinite(factor):
        remedy = f"{number_advice(scale, 'scale', float)} {_DEFAULT_SCALE}".lstrip()
        raise ArgumentError("scale", shown(scale), "a finite number", remedy)
    largest = _MAX_FLOATS[compute] / MODERATE_SCORE / math.log2(math.e)  # kernels take powers of 2
    if abs(factor) > largest:
        expected = f"a magnitude of at most {largest:.2g}, because larger scales make scores infinite in {compute}"
        raise ArgumentError("scale", shown(scale), expected, _DEFAULT_SCALE)
    return factor


def checked_bias(bias: DistanceBias | None, heads: int) -> DistanceBias | None:
    """Return ``bias``. Raises ArgumentError if it is a bias for another number of heads."""
    if bias is not None and bias.heads not in (1, heads):
        remedy = "Pass one for each head of q, or one for all."
        found = f"a bias for {bias.heads} heads"
        sentence = f"it is for {bias.heads} heads, but q has {heads}"
        raise ArgumentError("bias", found, f"one for {heads} heads", remedy, sentence=sentence)
    return bias


def exceeds_float32(reduction: Reduction, attention: Attention, inputs: Inputs, *, counts_mask: bool = True) -> bool:
    """Whether the tables of the score or the bias need float64. A log-sum-exp is as coarse as its bias anyway."""
    if leaves_float32(attention.score.formula):
        return True
    return reduction.returns != ("lse",) and has_large_bias(attention, inputs.bias, counts_mask=counts_mask)


def has_large_bias(attention: Attention, array: TokenSource | None, *, counts_mask: bool = True) -> bool:
    """Whether float32 would round away the differences of the bias by distance, or of a sample of the bias ``array``.

    If it ``counts_mask``, entries also count that have weight only where the mask hides all larger ones.
    """
    samples = []
    if attention.bias is not None and attention.bias.table.shape[1] > 1:  # the one entry of ALiBi is 0
        samples.append(attention.bias.table)
    if array is not None and not np.can_cast(as_given(array).dtype, np.float32):
        samples.append(_sampled_rows(as_given(array)))
    return any(_loses_digits(rows, counts_mask and type(attention.mask) is not Full) for rows in samples)


def _loses_digits(rows: np.ndarray, is_masked: bool) -> bool:
    """Whether the largest entry of a row is far from 0. Models hide keys with -1e4, -1e9 or less, which is exempt."""
    if is_masked:
        low = rows[(rows < -16 * MODERATE_BIAS) & (rows > -1e9 / 2)]
        if low.size and (low != low.astype(np.float32)).any():
            return True
    tops = np.fmax.reduce(rows, axis=-1, keepdims=True).astype(np.float64)
    if np.abs(tops).max() <= MODERATE_BIAS:
        return False
    may_be_hidden = (tops == -1e4) | (tops <= -1e9)
    if may_be_hidden.any() and (may_be_hidden & (rows < tops) & (rows / 1.5 > tops)).any():  # the keys differ after all
        return True
    return bool(np.abs(tops[~may_be_hidden]).max(initial=0) > MODERATE_BIAS)


def _sampled_rows(bias: TokenSource) -> np.ndarray:
    """Return some rows from all over ``bias``, or some elements of its only row."""
    if type(bias) is HostSource:
        query_step, key_step = (ceil_div(part.size, SAMPLE_ELEMENTS) for part in (bias.array, bias.array[:, :, 0]))
        return bias.array[:, :, ::query_step, ::key_step]
    source = along_keys(bias) if has_key_pieces(bias) else bias
    blocks = sample_blocks(source.shape)
    samples = []
    for block in blocks[:: ceil_div(len(blocks), SAMPLE_BLOCKS)]:
        sample = np.empty((1, 1, len(block.tokens), source.shape[3]))
        source.read(Range(block.batch, block.batch + 1), Range(block.head, block.head + 1), block.tokens, sample)
        samples.append(sample[..., :: ceil_div(source.shape[3] * SAMPLE_BLOCKS, SAMPLE_ELEMENTS)])
    return np.concatenate(samples, axis=2 if source is bias else None)
