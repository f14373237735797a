"""The mask, score and bias of a direct call. The checks are those of the general path."""

from __future__ import annotations

from functools import lru_cache
from typing import Any

import numpy as np

from ...engine import Inputs
from ...planner.problem import visible_pairs
from ...scoring.attention import Attention
from ...scoring.expressions.formula import needs_float64
from ...scoring.masking.base import Mask
from ...scoring.masking.condition import FIRST_ARRAY, Condition, GivenArray
from ...scoring.masking.head_masks import HeadMasks
from ...scoring.masking.intervals import Causal, Full, Layers, Pieces, Window
from ...scoring.recipes import recipe_of
from ...scoring.scores.bias import BiasSum, DistanceBias
from ...scoring.scores.score import DotProduct, Score
from ...storage.libraries.plain import plain_array
from .. import masks, scores
from .call import FLOAT64, FLOAT_NAMES, DeclinedError, with_axes

# The general path would search for the intervals of a declined condition again, which takes long for many tokens.
MAX_CONDITION_TOKENS = 1 << 16
_FULL, _CAUSAL = Full(), Causal()
_BANDS, _TABLES = (Full, Causal, Window), (Pieces, Layers, HeadMasks)


@lru_cache
def plain_attention(head_dim: int, causal: bool, scale: float | None) -> Attention:
    """Return the attention of a call without mask, score or bias. Raises ArgumentError."""
    return Attention(_CAUSAL if causal else _FULL, DotProduct(scores.resolve_scale(scale, head_dim, "float32")))


def score_of(score: Any, scale: Any, softcap: Any, q: Any, k: Any, dtype: np.dtype) -> Score:
    """Return the score for inputs whose common type is ``dtype``. Raises ArgumentError."""
    if recipe_of(score):
        raise DeclinedError
    inputs = Inputs(q=q, k=k)  # the checks read shapes and types; a narrower type of q only makes them stricter
    resolved = scores.resolve_score(score, scale, softcap, inputs)
    if resolved.formula is not None and dtype != FLOAT64 and needs_float64(resolved.formula, inputs.lengths):
        raise DeclinedError
    return resolved


def bias_of(bias: Any, q: Any, k: Any) -> tuple[DistanceBias | None, Any]:
    """Return the bias by distance and the bias array. Raises ArgumentError."""
    by_distance = None
    if type(bias) is DistanceBias:
        by_distance, bias = bias, None
    elif type(bias) is BiasSum:
        by_distance, bias = bias.by_distance, bias.array
    if bias is not None and (bias := _pair_array(bias, q, k)).dtype not in FLOAT_NAMES:
        raise DeclinedError
    return scores.checked_bias(by_distance, q.shape[1]), bias


def mask_of(mask: Any, causal: bool, q: Any, k: Any, needs_pairs: bool) -> tuple[Mask, Any]:
    """Return the intervals of keys, and any booleans that select within them. Raises ArgumentError."""
    booleans = None
    if hasattr(mask, "__dlpack__"):
        return _CAUSAL if causal else _FULL, _booleans(mask, q, k)
    if recipe_of(mask):
        raise DeclinedError
    match mask:
        case Condition(("array", GivenArray(array, False)), intervals) if type(mask) is Condition:
            mask, booleans = intervals, _booleans(array, q, k)
    if type(mask) in _BANDS:
        mask = mask & _CAUSAL if causal else mask
    elif type(mask) in _TABLES:
        mask = masks.resolve_mask(causal, mask, Inputs(q=q, k=k))
    elif booleans is None and q.shape[2] + k.shape[2] <= MAX_CONDITION_TOKENS:
        mask, booleans = _of_condition(masks.checked_mask(mask), causal, q, k)
    if type(mask) not in _BANDS + _TABLES:
        raise DeclinedError
    if needs_pairs and not _shows_first_row(mask, k.shape[2]) and not visible_pairs(mask, *q.shape[:3], k.shape[2]):
        raise DeclinedError
    return mask, booleans


def _of_condition(mask: Mask, causal: bool, q: Any, k: Any) -> tuple[Mask, Any]:
    arrays = masks.given_arrays(mask)
    mask = masks.resolve_mask(causal, mask, Inputs(q=q, k=k))
    if not arrays:
        return mask, None
    if not isinstance(mask, Condition) or mask.node != FIRST_ARRAY or arrays[0].is_transposed:
        raise DeclinedError
    return mask.intervals, _booleans(arrays[0].array, q, k)


def _shows_first_row(mask: Mask, keys: int) -> bool:
    """Whether the first layer shows a key to the very first row. That saves counting the pairs."""
    layer: Any = mask.of(0, 0).layers[0]
    if type(layer) is Pieces:
        _, low, _, high, _ = layer.table[:, layer.table[0].searchsorted(0, "right") - 1].tolist()
    else:
        low, high = layer.low.at, layer.high.at
    return bool(max(low, 0) < min(high, keys))


def _booleans(array: Any, q: Any, k: Any) -> Any:
    if (array := _pair_array(array, q, k)).dtype.kind != "b":
        raise DeclinedError
    return array


def _pair_array(array: Any, q: Any, k: Any) -> Any:
    """Return a mask or bias array with four axes."""
    array = plain_array(array) if type(q) is np.ndarray else array
    if type(array) is not type(q) or not 1 <= array.ndim <= 4:
        raise DeclinedError
    (batch, heads, rows, _), (b, h, n, m) = q.shape, (array := with_axes(array, 4)).shape
    if b not in (1, batch) or h not in (1, heads) or n not in (1, rows) or m not in (1, k.shape[2]):
        raise DeclinedError
    return array
