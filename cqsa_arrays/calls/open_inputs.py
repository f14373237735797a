"""How the arguments of a call become open inputs, and the attention to compute."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import ExitStack, closing
from dataclasses import replace
from typing import Any

import numpy as np

from ..engine import Inputs
from ..planner import MASKS
from ..planner.groups import ROWS, WHOLE
from ..planner.protocols import Compiled, Reshaping, Scored
from ..planner.reduction import Input
from ..scoring.attention import Attention
from ..scoring.expressions.formula import needs_float64
from ..scoring.masking.base import Mask
from ..scoring.masking.condition import GivenArray
from ..scoring.masking.intervals import Causal, Full
from ..scoring.recipes import recipe_of
from ..scoring.scores.score import DotProduct
from ..storage import (
    DiskArray,
    Layout,
    MatchedArray,
    TokenSource,
    as_array,
    as_source,
    match_parameters,
)
from ..storage.adapters import check_open, is_plain, memory_source
from ..storage.matching import match_rows
from ..system.errors import ArgumentError
from . import arguments, masks, scores
from .earlier_masks import adopt_mask
from .request import Pending, Request, earlier_job

_SCORED = frozenset("qk")
_FULL = Full()
_CAUSAL = Causal()


def open_inputs(request: Request, stack: ExitStack) -> tuple[Request, Inputs, Attention]:
    """Open and check the inputs, which ``stack`` closes, and check what is to be computed from them."""
    if {one.name for one in request.reduction.inputs} >= _SCORED:
        request, inputs, attention = _open_attention(request, stack)
    else:
        inputs = arguments.promoted(
            _open_sources(request, request.arrays | _matched_rows(request), stack), request.reduction
        )
        attention = Attention(Full(), DotProduct(1.0))
    return request, request.reduction.checked(inputs), attention


def _array_and_layout(request: Request, one: Input, given: Any) -> tuple[Any, str | Layout | None]:
    """Return the array that is ``given`` or named for an input, and its layout unless that is the array's own."""
    layout = None if one.scalars or one.layouts or one.along == WHOLE else request.layout
    array = arguments.named_array(given, one.name, layout, request.options)
    if not one.layouts or isinstance(array, MatchedArray) or (request.resumes and isinstance(array, DiskArray)):
        return array, array.layout if one.layouts else layout
    check_open(array, one.name)
    shape = tuple((array if hasattr(array, "shape") else as_array(array, one.name)).shape)
    by_rank = {len(name): Layout(name) for name in one.layouts}
    if len(shape) not in by_rank:
        expected = f"{' or '.join(f'{rank}-D' for rank in by_rank)} data"
        raise ArgumentError(one.name, f"shape {shape}", expected, "Check the order of the arguments.")
    return array, by_rank[len(shape)]


def _matched_rows(request: Request) -> dict[str, Any]:
    """Return the inputs along the rows and the weights, with their files found, and dimensions and labels matched."""
    reduction, arrays, layouts = request.reduction, {}, {}
    given = [one for one in reduction.inputs if not (one.scalars or one.made_by or request.resumes)]
    if all(is_plain(request.argument(one.name)) for one in given):
        return {}
    for one in given:
        if one.along == ROWS or one.features:
            arrays[one.name], layouts[one.name] = _array_and_layout(request, one, request.arrays.get(one.name))
    labelled = (
        "bn"
        + "h" * (not Reshaping.of(reduction).mixed_heads)
        + "d" * bool(reduction.labelled_like(reduction.returns[0])[1])
    )
    rows, features = {one.name for one in given if one.along == ROWS}, {one.name: one.features for one in given}
    return arrays and arrays | match_rows(arrays, layouts, dict.fromkeys(rows, labelled), features)


def _open_sources(request: Request, arrays: Mapping[str, Any], stack: ExitStack) -> Inputs:
    """Open the inputs that the reduction lists."""
    sources: dict[str, TokenSource] = {}
    for one in request.reduction.inputs:
        name, array = one.name, arrays.get(one.name)
        if is_plain(array) and not (one.scalars or one.layouts or one.along == WHOLE):
            sources[name] = memory_source(as_array(array, name), name, request.layout)
        elif type(array) is Pending:
            sources[name] = array
        else:
            array, layout = _array_and_layout(request, one, array)
            if one.scalars and not isinstance(array, MatchedArray) and 1 <= (rank := len(np.shape(array))) <= 3:
                array = MatchedArray(array, Layout("bhn"[-rank:]), {})
            sources[name] = stack.enter_context(closing(as_source(array, name, layout)))
    return Inputs(**sources)


def _open_attention(request: Request, stack: ExitStack) -> tuple[Request, Inputs, Attention]:
    options, stored = request.options, request.attention
    if (request.mask is not None or request.score is not None) and (
        recipe_of(request.mask) or recipe_of(request.score)
    ):
        q, k = (arguments.named_array(getattr(request, name), name, request.layout, options) for name in "qk")
        remade = {name: match_parameters(getattr(request, name), q, k, request.layout) for name in ("mask", "score")}
        request = replace(request, **remade)
    given = {"q": request.q, "k": request.k, "v": request.v, "mask": None, "bias": request.bias}
    given |= {one.name: request.others.get(one.name) for one in request.reduction.inputs if one.like_result}
    arrays = given if request.resumes else arguments.matched_arguments(given, request.layout, options)
    if arrays is not given and (positions := _result_positions(request, arrays)):
        request = request.with_state(result_positions=positions)
    inputs = _open_sources(request, {**request.others, **arrays}, stack)
    arguments.check_shapes(
        inputs, arguments.MAX_HEAD_DIM if Compiled.of(request.reduction).cpu_kernels else arguments.MAX_LINEAR_DIM
    )
    unpromoted, inputs = inputs, arguments.promoted(inputs, request.reduction)
    score = stored.score if stored else scores.resolve_score(request.score, request.scale, request.softcap, inputs)
    has_large_numbers = score.formula is not None and needs_float64(score.formula, inputs.lengths)
    is_masked = request.mask is not None or request.bias is not None
    if has_large_numbers or Scored.of(request.reduction).needs_float64(inputs, score, is_masked=is_masked):
        request, inputs = _in_float64(request, unpromoted, inputs)
    mask: Mask = _FULL
    if is_masked or stored:
        request, inputs, mask = _open_pairs(request, inputs, given, arrays["bias"], stack)
    elif request.causal is not False:
        mask = _CAUSAL if request.causal is True else masks.resolve_mask(request.causal, mask, inputs)
    return (
        request,
        inputs,
        stored or Attention(mask, score, scores.checked_bias(request.distance_bias, inputs.q.shape[1])),
    )


def _open_pairs(
    request: Request, inputs: Inputs, given: dict[str, Any], matched_bias: Any, stack: ExitStack
) -> tuple[Request, Inputs, Mask]:
    """Open the arrays of the bias and the mask, and also return the mask. ``given`` are the unmatched inputs."""
    options, stored = request.options, request.attention

    def opened(array: Any, name: str, transposed: bool = False) -> TokenSource:
        source = stack.enter_context(closing(masks.open_pairs(array, name, inputs, transposed=transposed)))
        return masks.usable_pairs(source, name, inputs)

    def opened_mask(one: GivenArray) -> TokenSource:
        if one.is_transposed:  # its labels are those of the other axis
            return opened(arguments.named_array(one.array, "mask", None, options), "mask", transposed=True)
        return opened(arguments.matched_arguments(given | {"mask": one.array}, request.layout, options)["mask"], "mask")

    mask, bias = masks.checked_mask(request.mask), None if given["bias"] is None else opened(matched_bias, "bias")
    if stored is not None:
        masks.check_sizes(stored.mask, inputs)
        arrays_of_mask = tuple(opened(one, "mask") for one in request.mask_arrays)
        return request, inputs.updated(bias=bias).with_masks(arrays_of_mask), stored.mask
    if bias is not None and bias.dtype == np.bool_:  # releases took it for a mask
        mask, bias = mask & request.bias, None
    mask_arrays = masks.given_arrays(mask)
    if bias is not None or mask_arrays:
        inputs = inputs.updated(bias=bias, **dict(zip(MASKS, map(opened_mask, mask_arrays), strict=False)))
    resolved = masks.resolve_mask(request.causal, mask, inputs)
    if request.mask is not None and (record := earlier_job(request)) is not None:
        resolved, inputs = adopt_mask(record, mask, request.causal, resolved, inputs)
    if mask_arrays or request.mask_arrays:
        request = replace(request, mask_arrays=tuple(one.array for one in mask_arrays))
    return request, inputs, resolved


def _result_positions(request: Request, matched: Mapping[str, Any]) -> dict[tuple[str, str], np.ndarray]:
    """Return ``CallState.result_positions``. Raises ArgumentError if a file would need them: it is written in order."""
    positions: dict[tuple[str, str], np.ndarray] = {}
    for output in request.reduction.returns:
        for name, axes in zip(request.reduction.labelled_like(output), ("bhn", "d"), strict=True):
            if isinstance(array := matched.get(name), MatchedArray):
                positions |= {(output, axis): order for axis, order in array.positions.items() if axis in axes}
            if positions and isinstance(request.out, (str, os.PathLike)):
                found, remedy = "labels in another order than the other inputs", "Reorder it first, with reindex."
                raise ArgumentError(name, found, f"the same order, which {output} will have in the file", remedy)
    return positions


def _in_float64(request: Request, unpromoted: Inputs, inputs: Inputs) -> tuple[Request, Inputs]:
    """Return the request and inputs for scores whose numbers float32 cannot hold. The result keeps its type."""
    record = earlier_job(request)
    if inputs.q.dtype == np.float64 or (record is not None and record.problem["q"][1] != "float64"):
        return request, inputs
    if request.dtype is None and not (hasattr(request.out, "dtype") or isinstance(request.out, tuple)):
        request = replace(request, dtype=inputs.q.dtype)
    return request, arguments.promoted(unpromoted, request.reduction, np.dtype(np.float64))
