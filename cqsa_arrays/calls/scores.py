"""Check the arguments that say what is computed: mask, scale and biases."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from numbers import Real
from types import FunctionType
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from ..engine import Inputs
from ..scoring.attention import Attention
from ..scoring.distance import DistanceBias
from ..scoring.expression import MOST_ENTRIES, Node, tables_of, trace, variables_of
from ..scoring.formula import PRODUCT, SQUARE, VARIABLES, Formula
from ..scoring.mask import AXES, Mask, numbers
from ..scoring.masks import Causal, Full
from ..scoring.score import Distance, DotProduct
from ..scoring.scores import Score
from ..scoring.visible import Condition, Tokens
from ..storage import ComputedPairs, HostSource, Layout, TokenSource, as_floats, converted, is_on_gpu, read_whole
from ..system.errors import ArgumentError
from .arguments import EXPECTED_MASK, compute_dtype, open_source, shown
from .options import Options

# Scores q.k up to this size must stay finite when they are scaled: 1024 products of 2048 and 2048.
MODERATE_SCORE = 2.0**32
# Squares of 1 / bandwidth, and of differences of points of moderate size times it, stay finite in float32.
MAX_FLOAT32_BANDWIDTH = 2.0**40
_DEFAULT_SCALE = "Leave it out for 1 / sqrt(head_dim)."
_BROADCASTS = "Its axes are (batch, heads, Nq, Nk); the first three may be missing, or have length 1."


def resolve_attention(
    inputs: Inputs,
    *,
    causal: bool,
    mask: Mask | None,
    scale: ArrayLike | None,
    softcap: float | None,
    score: Any,
    bias: DistanceBias | None,
) -> Attention:
    """Return the attention that the arguments of a call describe. Raises ArgumentError if one does not fit."""
    found = _resolve_score(score, scale, softcap, inputs)
    return Attention(resolve_mask(causal, mask, inputs), found, _checked_bias(bias, inputs.q.shape[1]))


def _resolve_score(score: Any, scale: ArrayLike | None, softcap: float | None, inputs: Inputs) -> Score:
    """Return ``score``, by default the dot product. Raises ArgumentError if it does not fit, or beside a ``scale``."""
    head_dim = inputs.q.shape[3]
    if score is None and scale is not None and (is_on_gpu(scale) or np.ndim(scale) > 0):
        return _score_of_scales(scale, _checked_softcap(softcap), inputs)
    if score is None:
        return DotProduct(resolve_scale(scale, head_dim, compute_dtype(inputs.q.dtype)), _checked_softcap(softcap))
    if isinstance(score, FunctionType):
        return _resolve_formula(score, scale, softcap, inputs)
    if isinstance(score, Formula):  # of a job that is resumed
        return score
    if not isinstance(score, Distance):
        expected = "cqsa.gaussian(...), cqsa.laplacian(...) or a function"
        raise ArgumentError("score", shown(score), expected, "Leave it out for scaled dot products.")
    if scale is not None:
        remedy = "Leave scale out: the bandwidth says how fast weights fall."
        raise ArgumentError("scale", "a scale beside a score by distance", "one of them", remedy)
    if softcap is not None:
        remedy = "Leave it out: no score is above 0."
        raise ArgumentError("softcap", "a softcap beside a score by distance", "one of them", remedy)
    if len(score.bandwidth) not in (1, head_dim):
        remedy = "Pass one for each coordinate of the points, or one for all."
        raise ArgumentError("score", f"{len(score.bandwidth)} bandwidths", f"1 or {head_dim}", remedy)
    extreme = [width for width in score.bandwidth if not 1 / MAX_FLOAT32_BANDWIDTH <= width <= MAX_FLOAT32_BANDWIDTH]
    if extreme and inputs.q.dtype != np.float64:
        expected = f"one from 2^-40 to 2^40 for {inputs.q.dtype} points"
        raise ArgumentError("score", f"the bandwidth {extreme[0]:.6g}", expected, "Pass float64 points.")
    return score


def _score_of_scales(scales: Any, softcap: float | None, inputs: Inputs) -> Formula:
    """Return the scaled products of heads with a scale each. Raises ArgumentError if they do not fit."""
    heads, found = inputs.q.shape[1], as_floats(scales, "scale", MODERATE_SCORE)
    if found.shape != (heads,):
        expected = f"a number, or one for each of the {heads} heads"
        raise ArgumentError("scale", f"an array of shape {found.shape}", expected, _DEFAULT_SCALE)
    node: Node = ("multiply", PRODUCT, ("table", "head", tuple(map(float, found))))
    if softcap is not None:
        node = ("multiply", ("tanh", ("divide", node, softcap)), softcap)
    return Formula(node, PRODUCT, 1.0)


def _resolve_formula(
    function: Callable[..., Any], scale: ArrayLike | None, softcap: float | None, inputs: Inputs
) -> Formula:
    """Return the formula of a ``function``. Raises ArgumentError if it has none, or its tables do not fit."""
    node = trace(function, VARIABLES)
    if softcap is not None:
        raise ArgumentError("softcap", "a softcap beside a formula", "one of them", "Write it into the formula.")
    if SQUARE in (found := variables_of(node)):
        if PRODUCT in found:
            raise ArgumentError("score", f"a formula of {PRODUCT} and {SQUARE}", "one of them", "Leave one out.")
        if scale is not None:
            raise ArgumentError("scale", f"a scale for {SQUARE}", "none", "Write it into the formula.")
    (_, heads, queries, dim), keys = inputs.q.shape, inputs.k.shape[2]
    _check_tables(node, {"head": heads, "query": queries, "key": keys}, "score")
    if sum(len(entries) for _, _, entries in tables_of(node)) > MOST_ENTRIES:
        remedy = "Pass them as a bias, which may be any array."
        raise ArgumentError("score", "tables of a formula", f"at most {MOST_ENTRIES} numbers in all", remedy)
    variable = SQUARE if SQUARE in found else PRODUCT
    factor = 1.0 if variable == SQUARE else resolve_scale(scale, dim, compute_dtype(inputs.q.dtype))
    return Formula(node, variable, factor)


def _checked_softcap(softcap: float | None) -> float | None:
    """Return ``softcap`` as a float. Raises ArgumentError unless it is None or a positive number of moderate size."""
    if softcap is None:
        return None
    number = isinstance(softcap, Real) and not isinstance(softcap, bool)
    if not (number and 1 / MODERATE_SCORE <= softcap <= MODERATE_SCORE):
        expected = "a positive number, from 2^-32 to 2^32"
        raise ArgumentError("softcap", shown(softcap), expected, "Leave it out for scores without a limit.")
    return float(softcap)


def resolve_mask(causal: bool, mask: Mask | None, inputs: Inputs) -> Mask:
    """Return the mask given by ``causal`` or ``mask``. Raises ArgumentError for both, and for one that does not fit."""
    if not isinstance(causal, (bool, np.bool_)):
        remedy = "For an offset pass mask=cqsa.causal(offset=...)."
        raise ArgumentError("causal", shown(causal), "True or False", remedy)
    if mask is None:
        return Causal() if causal else Full()
    if causal:
        raise ArgumentError("causal", "both causal=True and mask=", "one of them", "Leave causal out.")
    (batch, heads, queries, _), (_, _, keys, _) = inputs.q.shape, inputs.k.shape
    for axis, fitting, number in zip(AXES, mask.sizes, (batch, heads, queries, keys), strict=True):
        if not fitting.start <= number < fitting.stop:
            expected = f"one for q {inputs.q.shape} and k {inputs.k.shape}"
            raise ArgumentError("mask", f"a mask for {numbers(fitting)} {axis}", expected, "Make it for these arrays.")
    return mask


def sized(mask: Any, inputs: Inputs) -> Any:
    """Return ``mask``; if it is a condition, as a mask for these ``inputs``, or as a boolean for each pair.

    Raises ArgumentError if numbers of the condition are too large, or its tables do not fit.
    """
    if not isinstance(mask, Condition):
        return mask
    (batch, heads, queries, _), (_, _, keys, _) = inputs.q.shape, inputs.k.shape
    _check_tables(mask.node, {"head": heads, "query": queries, "key": keys}, "mask")
    for _, other in mask.combined:
        resolve_mask(False, other, inputs)
    found = mask.mask(batch, heads, Tokens(queries, keys))
    if found is not None:
        return found
    shape = batch if mask.depends_on("batch") else 1, heads if mask.depends_on("head") else 1, queries, keys
    return ComputedPairs(shape, mask.shown(keys), "a condition, computed for all pairs")


def _check_tables(node: Any, lengths: Mapping[str, int], argument: str) -> None:
    """Raise ArgumentError unless every table of ``node`` has a number for each token or head."""
    for _, index, entries in tables_of(node):
        if len(entries) != lengths.get(index, len(entries)):  # tables by difference have any length
            expected = f"{lengths[index]}, one for each {index}"
            remedy = "Pass a longer or shorter one."
            raise ArgumentError(argument, f"a table of {len(entries)} numbers", expected, remedy)


def resolve_scale(scale: ArrayLike | None, head_dim: int, compute: str) -> float:
    """Return ``scale``, by default 1 / sqrt(head_dim).

    Raises ArgumentError if it is not a finite number, or makes scores of moderate size infinite in the dtype
    ``compute``.
    """
    if scale is None:
        return head_dim**-0.5
    try:
        found = float(scale) if isinstance(scale, Real) and not isinstance(scale, bool) else math.nan
    except OverflowError:  # an int that no float can hold
        found = math.inf
    if not math.isfinite(found):
        raise ArgumentError("scale", shown(scale), "a finite number", _DEFAULT_SCALE)
    largest = float(np.finfo(compute).max) / MODERATE_SCORE / math.log2(math.e)  # kernels take powers of 2
    if abs(found) > largest:
        expected = f"a finite number of at most {largest:.2g} in size: larger ones make scores infinite in {compute}"
        raise ArgumentError("scale", shown(scale), expected, _DEFAULT_SCALE)
    return found


def _checked_bias(bias: DistanceBias | None, heads: int) -> DistanceBias | None:
    """Return ``bias``. Raises ArgumentError if it is a bias for another number of heads."""
    if bias is not None and bias.heads not in (1, heads):
        remedy = "Pass one for each head of q, or one for all."
        raise ArgumentError("bias", f"a bias for {bias.heads} heads", f"one for {heads} heads", remedy)
    return bias


def no_values(k: TokenSource) -> TokenSource:
    """Return values without elements for the keys ``k``, where only the log-sum-exp is wanted."""
    return HostSource(np.empty((*k.shape[:3], 0), k.dtype), Layout("bhnd"), "no values")


def open_pairs(inputs: Inputs, mask: Any, bias: Any, options: Options) -> TokenSource | None:
    """Open the array that is added to the scores of all pairs: ``bias``, or a boolean ``mask``. None if neither is one.

    Raises ArgumentError or StorageError if it cannot be used with the ``inputs``.
    """
    arrays = {
        "mask": None if isinstance(mask, Mask) else mask,
        "bias": None if isinstance(bias, DistanceBias) else bias,
    }
    given = {name: array for name, array in arrays.items() if array is not None}
    if not given:
        return None
    if len(given) == 2:
        remedy = "Hide keys in the bias: np.where(mask, bias, -np.inf)."
        raise ArgumentError("mask", "an array, and another as bias", "one of them", remedy)
    [(name, array)] = given.items()
    if isinstance(array, DistanceBias):
        raise ArgumentError("mask", "a bias", EXPECTED_MASK, "Pass it as the bias.")
    if isinstance(array, ComputedPairs):
        return array
    if isinstance(array, np.ndarray) and array.shape[-1:] == (1,):
        array = read_whole(array, name)  # broadcasting would drop a mask
        array = np.broadcast_to(array, (*array.shape[:-1], inputs.k.shape[2]))
    source = open_source(array, name, None, options)
    _check_fits(source, name, inputs)
    compute = np.dtype(compute_dtype(inputs.q.dtype))
    usable = source.dtype.kind not in "iu" and source.dtype.isnative and np.can_cast(source.dtype, compute, "safe")
    return source if usable else converted(source, compute, name)


def _check_fits(source: TokenSource, name: str, inputs: Inputs) -> None:
    """Raise ArgumentError unless the array broadcasts to all pairs, and is boolean if it is a mask."""
    pairs = (*inputs.q.shape[:3], inputs.k.shape[2])
    if source.shape[3] != pairs[3] or any(n not in (1, all_of) for n, all_of in zip(source.shape, pairs, strict=True)):
        expected = f"one that broadcasts to {pairs}"
        raise ArgumentError(name, f"an array of shape {source.shape}", expected, _BROADCASTS)
    if name == "mask" and source.dtype != np.bool_:
        remedy = "Numbers that are added to the scores are a bias. If 1 marks the keys that are seen, pass mask == 1."
        raise ArgumentError(name, f"{source.dtype} elements", "booleans, True where a key is seen", remedy)
