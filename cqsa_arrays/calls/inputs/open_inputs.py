"""Turn the arguments of a call into open inputs, and into the attention to compute: mask, score and bias."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial

import numpy as np

from ...engine import Inputs
from ...planner import MASKS
from ...planner.groups import ROWS
from ...planner.protocols import Compiled, Reshaping, Scored
from ...planner.reduction import Input, Reduction
from ...scoring.attention import Attention
from ...scoring.expressions.formula import leaves_float32, needs_float64
from ...scoring.masking.base import Mask
from ...scoring.masking.condition import Condition, GivenArray, grid_of
from ...scoring.masking.intervals import Causal, Full
from ...scoring.recipes import recipe_of
from ...scoring.scores.score import Distance, DotProduct
from ...storage import Argument, Layout, TokenSource, as_array, describe_argument, match_arrays, match_parameters
from ...storage.arguments.matching import match_rows, match_transposed_mask
from ...storage.base.layout import PAIR_INPUTS
from ...storage.kinds.memory import memory_source
from ...storage.parts.patterns import JOINS_AS_MATCHED
from ...storage.sources.converted import as_given
from ...system.earlier_releases import NO_QUIRKS, Quirks, misread_job_error
from ...system.errors import ArgumentError
from ...version import __version__
from .. import arguments, masks, scores
from ..advice.fields import refuse_field
from ..checks.query_columns import refuse_result_as_column
from ..checks.shapes import check_shapes
from ..checks.table_labels import check_table_labels
from ..earlier_masks import adopt_mask, column_as_begun, condition_of_earlier_call
from ..grids import (
    check_channel_labels,
    check_grid_labels,
    check_patches,
    check_windows,
    presence_of_keys,
    refuse_column_from_patches,
)
from ..outputs.wide_output import asks_for_float64
from ..request import Request, Scoring, earlier_job, unfinished_call
from .large_integers import with_exact_distances
from .parts import takes_call_layout

# A reduction with these inputs takes a mask and a score.
_SCORED = frozenset("qk")
_FULL = Full()
_CAUSAL = Causal()


def open_inputs(request: Request, stack: ExitStack) -> tuple[Request, Inputs, Attention]:
    """Open and check the inputs, which ``stack`` closes. Return the updated request, the inputs and the attention."""
    reduction = request.reduction
    if {spec.name for spec in reduction.inputs} >= _SCORED:
        try:
            request, inputs, attention = _open_attention(request, stack)
        except ArgumentError as error:
            refuse_field(request, error)  # opening v has refused its axes, but the advice also depends on k
            raise
        if request.scoring_note is not None:
            request.scoring_note.append(Scoring.of(attention, inputs))
    else:
        inputs = _promoted(request, _open_sources(request, _matched_rows(request), stack))
        attention = Attention(Full(), DotProduct(1.0))
    return request, reduction.checked(inputs), attention


def _promoted(request: Request, inputs: Inputs) -> Inputs:
    if asks_for_float64(request):
        return arguments.promoted(inputs, request.reduction, np.dtype(np.float64))
    return arguments.promoted(inputs, request.reduction)


def _array_and_layout(request: Request, spec: Input, argument: Argument) -> tuple[Argument, str | Layout | None]:
    """Return the array that ``argument`` is or names, and its layout. None leaves the layout to the array."""
    layout = request.layout if takes_call_layout(spec) else None
    array = argument.opened(layout, request.options)
    if not spec.layouts or array.is_matched:
        return array, layout
    if array.stored is not None and not request.needs_matching:
        return array, array.given.layout
    return array, _layout_of_rank(request, spec, array)


def _layout_of_rank(request: Request, spec: Input, array: Argument) -> Layout:
    """Return the one of the input's ``layouts`` that has as many axes as ``array``. Raises ArgumentError."""
    shape = array.stated_shape if array.has_attribute("shape") else as_array(array.given, array.role).shape
    by_rank = {len(name): Layout(name) for name in spec.layouts}
    if len(shape) not in by_rank:
        ranks = " or ".join(f"{rank}-D" for rank in by_rank)
        shape = dict(request.given_shapes).get(spec.name, shape)
        raise ArgumentError(spec.name, f"shape {shape}", f"a {ranks} array", "Check the order of the arguments.")
    return by_rank[len(shape)]


def _matched_rows(request: Request) -> dict[str, Argument]:
    """Return the inputs along the rows and the weights, with their files found, and dimensions and labels matched.

    This serves reductions without q and k, such as layers. The result is empty if there is nothing to match.
    """
    if not request.needs_matching:
        return {}
    reduction = request.reduction
    specs = [spec for spec in reduction.inputs if not (spec.scalars or spec.made_by)]
    if all(request.argument(spec.name).is_plain for spec in specs):  # no files, no labels
        return {}
    arrays = {}
    layouts = {}
    for spec in specs:
        if spec.along == ROWS or spec.features:  # ``features`` names the axes of a weight
            array, layout = _array_and_layout(request, spec, request.argument(spec.name))
            arrays[spec.name] = array
            layouts[spec.name] = layout
    if not arrays:
        return {}
    row_axes = _matched_row_axes(reduction)
    matched_axes = {spec.name: row_axes for spec in specs if spec.along == ROWS}
    features = {spec.name: spec.features for spec in specs}
    return arrays | match_rows(arrays, layouts, matched_axes, features)


def _matched_row_axes(reduction: Reduction) -> str:
    """Return the letters of the axes on which inputs along the rows are matched: those that the result keeps."""
    axes = "bn"
    if not Reshaping.of(reduction).mixed_heads:
        axes += "h"
    _, feature_input = reduction.labelled_like(reduction.returns[0])
    if feature_input:
        axes += "d"
    return axes


def _open_sources(request: Request, matched: Mapping[str, Argument], stack: ExitStack) -> Inputs:
    """Open the inputs that the reduction lists. Those that are ``matched`` replace the arguments of the request."""
    sources: dict[str, TokenSource] = {}
    for spec in request.reduction.inputs:
        name = spec.name
        array = matched.get(name) or request.argument(name)
        if array.is_plain and takes_call_layout(spec):
            sources[name] = memory_source(as_array(array.given, name), name, request.layout)
        elif array.is_source:
            sources[name] = array.given
        else:
            array, layout = _array_and_layout(request, spec, array)
            if spec.scalars and not array.is_matched:
                rank = len(array.stated_shape or np.shape(array.given))
                if 1 <= rank <= 3:  # its last axis has the tokens
                    array = array.matched(Layout("bhn"[-rank:]))
            source = _opened_for(request, array.tokens(layout), stack)
            sources[name] = _shared(source, sources.values())
    inputs = Inputs(request.batch_axes, request.given_shapes, **sources)
    check_patches(request, inputs)
    return inputs


def _opened_for(request: Request, source: TokenSource, stack: ExitStack) -> TokenSource:
    """Let ``stack`` close a new ``source``, and name its scratch folder: samples are read before there is a plan."""
    stack.enter_context(closing(source))
    # The folder for the output of an earlier pass may not exist yet.
    out = request.state.call_out if request.state.is_earlier_pass else request.out
    source.use_scratch(arguments.scratch_directory(request.options, out))
    return source


def _shared(source: TokenSource, earlier: Iterable[TokenSource]) -> TokenSource:
    """Return an ``earlier`` source of the same elements, if such sources keep open parts or decoded chunks."""
    if not source.has_cache or source.content_key is None:
        return source
    return next((other for other in earlier if other.has_cache and other.content_key == source.content_key), source)


def _open_attention(request: Request, stack: ExitStack) -> tuple[Request, Inputs, Attention]:
    """Do the work of ``open_inputs`` for a reduction of q and k.

    A resumed job has a stored attention, which replaces the arguments for mask and score.
    """
    reduction = request.reduction
    stored = request.attention

    # Find the files of the arrays, and match their dimensions and labels. Those of the mask follow in ``_open_pairs``.
    like_result = [spec.name for spec in reduction.inputs if spec.like_result]
    given = {name: request.argument(name) for name in ("q", "k", "v", "mask", "bias", *like_result)}
    if "bias" in request.arguments:
        given["bias"] = _pair_argument(given["bias"], "bias", request)
    matched = _matched(given, request) if request.needs_matching else given
    request = with_matched_parameters(request)
    if matched is not given:  # only then can labels have put an input into another order
        positions = _result_positions(request, matched)
        if positions:
            request = request.with_state(result_positions=positions)

    # Open them, and check their shapes.
    unpromoted = _open_sources(request, matched, stack)
    # Linear attention is the one without compiled kernels.
    max_dim = arguments.MAX_HEAD_DIM if Compiled.of(reduction).cpu_kernels else arguments.MAX_LINEAR_DIM
    check_shapes(request, unpromoted, max_dim)
    inputs = _promoted(request, unpromoted)

    # Resolve the score, which may need wider inputs.
    score = stored.score if stored else scores.resolve_score(request.score, request.scale, request.softcap, inputs)
    if score.formula is not None:
        check_table_labels(request, score.formula, "score")
    has_large_numbers = score.formula is not None and needs_float64(score.formula, inputs.lengths)
    is_masked = request.has_mask_or_bias or presence_of_keys(request, inputs) is not None
    if has_large_numbers or Scored.of(reduction).needs_float64(inputs, score, is_masked=is_masked):
        request, inputs = _in_float64(request, unpromoted, inputs)
    if type(score) is Distance and inputs.q.dtype == np.float64:
        inputs = with_exact_distances(request, inputs, score)

    # Resolve the mask.
    if is_masked or stored:
        request, inputs, mask = _open_pairs(request, inputs, given, matched["bias"], stack)
    elif request.causal is False:
        mask = _FULL
    elif request.causal is True:
        mask = _CAUSAL
    else:  # a NumPy boolean, or an invalid value
        mask = masks.resolve_mask(request.causal, _FULL, inputs)

    if not stored and request.needs_matching and matched is not given:
        check_grid_labels(request.arguments, mask)
        check_channel_labels(matched, inputs, partial(_trusts_columns_in_files, request))
    attention = stored or Attention(mask, score, scores.checked_bias(request.distance_bias, heads=inputs.q.shape[1]))

    if inputs.q.dtype == np.float64:
        return request, inputs, attention
    if scores.exceeds_float32(reduction, attention, inputs):
        record = unfinished_call(request)
        if record is None or record.problem["q"][1] == "float64":
            request, wide = _in_float64(request, unpromoted, inputs)
            request = request.with_state(keeps_float32_results=not leaves_float32(score.formula))
            bias = inputs.bias and masks.usable_pairs(as_given(inputs.bias), given["bias"], wide)
            return request, inputs.updated(**wide.named).updated(bias=bias), attention
        if record.package != __version__ and scores.exceeds_float32(reduction, attention, inputs, counts_mask=False):
            out = request.state.call_out or os.fspath(request.out)
            raise misread_job_error(out, "its scores need float64")
    scores.watch_rounded_bias(reduction, inputs.bias)
    return request, inputs, attention


def _pair_argument(array: Argument, name: str, request: Request) -> Argument:
    """Return the mask or bias array that is the input ``name``, in the shape that its job has recorded."""
    refuse_column_from_patches(array)
    return column_as_begun(array, name, request)


def _matched(given: dict[str, Argument], request: Request) -> dict[str, Argument]:
    """Return q, k, v, mask and bias with their files found, and their dimensions and labels matched."""
    if all(array.given is None or array.is_plain for array in given.values()):
        return given
    layouts = dict.fromkeys(given.keys() - PAIR_INPUTS, request.layout)
    arrays = {name: array.opened(layouts.get(name), request.options) for name, array in given.items()}
    return match_arrays(arrays, request.layout, partial(_trusts_columns_in_files, request))


def _trusts_columns_in_files(request: Request) -> bool:
    """Whether columns in files may have other names: a command says so, or a job has begun with them.

    A job of an earlier release has begun without that check. ``earlier_jobs`` makes it for a stored request.
    """
    if JOINS_AS_MATCHED.get() or request.attention is not None:
        return True
    record = unfinished_call(request)
    if record is None:
        return request.resumes
    return request.options.check_inputs == "trust" or not Quirks.of_version(record.package).ignores_doubtful_names


def with_matched_parameters(request: Request) -> Request:
    """Make a mask, score or bias that has a recipe again, with its parameters matched to the labels of q and k."""
    if request.mask is None and request.score is None and request.distance_bias is None:
        return request
    if not (recipe_of(request.mask) or recipe_of(request.score) or recipe_of(request.distance_bias)):
        return request
    inputs = request.opened_qkv()
    mask = match_parameters(request.mask, inputs, request.layout)
    score = match_parameters(request.score, inputs, request.layout, partial(_trusts_columns_in_files, request))
    distance_bias = match_parameters(request.distance_bias, inputs, request.layout)
    return replace(request, mask=mask, score=score, distance_bias=distance_bias)


def _open_pairs(
    request: Request, inputs: Inputs, given: dict[str, Argument], matched_bias: Argument, stack: ExitStack
) -> tuple[Request, Inputs, Mask]:
    """Open the arrays of the bias and the mask. Return the request and inputs with them, and the resolved mask.

    ``given`` are the arguments before matching. Each array of the mask is matched to them separately.
    """
    stored = request.attention

    def open_array(array: Argument, transposed: bool = False) -> TokenSource:
        if stored is not None and array.stored is not None and not array.is_matched:
            # Keep the axes that the record has given it. By default, a vector would lie along the keys.
            array = array.matched(array.given.layout)
        source = masks.open_pairs(array, inputs, transposed=transposed)
        source = masks.usable_pairs(_opened_for(request, source, stack), array, inputs)
        if not transposed:
            refuse_result_as_column(request, array, source, inputs)
        return source

    def open_mask_array(name: str, part: GivenArray) -> TokenSource:
        array = _pair_argument(describe_argument(part.array, "mask"), name, request)
        if not part.is_transposed:
            return open_array(_matched(given | {"mask": array}, request)["mask"])
        array = array.opened(None, request.options)
        reordered = match_transposed_mask(array, request.opened_qkv(), request.layout)
        return open_array(array, transposed=True) if reordered is None else open_array(reordered)

    mask = masks.checked_mask(request.mask)
    if callable(request.mask):  # later steps need not call the user's function again
        request = replace(request, mask=mask)
    if isinstance(mask, Condition):
        check_table_labels(request, mask.node, "mask")
    bias = open_array(matched_bias) if "bias" in request.arguments else None
    check_windows(mask, inputs)
    if stored is not None:  # a resumed job has its mask already, and needs only the arrays
        masks.check_sizes(stored.mask, inputs)
        mask_sources = tuple(open_array(array) for name, array in request.arguments.items() if name in MASKS)
        return request, inputs.updated(bias=bias).with_masks(mask_sources), stored.mask

    if bias is not None and bias.dtype == np.bool_:  # a boolean bias is a mask
        mask = mask & request.arguments["bias"].given
        bias = None
    presence = presence_of_keys(request, inputs)
    if presence is not None:  # it comes last, so that the user's arrays keep their numbers
        mask = mask & presence
    mask_parts = masks.given_arrays(mask)  # they become the inputs "mask1", "mask2", ...
    # A job that another release began keeps its own form of the mask and of its arrays.
    record = None if request.mask is None else earlier_job(request)
    quirks = NO_QUIRKS if record is None else Quirks.of_version(record.package)
    for_diagonals = grid_of(mask) is not None and Scored.of(request.reduction).has_window_kernels
    if quirks.has_general_masks_beside_grids:
        for_diagonals = False
    if bias is not None or mask_parts:
        sources = {name: open_mask_array(name, part) for name, part in zip(MASKS, mask_parts, strict=False)}
        inputs = inputs.updated(bias=bias, **sources)
        check_patches(request, inputs)
    computes_differences = request.state.computes_differences
    resolved = masks.resolve_mask(
        request.causal, mask, inputs, for_diagonals=for_diagonals, computes_differences=computes_differences
    )
    if record is not None:
        resolved, inputs = adopt_mask(record, mask, request.causal, resolved, inputs)
    elif request.mask is not None:
        resolved = condition_of_earlier_call(request, resolved, inputs)
    if mask_parts or MASKS[0] in request.arguments:  # list the mask's arrays among the inputs of the request
        mask_arrays = dict(zip(MASKS, (part.array for part in mask_parts), strict=False))
        request = request.with_arrays(dict.fromkeys(MASKS) | mask_arrays)  # None removes those of an earlier check
    return request, inputs, resolved


def _result_positions(request: Request, matched: Mapping[str, Argument]) -> dict[tuple[str, str], np.ndarray]:
    """Return ``CallState.result_positions``: how to reorder outputs whose inputs are read in another order.

    Raises ArgumentError if the outputs go to a file, which is written in order.
    """
    positions: dict[tuple[str, str], np.ndarray] = {}
    for output in request.reduction.returns:
        row_input, feature_input = request.reduction.labelled_like(output)
        for name, axes in ((row_input, "bhn"), (feature_input, "d")):
            array = matched.get(name)
            if array is not None and array.positions:
                positions |= {(output, axis): order for axis, order in array.positions.items() if axis in axes}
            if positions and isinstance(request.out, (str, os.PathLike)):
                found = "labels in another order than the other inputs"
                expected = f"the same order, which {output} will have in the file"
                sentence = (
                    f"its labels are in another order than those of the other inputs, but {output} needs one order in"
                    " the file"
                )
                raise ArgumentError(name, found, expected, "Reorder it first, with reindex.", sentence=sentence)
    return positions


def _in_float64(request: Request, unpromoted: Inputs, inputs: Inputs) -> tuple[Request, Inputs]:
    """Return the request and inputs for scores whose numbers float32 cannot hold. The result keeps its type."""
    record = earlier_job(request)
    if inputs.q.dtype == np.float64:
        return request, inputs
    if record is not None:  # a job of an earlier release keeps the type with which it began
        stored_dtype = record.problem["q"][1]
        if stored_dtype != "float64":
            return request, inputs
    out_sets_dtype = hasattr(request.out, "dtype") or isinstance(request.out, tuple)
    if request.dtype is None and not out_sets_dtype:
        request = replace(request, dtype=inputs.q.dtype)
    return request, arguments.promoted(unpromoted, request.reduction, np.dtype(np.float64))
