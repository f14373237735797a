"""Say where the NaN of a result comes from: a missing value or an infinite score. Both are easy to overlook.

This looks at the finished result, and not at what a run reads, because a job may take many runs and processes. It reads
the result once if an input has a fill value or a mask or is patches, or if the score is a formula. A single run that
has written no NaN to a disk saves that. It reads the inputs only if the result has NaN: up to their first
missing value, and k and v at most once more to choose the advice. If q is patches with a ``fill``, its missing cells
are NaN on purpose, and do not count. Nor do the empty rows of a mean: a file shows them by its log-sum-exp, and for
other results the run counts them, unless a GPU is short of memory.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from typing import Any, NamedTuple

import numpy as np

from ...engine.hidden_queries import HiddenRows
from ...engine.missing_rows import missing_queries
from ...planner.protocols import Blocked, Scored
from ...scoring.masking.intervals import Full
from ...scoring.ranges import Range
from ...storage import Argument, DiskArray, Layout, TokenSource, dataset_in, describe_argument, is_on_gpu
from ...storage.base.chunk_grid import ChunkGrid
from ...storage.base.layout import Shape4
from ...storage.boxes.nan_search import has_more_nan
from ...storage.grids.naming import cell_text, grid_dimensions
from ...storage.grids.source import patches_in
from ...storage.libraries.key_vectors import along_keys, has_key_pieces
from ...storage.libraries.sliced import SlicedInput, SlicedSource
from ...storage.metadata.encoding import Encoding
from ...storage.sources.converted import DecodedSource
from ...storage.sources.inputs import MASKS
from ...storage.sources.stored_array import JOINED
from ...system.errors import CqsaError
from ..arguments import max_threads
from ..grids import has_same_cells
from ..options import Options
from ..request import Pass
from .gaps import FILL_ADVICE, REPLACE_ADVICE, GapPattern, KeyGaps, gap_advice
from .score_faults import nan_score_advice

logger = logging.getLogger("cqsa_arrays")


class FilledInput(NamedTuple):
    """An ``array`` that may have missing values, the ``layout`` it is read in, and the ``names`` of its inputs.

    The array may be the name of a file. That is opened again, with the ``options``, only if a result has NaN.
    """

    array: Argument
    layout: Layout
    names: list[str]
    options: Options
    scratch: str | None = None  # the folder for temporary files
    can_be_hidden: bool = True  # the operation takes mask arrays


def filled_inputs(passes: Sequence[Pass]) -> list[FilledInput]:
    """Return the inputs of each pass that may have missing values. Masks are left out."""
    inputs = []
    for checked in passes:
        request = checked.request
        can_be_hidden = not isinstance(request.reduction, Blocked)  # as layers and linear attention are
        for name, source in checked.inputs.named.items():
            if name not in MASKS and _may_spread_nan(checked, name):
                array = request.arguments[name]
                scratch = source.innermost.scratch
                inputs.append(FilledInput(array, source.layout, [name], request.options, scratch, can_be_hidden))
    return inputs


def _distinct_arrays(inputs: Iterable[FilledInput]) -> list[FilledInput]:
    """Open the arrays of the ``inputs``, and return each once, with the names of all its inputs."""
    distinct: dict[object, FilledInput] = {}
    for filled in inputs:
        [name] = filled.names
        array = filled.array.opened(filled.layout, filled.options)
        names = distinct.setdefault(array.cells.identity, filled._replace(array=array, names=[])).names
        if name not in names:
            names.append(name)
    return list(distinct.values())


def _may_spread_nan(checked: Pass, name: str) -> bool:
    """Whether the input ``name`` may have missing values that nothing replaces or hides."""
    source = checked.inputs[name]
    patches = patches_in(source)
    if patches is None:
        # Most files of xarray declare NaN. A layer is so fast that searching its result would add up to a third.
        is_layer = "k" not in checked.inputs.named
        return _marks_missing_values(source) or (not is_layer and bool(source.innermost.nan_fill))
    if patches.fills_cells:
        return False
    keys = checked.request.argument("k")
    has_filled_keys = keys.is_patches and keys.given.geometry.fill is not None
    is_cell_values = name == "v" and patches.geometry.is_single_cell
    if is_cell_values and has_filled_keys and has_same_cells(checked.request.argument("v"), keys):
        return False  # each missing value belongs to a missing key, which is hidden
    # Any array of floats may have NaN. But a GPU would take longer to search the result than to compute it.
    return _marks_missing_values(source) or (patches.can_have_gaps and not checked.gpus)


def _marks_missing_values(source: TokenSource) -> bool:
    """Whether ``source`` has a fill value, or an array with a mask."""
    stored = source.innermost
    return source.has_fill_values or (isinstance(stored, SlicedInput) and stored.may_be_masked)


def has_formula_with_empty_rows(checked: Pass) -> bool:
    """Whether ``explain_infinite_scores`` would search a result in which empty rows are NaN."""
    if checked.attention.score.formula is None or not Scored.of(checked.request.reduction).empty_is_nan:
        return False
    return all(source.device_index is None for source in checked.inputs.named.values())


def must_count_empty_rows(checked: Pass) -> bool:
    """Whether a result that is no file will be searched for NaN, and a mask, bias or formula may leave rows empty."""
    if not Scored.of(checked.request.reduction).empty_is_nan or isinstance(checked.request.out, str):
        return False
    attention = checked.attention
    hides_pairs = type(attention.mask) is not Full or attention.bias is not None or checked.inputs.bias is not None
    if not hides_pairs and attention.score.formula is None:
        return False
    return has_formula_with_empty_rows(checked) or bool(filled_inputs([checked]))


def explain_nan(results: Mapping[str, Any], filled: Sequence[FilledInput], first: Pass) -> None:
    """Log a warning that names the first missing value of each ``filled`` input, if one of ``results`` has NaN."""
    if not filled or not _has_nan(results, first):
        return
    try:
        gaps = _gaps(filled)
    except CqsaError as error:  # the result is complete, even if a file cannot be read again
        logger.warning("the result has NaN, and the search for missing values in the inputs has failed: %s", error)
        return
    if not gaps:
        return
    try:
        advice = _advice([gap.input for gap in gaps])
    except Exception:  # a lazy array may run any code, and the warning matters more than its advice
        logger.debug("the gaps of an input cannot be examined", exc_info=True)
        advice = "Hide their keys with a mask, or replace them with numbers"
    if _has_uncounted_rows(first):
        advice += ". If they are hidden already, the NaN marks queries without any weight"
    places = "; ".join(map(str, gaps))
    logger.warning("the result has NaN, and missing values were read as NaN (%s). %s", places, advice)


def explain_infinite_scores(results: Mapping[str, Any], passes: Sequence[Pass]) -> None:
    """Log a warning if a formula has made NaN of finite inputs. The inputs of the ``passes`` must be open."""
    checked = passes[0]
    score = checked.attention.score
    if score.formula is None or len(passes) > 1:  # several passes have closed their inputs
        return
    if _has_uncounted_rows(checked):  # the formula would be blamed for the empty rows
        return
    sources = checked.inputs.named.values()
    if any(source.device_index is not None for source in sources) or any(map(is_on_gpu, results.values())):
        return  # the call would have to wait for the GPU
    with suppress(CqsaError):  # the inputs cannot be read again, so nothing shows that they are finite
        if not _has_nan(results, checked) or not all(map(is_finite, sources)):
            return
        advice = nan_score_advice(score.formula)
        logger.warning(
            "the result has NaN, although the inputs are finite: the score is +inf or NaN for some pair. %s", advice
        )


class _Gap(NamedTuple):
    """The ``place`` of the first missing value of an ``input``."""

    input: FilledInput
    place: str

    def __str__(self) -> str:
        return f"{', '.join(self.input.names)}: {self.place}"


def _gaps(inputs: Iterable[FilledInput]) -> list[_Gap]:
    gaps = []
    for filled in _distinct_arrays(inputs):
        place = _first_missing_cell(filled) if filled.array.is_patches else _first_missing(filled)
        if place is not None:
            gaps.append(_Gap(filled, place))
    return gaps


def _advice(inputs: Sequence[FilledInput]) -> str:
    """Return the remedies for the missing values that each of these ``inputs`` has."""
    by_name = {name: filled for filled in inputs for name in filled.names}
    if any(filled.array.is_patches for name, filled in by_name.items() if name in ("q", "k")):
        return FILL_ADVICE
    if not all(filled.can_be_hidden for filled in inputs):
        return REPLACE_ADVICE
    keys = None
    values = None
    if "k" in by_name:
        keys = _key_gaps(by_name["k"], _pattern_in_keys)
    if "v" in by_name and "k" not in by_name["v"].names:
        values = _key_gaps(by_name["v"], _pattern_in_values)
    return gap_advice(by_name, keys, values)


def _key_gaps(filled: FilledInput, find_pattern: Callable[[TokenSource], GapPattern]) -> KeyGaps:
    with closing(filled.array.matched(filled.layout).tokens()) as source:
        source.use_scratch(filled.scratch)
        entries, heads, _, _ = source.shape
        return KeyGaps(find_pattern(source), entries, heads, filled.array.is_patches)


def _pattern_in_keys(source: TokenSource) -> GapPattern:
    """Read k up to its first complete token. A key with any gap has no score."""
    for is_missing in _nan_flags(source):
        if not is_missing.any(axis=-1).all():
            return GapPattern.SOME_TOKENS
    return GapPattern.ALL_TOKENS


def _pattern_in_values(source: TokenSource) -> GapPattern:
    """Read v up to its first token that has both gaps and values."""
    pattern = GapPattern.ALL_TOKENS
    for is_missing in _nan_flags(source):
        if (is_missing != is_missing[..., :1]).any():
            return GapPattern.UNEVEN
        if not is_missing.all():
            pattern = GapPattern.SOME_TOKENS
    return pattern


def _nan_flags(source: TokenSource) -> Iterator[np.ndarray]:
    """Yield flags for the elements of ``source`` that are NaN, in small blocks of whole tokens."""
    for _, block in blocks_of(source):
        with np.errstate(invalid="ignore"):  # signaling NaN
            is_nan = np.isnan(block)
        yield is_nan


def missing_places(inputs: Iterable[FilledInput]) -> str:
    """Describe the first missing value of each of the ``inputs``; "" if they have none."""
    return "; ".join(map(str, _gaps(inputs)))


def is_finite(source: TokenSource) -> bool:
    """Whether all elements of ``source`` are finite."""
    return all(np.isfinite(block).all() for _, block in blocks_of(source))


def _has_nan(results: Mapping[str, Any], first: Pass) -> bool:
    """Whether any of the ``results`` has NaN, apart from the rows of missing queries and the empty rows."""
    missing = missing_queries(first.inputs)
    missing_rows = 0 if missing is None else missing.count
    if not _has_more_nan(results, missing_rows, first):
        return False
    empty_rows = 0
    with suppress(CqsaError):
        empty_rows = _empty_rows(first)
    return not empty_rows or _has_more_nan(results, missing_rows + empty_rows, first)


def _has_uncounted_rows(checked: Pass) -> bool:
    """Whether the result of a finished pass may have more empty rows than its run has counted."""
    return checked.empty_rows is not None and not checked.empty_rows.is_complete


def _empty_rows(checked: Pass) -> int:
    """Return how many rows of the result of a finished pass are NaN because they are empty, and not missing."""
    request = checked.request
    if _has_uncounted_rows(checked):
        return 0
    if checked.empty_rows is not None:
        count = checked.empty_rows.total()
    elif Scored.of(request.reduction).empty_is_nan and isinstance(request.out, str):
        lse = dataset_in(request.out, "/lse", locking=request.locking, argument="out")
        with closing(describe_argument(lse, "out").boxes()) as source:
            stored = source.undecoded
            count = sum(int(np.count_nonzero(stored.read(box) == -np.inf)) for box in stored.small_boxes())
    else:
        return 0
    hidden = HiddenRows.of(request.reduction, checked.attention, checked.inputs)
    return count if hidden is None else count - hidden.count()


def _has_more_nan(results: Mapping[str, Any], rows: int, first: Pass) -> bool:
    """Whether any of the ``results`` has more NaN than fill this many of its ``rows``."""
    options = first.request.options
    for result in results.values():
        intended_count = rows and rows * (math.prod(result.shape) // math.prod(first.inputs.q.shape[:3]))
        # The result is complete, even if it cannot be read again.
        with suppress(CqsaError), closing(describe_argument(result, "out").boxes()) as source:
            if source.dtype.kind in "biu":
                continue
            # An output file stores NaN as it is, and decoding would take as long as reading.
            searched = source if source.has_fill_values and not isinstance(result, DiskArray) else source.undecoded
            if has_more_nan(searched, intended_count, max_threads(options, None)):
                return True
    return False


def _first_missing_cell(filled: FilledInput) -> str | None:
    """Describe the first cell of patches with a missing element; None if there is none."""
    patches = filled.array.given
    with closing(patches.source()) as source:
        source.use_scratch(filled.scratch)
        for cells, gaps in source.gap_blocks():
            if gaps.any():
                token = cells.start + int(gaps.any(axis=1).argmax())
                cell = cell_text(token, patches.grid, grid_dimensions(patches))
                return f"{filled.array.cells.label} has a missing value in the cell {cell}"
    return None


def _first_missing(filled: FilledInput) -> str | None:
    """Describe the first block with a missing value that is found; None if there is none."""
    name = filled.names[0]
    for array, first_key in _arrays_in(filled):
        label = array.label
        with closing(array.tokens()) as source:
            source.use_scratch(filled.scratch)
            element = _masked_element(source) or _filled_element(source)
            if element is not None and first_key:
                return f"{label} has {element.mark} for key {first_key + element.column}, its element {element.column}"
            if element is not None:
                return f"{label} has {element.mark} {_place(element, name, source.shape)}"
    return None


class _MissingElement(NamedTuple):
    """Where an element is missing, and the ``mark`` that says so. The tokens of a bias are its queries."""

    mark: str
    token: int
    column: int


def _place(element: _MissingElement, name: str, shape: Shape4) -> str:
    """Say where an ``element`` is in the input ``name``, which has this logical ``shape``."""
    if name != "bias":
        return f"in token {element.token}"
    _, _, queries, keys = shape
    if queries == 1:
        return f"for key {element.column}"
    if keys == 1:
        return f"for query {element.token}"
    return f"for query {element.token} and key {element.column}"


def _masked_element(source: TokenSource) -> _MissingElement | None:
    stored = source.innermost
    if not (isinstance(stored, SlicedSource) and stored.may_be_masked):
        return None
    indices = stored.find_masked_element()
    return None if indices is None else _MissingElement("a masked value", *indices)


def _filled_element(source: TokenSource) -> _MissingElement | None:
    """Return the first element with a fill value that is found; None if there is none."""
    nan_fill = source.innermost.nan_fill
    encoding = None
    if isinstance(source, DecodedSource):
        encoding = source.encoding
        source = source.original
    elif not nan_fill:
        return None
    for tokens, block in blocks_of(source):
        for mark, is_missing in _fills_in(block, encoding, nan_fill):
            if not is_missing.any():
                continue
            token, column = divmod(int(is_missing.any(axis=(0, 1)).argmax()), block.shape[3])
            if has_key_pieces(source):  # the tokens of its blocks are its columns
                return _MissingElement(mark, 0, tokens.start + token)
            return _MissingElement(mark, tokens.start + token, column)
    return None


def _fills_in(block: np.ndarray, encoding: Encoding | None, nan_fill: str) -> Iterator[tuple[str, np.ndarray]]:
    """Yield each fill value as text, with flags for the stored elements in ``block`` that have it."""
    if encoding is not None:
        numbers = encoding.numbers(block)
        for fill in encoding.fills:
            yield str(fill), numbers == fill.number
    if nan_fill:
        with np.errstate(invalid="ignore"):  # signaling NaN
            is_nan = np.isnan(block)
        yield f"{nan_fill} = NaN", is_nan


class _SearchedArray(NamedTuple):
    """An input, or one of its files. The ``first_key`` is 0 unless it is a later part of a vector of the keys."""

    array: Argument
    first_key: int = 0


def _arrays_in(filled: FilledInput) -> Iterator[_SearchedArray]:
    """Yield the input, or its files that have an encoding or a fill value."""
    array = filled.array
    if array.stored is None:
        yield _SearchedArray(array.matched(filled.layout))
        return
    stored = array.stored.in_layout(filled.layout)
    parts = map(stored.oriented, stored.parts) if stored.kind == JOINED else [stored]
    earlier_keys = 0
    for part in parts:
        for file in part.files:
            if 0 not in file.shape and (file.encoding is not None or file.nan_fill):
                opened = DiskArray(file.in_layout(file.layout), array.locking)
                yield _SearchedArray(describe_argument(opened, array.role), earlier_keys if file is part else 0)
        if stored.is_joined_along_keys:
            earlier_keys += stored.part_tokens(part)


def blocks_of(source: TokenSource) -> Iterator[tuple[Range, np.ndarray]]:
    """Yield all elements in small blocks, each with its tokens. Those of a long key vector are its keys."""
    if has_key_pieces(source):
        source = along_keys(source)
    batch, heads, tokens, dim = source.shape
    needs_nan = source.has_fill_values and source.dtype.kind in "iu"
    grid = ChunkGrid(source.shape, source.cell, np.dtype(np.float64).itemsize, token_major=source.token_major)
    for box in grid.joined().boxes(Range(0, batch), Range(0, heads), Range(0, tokens)):
        block = np.empty((*map(len, box), dim), np.float64 if needs_nan else source.dtype)
        source.read(*box, block)
        yield box[2], block
