"""Advice for error messages: what to pass instead of a refused score, mask, bias, shape or ``out``."""

from __future__ import annotations

import inspect
import io
import os
import sys
from numbers import Number
from typing import Any

import numpy as np

from ...engine import Inputs
from ...scoring.expressions.tree import Table
from ...scoring.masking.base import Mask
from ...scoring.ranges import Range
from ...scoring.scores.bias import BiasSum, DistanceBias
from ...scoring.scores.score import Distance
from ...storage import Argument, TokenSource
from ...storage.base.dtype_advice import COLUMN_OF_IDS
from ...storage.sources.pair_arrays import MIN_READ_KEYS, PairArray
from ...system.errors import ArgumentError
from ...system.units import counted
from ...system.wording import type_phrase
from ..request import Request

_GAUSSIAN = "Pass cqsa.gaussian(bandwidth)."
_LAPLACIAN = "Pass cqsa.laplacian(bandwidth)."
_DISTANCE = "Pass cqsa.laplacian(1), which is minus the distance."
# Advice for the names of kernels and metrics in scikit-learn and SciPy.
_NAMED_SCORES = {
    "gaussian": _GAUSSIAN,
    "rbf": _GAUSSIAN,
    "exponential": _LAPLACIAN,
    "laplacian": _LAPLACIAN,
    "euclidean": _DISTANCE,
    "l2": _DISTANCE,
    "sqeuclidean": "Pass lambda squared_distance: -squared_distance.",
    "cosine": "Divide q and k by their norms, leave the score out, and pass a scale of 1.",
    "epanechnikov": "Pass lambda squared_distance: np.log(np.maximum(1 - squared_distance / h**2, 0)).",
    "tophat": "Pass lambda squared_distance: np.log(squared_distance < h**2).",
}
_FACTORIES = ("cqsa_arrays.masks", "cqsa_arrays.biases", "cqsa_arrays.distances")
_BROADCASTS = "Leading axes may be missing, and any axis may have length 1."
_OUT_ARRAYS = "a NumPy or CuPy array, a memory map, an h5py dataset, a netCDF4 variable or a Zarr array"
_FILE_AXES = " For an array in a file, append .T to its name, as in file.h5:/x.T, or take .T of cqsa.open."


def refuse_uncalled(value: object, argument: str) -> None:
    """Raise ArgumentError if ``value`` is a function such as ``gaussian`` that the user forgot to call."""
    if inspect.isfunction(value) and value.__module__ in _FACTORIES:
        name = f"cqsa.{value.__name__}"
        sentence = f"{name} is a function, and must be called first"
        raise ArgumentError(argument, f"the function {name}", "its result", f"Pass {name}(...).", sentence=sentence)


def score_advice(score: object) -> str:
    """Return what to pass for a ``score`` that is neither a distance nor a function."""
    if isinstance(score, str) and score.lower() in _NAMED_SCORES:
        return _NAMED_SCORES[score.lower()]
    if isinstance(score, Mask):
        return "Pass it as the mask."
    if isinstance(score, (DistanceBias, BiasSum)):
        return "Pass it as the bias."
    if isinstance(score, Number):
        return "Pass a factor of the dot products as the scale, and a bandwidth to cqsa.gaussian."
    if hasattr(type(score), "shape"):
        return "Pass an array of scores as the bias, with a scale of 0."
    return "Write the logarithm of a kernel as a function of squared_distance, or leave it out for dot products."


def refuse_other_mask(mask: object) -> None:
    """Raise ArgumentError for the common mistakes in ``mask``, such as a bias or a list of masks."""
    refuse_uncalled(mask, "mask")
    expected = "a mask, such as causal(), a boolean array, or a dataset"
    if isinstance(mask, (DistanceBias, BiasSum)):
        raise ArgumentError("mask", "a bias", expected, "Pass it as the bias.")
    if isinstance(mask, Distance):
        raise ArgumentError("mask", "a score", expected, "Pass it as the score.")
    if _is_list_of(mask, Mask):
        raise ArgumentError("mask", "several masks", "a single mask", "Combine them with & or |.")
    if isinstance(mask, str) and mask == "causal" and not os.path.exists(mask):
        raise ArgumentError("mask", repr(mask), expected, "Pass cqsa.causal().")
    if isinstance(mask, (slice, range, set)):
        keys = "np.arange(Nk)[mask]" if isinstance(mask, slice) else "list(mask)"
        remedy = f"To see only these keys, pass np.isin(np.arange(Nk), {keys})."
        raise ArgumentError("mask", type_phrase(mask), expected, remedy)


def refuse_other_bias(bias: object) -> None:
    """Raise ArgumentError for the common mistakes in ``bias``, such as a mask or a function."""
    refuse_uncalled(bias, "bias")
    expected = "numbers to add to the scores"
    if isinstance(bias, Mask):
        raise ArgumentError("bias", "a mask", expected, "Pass it as the mask.")
    if isinstance(bias, Distance):
        raise ArgumentError("bias", "a score", expected, "Pass it as the score.")
    if isinstance(bias, Table):
        remedy = "Pass the array that it was made from. Tables are for score and mask functions."
        raise ArgumentError("bias", "a table", expected, remedy)
    if inspect.isroutine(bias):
        remedy = "Write it into the score, such as lambda product, query, key: product - abs(query - key)."
        raise ArgumentError("bias", "a function", expected, remedy)
    if _is_list_of(bias, DistanceBias):
        raise ArgumentError("bias", "several biases", "a single bias", "Add them with +.")


def refuse_causal_bias(array: object, argument: str, queries: int, keys: int) -> None:
    """Raise ArgumentError for PyTorch's ``CausalBias``, a tensor whose memory is never filled."""
    module = sys.modules.get("torch.nn.attention.bias")
    if isinstance(array, getattr(module, "CausalBias", ())):
        remedy = (
            "For causal_upper_left, pass mask=cqsa.causal(). For causal_lower_right, pass"
            f" mask=cqsa.causal(offset={keys - queries})."
        )
        found = "a CausalBias of PyTorch, whose elements mean nothing"
        sentence = "a CausalBias of PyTorch holds no values that could be read"
        raise ArgumentError(argument, found, "stored values", remedy, sentence=sentence)


def _is_list_of(value: object, kind: type) -> bool:
    """Whether ``value`` is a list or tuple whose first or last item is a ``kind``."""
    if not isinstance(value, (list, tuple)) or not value:
        return False
    return isinstance(value[0], kind) or isinstance(value[-1], kind)


def indexable(argument: Argument) -> str:
    """Return the code for an ``argument`` that can be indexed as in NumPy, which lists and pandas cannot."""
    return argument.role if argument.takes_numpy_indices else f"np.asarray({argument.role})"


def broadcast_advice(source: TokenSource, given: Argument, inputs: Inputs) -> str:
    """Return what to pass for a ``given`` mask or bias whose shape does not broadcast to the pairs."""
    if given.role == "mask" and _is_vector_of_flags(source):
        keys = counted(inputs.lengths["key"], "key")
        return f"It has {source.shape[3]} flags, but k has {keys}. Pass one flag for each key."
    advice = _rearranging_advice(source, indexable(given), given.role, inputs)
    if advice and _is_in_file(source):
        return f"{advice} Read it into a NumPy array first."
    return advice or _BROADCASTS


def _is_vector_of_flags(source: TokenSource) -> bool:
    """Whether ``source`` is a vector of booleans, or of integers that look like flags and not like indices of keys."""
    length = source.shape[3]
    if source.shape[:3] != (1, 1, 1) or source.dtype.kind not in "biu":
        return False
    if source.dtype == np.bool_:
        return True
    if length <= 2:  # [0, 1] may be indices, but these do not repeat
        return False
    first_keys = np.arange(min(length, MIN_READ_KEYS))
    sample = PairArray(source).read(0, Range(0, 1), np.array([0]), first_keys)
    return bool(np.isin(sample, (0, 1)).all())


def _rearranging_advice(source: TokenSource, array: str, argument: str, inputs: Inputs) -> str:
    """Return the code that makes a mask or bias fit the pairs, or "". ``array`` is the code for the ``argument``."""
    batch = inputs.lengths["batch"]
    keys = inputs.lengths["key"]
    rows, columns = source.shape[2:]
    vector_lengths = [opened.shape[3] for opened in inputs.named.values()]
    row_shapes = (batch, keys), (*inputs.batch_axes, keys)
    if inputs.batch_axes and source.layout.order(source.shape) in row_shapes:
        return f"For one row per batch entry, pass {array}.reshape{(*inputs.batch_axes, 1, 1, keys)}."
    if source.shape == (1, 1, batch, keys) and not inputs.batch_axes:
        return f"For one row per batch entry, pass {array}[:, None, None, :]."
    if (rows, columns) == (keys, 1):
        return f"For one element per key, pass {array}[..., None, :, 0]."
    if argument == "mask" and source.dtype.kind in "iu" and source.shape[:3] == (1, 1, 1):
        return f"To see only the keys with these indices, pass np.isin(np.arange({keys}), mask)."
    if argument == "mask" and rows == keys and columns in vector_lengths:
        return f"A mask hides whole keys, not single coordinates: pass {array}.all(axis=-1)."
    return ""


def refuse_column_of_ids(mask: Mask, queries: int, keys: int) -> None:
    """Raise ArgumentError if ``mask``, which does not fit its call, has the sizes that ids of shape (N, 1) give."""
    entries, _, query_counts, key_counts = mask.sizes
    for counts, tokens in ((query_counts, queries), (key_counts, keys)):
        if tokens > 1 and counts == Range(1, 2) and entries == Range(tokens, tokens + 1):
            found = f"ids of shape ({tokens}, 1)"
            sentence = f"its ids have the shape ({tokens}, 1), which means {tokens} batch entries of one token each"
            raise ArgumentError("mask", found, f"the shape ({tokens},)", COLUMN_OF_IDS, sentence=sentence)


def float_mask_advice(source: TokenSource) -> str:
    """Return what to pass for a mask of floats."""
    if isinstance(getattr(source, "array", None), np.ma.MaskedArray):
        return "To hide the keys that are masked in it, pass ~np.ma.getmaskarray(mask)."
    return "Numbers that are added to the scores are a bias. If 1 marks the keys that are seen, pass mask == 1."


def shape_advice(request: Request, inputs: Inputs, name: str) -> str:
    """Return hints at the usual causes of an input ``name`` that does not fit the others, or ""."""
    q_dim = inputs.q.shape[3]
    keys, k_dim = inputs.k.shape[2:]
    if len(inputs.given_shape("k")) > 2:  # the hints are for plain matrices of points
        return ""
    if name == "v":
        return transposing_hint(inputs.v, "v") if _is_matrix(inputs.v) and inputs.v.shape[3] == keys else ""
    if inputs.q.shape[:2] == (1, 1):
        return _column_hints(inputs)
    if q_dim == k_dim and request.argument("q").has_attribute("reshape"):
        return f" For a grid of points, pass q.reshape(-1, {q_dim})."
    return ""


def _is_matrix(source: TokenSource) -> bool:
    """Whether ``source`` has two axes, so that ``.T`` exchanges its tokens and the elements of its vectors."""
    return len(source.layout.name) == 2


def _column_hints(inputs: Inputs) -> str:
    """Return the transpositions of the matrices q and k that would make all shapes agree, or ""."""
    queries, q_dim = inputs.q.shape[2:]
    keys, k_dim = inputs.k.shape[2:]
    may_keep_k = True
    may_transpose_k = _is_matrix(inputs.k)
    if "v" in inputs.named:  # it needs a row for each key, perhaps after a transposition of its own
        values, v_dim = inputs.v.shape[2:]
        value_counts = (values, v_dim) if _is_matrix(inputs.v) else (values,)
        may_keep_k = keys in value_counts
        may_transpose_k &= values == k_dim or (k_dim in value_counts and values != keys)
    hints = ""
    if queries == k_dim and _is_matrix(inputs.q) and may_keep_k:
        hints += " If the points of q are its columns, pass q.T."
    if keys == q_dim and may_transpose_k:
        hints += " If the points of k are its columns, pass k.T."
    if queries == keys and _is_matrix(inputs.q) and may_transpose_k:
        hints += " If all points are columns, as in SciPy's gaussian_kde, pass q.T and k.T."
    if hints and (_is_in_file(inputs.q) or _is_in_file(inputs.k)):
        hints += _FILE_AXES
    return hints


def transposing_hint(source: TokenSource, name: str) -> str:
    """Return what to pass for the input ``name`` if its tokens are along its last axis."""
    hint = f" If its tokens are along its last axis, pass {name}.T."
    return hint + _FILE_AXES if _is_in_file(source) else hint


def _is_in_file(source: TokenSource) -> bool:
    return "path" in source.identity


def shared_axis_advice(request: Request, inputs: Inputs) -> str:
    """Return how to share one batch entry or head with several, if nothing else keeps q, k and v apart; else ""."""
    q = inputs.q
    k = inputs.k
    v = inputs.named.get("v", k)
    batch = max(q.shape[0], k.shape[0], v.shape[0])
    key_heads = max(k.shape[1], v.shape[1])
    query_heads = key_heads if q.shape[1] == 1 else q.shape[1]
    if query_heads % key_heads or q.shape[3] != k.shape[3] or k.shape[2] != v.shape[2]:
        return ""
    calls = []
    for name, heads in (("q", query_heads), ("k", key_heads), ("v", key_heads)):
        source = inputs.named.get(name)
        if source is None or source.shape[:2] == (batch, heads):
            continue
        if source.shape[0] not in (1, batch) or source.shape[1] not in (1, heads):
            return ""
        calls.append(_broadcast_call(request, inputs, name, batch, heads))
    advice = f" Axes of length 1 are not broadcast. To share them without a copy, pass {' and '.join(calls)}."
    fits_as_heads = k.shape[:2] == v.shape[:2] == (1, key_heads) and q.shape[1] == query_heads
    if fits_as_heads and q.layout.name == "bhnd" and _is_in_file(k) and request.argument("q").has_attribute("swapaxes"):
        as_heads = (1, query_heads * batch, *q.shape[2:])
        advice += f" For keys in a file, pass q.swapaxes(0, 1).reshape{as_heads} instead, and undo that on the result."
    return advice


def _broadcast_call(request: Request, inputs: Inputs, name: str, batch: int, heads: int) -> str:
    """Return the code that gives the input ``name`` this many batch entries and heads."""
    source = inputs[name]
    _, _, tokens, dim = source.shape
    axes = source.layout.name
    array = f"cqsa.open({name})[...]" if request.argument(name).is_name else name
    if "d" not in axes:
        if request.argument(name).has_indexes:  # pandas and xarray do not take None as an index
            array = f"{name}.values"
        array += "[..., None]"
    if source.layout.tokens_outside_heads and "h" in axes:
        shape = (batch, tokens, heads, dim)
    else:
        shape = (batch, heads, tokens, dim)
    return f"np.broadcast_to({array}, {inputs.unmerged(shape) if batch > 1 or 'b' in axes else shape[1:]})"


def out_advice(out: Any) -> str:
    """Return what to pass for an ``out`` that is neither a path nor arrays to fill."""
    if isinstance(out, list):
        return "Pass one array, or a tuple of one for each result."
    if isinstance(out, tuple):
        return f"Pass an array for each result: {_OUT_ARRAYS}."
    if isinstance(out, bytes):
        return "Pass os.fsdecode(out)."
    if hasattr(type(out), "shape") or isinstance(out, io.IOBase) or hasattr(type(out), "create_group"):
        return f"Pass {_OUT_ARRAYS}. Or pass the path of a new file."
    return "Leave it out for a new array."
