"""Refuse a bias or a mask that is a column. It applies to the queries, but is usually meant for the keys.

Only a call with as many queries as keys is in doubt: otherwise the shape tells what is meant.
"""

from __future__ import annotations

from typing import Any, NoReturn

import numpy as np

from ...planner import MASKS
from ...scoring.masking.condition import Condition
from ...scoring.masking.intervals import Full
from ...storage import Argument, TokenSource, describe_argument
from ...storage.grids.source import patches_in
from ...storage.sources.inputs import Inputs
from ...system.errors import ArgumentError
from ..masks import checked_mask
from ..request import Pass, Pending, Request, is_new

# Results that change if a number is added to all scores of a query. Weights do not.
_SCORE_RESULTS = frozenset(("lse", "m", "scores"))


def refuse_query_columns(call: Request, checked: Pass) -> None:
    """Raise ArgumentError for a column as a bias that cancels, or as the whole mask. ``checked`` is the last pass."""
    if call.state.is_earlier_pass or not _is_square(checked.inputs):  # ``verify`` repeats such a pass as a call
        return
    # A bias of booleans is a mask, and is not among the inputs.
    if "bias" in call.arguments and ("bias" not in checked.inputs.named or _bias_cancels(call)):
        _check_bias(checked)
    if patches_in(checked.inputs.q) is None:  # a column is the usual way to leave out cells of a grid
        _check_mask(checked)


def refuse_result_as_column(request: Request, array: Argument, source: TokenSource, inputs: Inputs) -> None:
    """Raise ArgumentError for a stored result with one element for each token, which is read as a column.

    Its shape does not say whether these are queries or keys. ``array`` has been matched by its dimensions, if possible.
    """
    if "d" in source.layout.name or not _is_square(inputs):
        return
    if array.is_matched or not array.may_state_layout:
        return
    argument = array.role
    is_vector = source.layout.name == "n"  # any other vector applies to the keys
    if argument == "bias" and source.dtype != np.bool_:
        may_mean_queries = not _bias_cancels(request)
    else:
        may_mean_queries = patches_in(inputs.q) is not None
    if (may_mean_queries and not is_vector) or not is_new(request):
        return
    tokens = inputs.lengths["key"]
    code = "cqsa.open(name)[...]"
    for_queries = f"{code}[None, :, None]" if is_vector else f"{code}[..., None]"
    if argument == "bias":
        for_queries = f"np.broadcast_to({for_queries}, {(*source.shape[:3], tokens)})"
    sentence = "it is a result with one element for each token, which would apply to the queries"
    _refuse(argument, sentence, f"{code}[..., None, :]", for_queries, is_in_file=True)


def _is_square(inputs: Inputs) -> bool:
    if not inputs.named.keys() >= {"q", "k"}:  # the bias of a layer is added to its features
        return False
    return inputs.lengths["query"] == inputs.lengths["key"] > 1


def _bias_cancels(request: Request) -> bool:
    """Whether the results stay the same if a number is added to all scores of a query.

    Gradients change if the caller gives the statistics of their forward pass.
    """
    given = [name for name, array in request.arrays.items() if type(array) is not Pending]
    return _SCORE_RESULTS.isdisjoint((*request.reduction.returns, *given))


def _check_bias(checked: Pass) -> None:
    bias = checked.request.argument("bias")
    shape = _column_shape(checked, bias)
    tokens = checked.inputs.lengths["query"]
    if shape[-2:] != (tokens, 1) or shape == (1, tokens, 1):  # that shape is the way to say "queries", as for a mask
        return
    array = _as_array_code(bias)
    for_queries = f"{array}.reshape(1, {tokens}, 1)"
    if len(shape) > 2:  # several batch axes may have been merged
        for_queries = f"np.broadcast_to({array}, (*{array}.shape[:-1], {tokens}))"
    _refuse_column(checked.request, bias, for_queries)


def _check_mask(checked: Pass) -> None:
    mask = checked_mask(checked.request.mask)
    if not isinstance(mask, Condition) or len(mask.arrays) != 1:
        return
    [given] = mask.arrays
    tokens = checked.inputs.lengths["query"]
    is_whole_mask = mask.node == ("array", given) and mask.intervals == Full() and not given.is_transposed
    array = describe_argument(given.array, "mask")
    if is_whole_mask and _column_shape(checked, array) == (tokens, 1):
        _refuse_column(checked.request, array, f"{_as_array_code(array)}.reshape(1, {tokens}, 1)")


def _column_shape(checked: Pass, array: Argument) -> tuple[int, ...]:
    """Return the shape of a mask or bias. It may be () if that is no column."""
    if array.is_numpy:  # a job of an earlier release has broadcast its source to all keys
        return array.shape
    source = _source_of(checked, array.given)
    if source is None or source.shape[3] > 1:  # patches, and named dimensions, can put the first axis along the keys
        return ()
    return source.layout.order(source.shape)


def _source_of(checked: Pass, given: Any) -> TokenSource | None:
    """Return the open input of a ``given`` mask or bias, if it has one. A bias of booleans is among the masks."""
    arrays = checked.request.arrays
    for name, source in checked.inputs.named.items():
        if name in ("bias", *MASKS) and arrays.get(name) is given:
            return source
    return None


def _as_array_code(array: Argument) -> str:
    """Return the code that turns an argument into an array that can be indexed as in NumPy."""
    if array.is_name:
        return f"cqsa.open({array.role})[...]"
    if array.is_of_numpy or array.is_on_gpu:
        return array.role
    return f"np.asarray({array.role})"


def _refuse_column(request: Request, column: Argument, for_queries: str) -> None:
    """Raise ArgumentError, unless a job has begun with the column, or the name of its dimension is that of q."""
    if _is_named_like_queries(request, column) or not is_new(request):
        return
    sentence = "it is a column, so it would apply to the queries, and treat all keys alike"
    for_keys = f"{_as_array_code(column)}[..., None, :, 0]"
    _refuse(column.role, sentence, for_keys, for_queries, is_in_file=column.is_name)


def _is_named_like_queries(request: Request, column: Argument) -> bool:
    names = column.dimensions
    query_names, key_names = (request.argument(name).dimensions for name in "qk")
    if not (names and query_names and key_names):
        return False
    return any(name in query_names and name not in key_names for name in names)


def _refuse(argument: str, sentence: str, for_keys: str, for_queries: str, *, is_in_file: bool) -> NoReturn:
    remedy = f"For one element per key, pass {for_keys}. If you mean the queries, pass {for_queries}."
    if is_in_file:
        remedy += " For a command, save that with np.save."
    raise ArgumentError(argument, "one element for each query", "one for each key", remedy, sentence=sentence)
