"""Warn of a bias or a mask that is a column. It applies to the queries, but is usually meant for the keys.

Such a column is refused for its shape, unless there are as many queries as keys.
"""

from __future__ import annotations

import logging
import os
from typing import Any

import numpy as np

from ..planner import MASKS
from ..scoring.masking.condition import Condition
from ..scoring.masking.intervals import Full
from ..storage import TokenSource, is_on_gpu
from ..storage.grids.source import patches_in
from .masks import checked_mask
from .request import Pass

logger = logging.getLogger("cqsa_arrays")

# The arguments that this process has warned of. A loop may pass its column on purpose.
_warned: set[str] = set()


def warn_of_query_columns(checked: Pass) -> None:
    """Warn of a column as the bias or as the whole mask, if there are as many queries as keys."""
    inputs = checked.inputs
    if not inputs.named.keys() >= {"q", "k"}:  # the bias of a layer is added to its features
        return
    tokens = inputs.lengths["key"]
    if tokens == 1 or tokens != inputs.lengths["query"] or checked.request.resumes:
        return
    _check_bias(checked, tokens)
    if patches_in(inputs.q) is None:  # a column is the usual way to leave out cells of a grid
        _check_mask(checked, tokens)


def _check_bias(checked: Pass, tokens: int) -> None:
    bias = checked.request.bias
    if bias is None:
        return
    shape = _column_shape(checked, bias)
    if shape[-2:] != (tokens, 1):
        return
    array = _as_array_code("bias", bias)
    leading_axes = tokens if len(shape) == 2 else f"*{array}.shape[:-1]"
    _warn_once("bias", bias, for_queries=f"np.broadcast_to({array}, ({leading_axes}, {tokens}))")


def _check_mask(checked: Pass, tokens: int) -> None:
    mask = checked_mask(checked.request.mask)
    if not isinstance(mask, Condition) or len(mask.arrays) != 1:
        return
    [given] = mask.arrays
    is_whole_mask = mask.node == ("array", given) and mask.intervals == Full() and not given.is_transposed
    if is_whole_mask and _column_shape(checked, given.array) == (tokens, 1):
        array = _as_array_code("mask", given.array)
        _warn_once("mask", given.array, for_queries=f"{array}.reshape(1, {tokens}, 1)")


def _column_shape(checked: Pass, given: Any) -> tuple[int, ...]:
    """Return the shape of a ``given`` mask or bias. It may be () if that is no column."""
    if type(given) is np.ndarray:  # a job of an earlier release has broadcast its source to all keys
        return given.shape
    source = _source_of(checked, given)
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


def _as_array_code(argument: str, given: Any) -> str:
    """Return the code that turns the ``given`` argument into an array that can be indexed as in NumPy."""
    if isinstance(given, (str, os.PathLike)):
        return f"cqsa.open({argument})[...]"
    if isinstance(given, np.ndarray) or is_on_gpu(given):
        return argument
    return f"np.asarray({argument})"


def _warn_once(argument: str, given: Any, *, for_queries: str) -> None:
    if argument in _warned:
        return
    _warned.add(argument)
    for_keys = f"{_as_array_code(argument, given)}[..., None, :, 0]"
    advice = f"For one element per key, pass {for_keys}. If you mean the queries, pass {for_queries}"
    if isinstance(given, (str, os.PathLike)):
        advice += ". For a command, save that with np.save"
    logger.warning("the %s is a column, so it applies to the queries, and treats all keys alike. %s", argument, advice)
