"""Say where the NaN of a result comes from: a missing value or an infinite score. Both are easy to overlook.

This looks at the finished result, and not at what a run reads, because a job may take many runs and processes. It reads
the result once if an input has a fill value or the score is a formula, and the inputs only if the result has NaN.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from typing import Any, NamedTuple

import numpy as np

from ..scoring.ranges import Range
from ..scoring.scores.score import Distance
from ..storage import DiskArray, Layout, MatchedArray, TokenSource, as_source, is_on_gpu, unconverted
from ..storage.converted import DecodedSource
from ..storage.grids.patches import Patches, open_cells
from ..storage.inputs import MASKS
from ..storage.reading.chunk_grid import ChunkGrid
from ..storage.stored_array import JOINED
from ..system.errors import CqsaError
from .arguments import named_array
from .request import Pass

logger = logging.getLogger("cqsa_arrays")

INFINITE_SCORE_ADVICE = (
    "To leave out pairs at distance 0, let the score return np.where(squared_distance > 0, score, -np.inf)"
)


class FilledInput(NamedTuple):
    """An ``array`` that has a fill value, the ``layout`` in which it is read, and the ``names`` of its inputs."""

    array: Any
    layout: Layout
    names: list[str]


def filled_inputs(passes: Sequence[Pass]) -> list[FilledInput]:
    """Return the inputs that may have missing values, each array once. Masks are left out."""
    inputs: dict[object, FilledInput] = {}
    for checked in passes:
        request = checked.request
        for name, source in checked.inputs.named.items():
            if source.has_fill_values and name not in MASKS:
                array = named_array(request.arrays[name], name, source.layout, request.options)
                layout = source.layout
                if isinstance(array, Patches):  # its missing values are those of its array
                    array = array.array
                    layout = unconverted(source).layout
                key = array.stored if isinstance(array, DiskArray) else id(array)
                names = inputs.setdefault(key, FilledInput(array, layout, [])).names
                if name not in names:
                    names.append(name)
    return list(inputs.values())


def explain_nan(results: Mapping[str, Any], inputs: Sequence[FilledInput]) -> None:
    """Log a warning that names the first missing value of each of the ``inputs``, if one of ``results`` has NaN."""
    with suppress(CqsaError):  # the result is complete, even if a file cannot be read again
        if not inputs or not any(map(_has_nan, results.values())):
            return
        places = missing_places(inputs)
        if places:
            logger.warning(
                "the result has NaN, and missing values were read as NaN (%s). To leave them out, hide their keys with"
                " a mask", places,
            )  # fmt: skip


def explain_infinite_scores(results: Mapping[str, Any], passes: Sequence[Pass]) -> None:
    """Log a warning if a formula has made NaN of finite inputs. The inputs of the ``passes`` must be open."""
    checked = passes[0]
    score = checked.attention.score
    if score.formula is None or len(passes) > 1:  # several passes have closed their inputs
        return
    sources = checked.inputs.named.values()
    if any(source.device_index is not None for source in sources) or any(map(is_on_gpu, results.values())):
        return  # the call would have to wait for the GPU
    with suppress(CqsaError):
        if not any(map(_has_nan, results.values())) or not all(map(is_finite, sources)):
            return
        advice = INFINITE_SCORE_ADVICE if isinstance(score, Distance) else "Hide such pairs with a mask"
        logger.warning(
            "the result has NaN, although the inputs are finite: the score is +inf or NaN for some pair. %s", advice
        )


def missing_places(inputs: Iterable[FilledInput]) -> str:
    """Describe the first missing value of each of the ``inputs``; "" if they have none."""
    places = []
    for filled in inputs:
        place = _first_missing(filled)
        if place is not None:
            places.append(f"{', '.join(filled.names)}: {place}")
    return "; ".join(places)


def is_finite(source: TokenSource) -> bool:
    """Whether all elements of ``source`` are finite."""
    return all(np.isfinite(block).all() for _, block in _blocks(source))


def _has_nan(result: Any) -> bool:
    with closing(open_cells(result, tuple(result.shape))) as source, np.errstate(invalid="ignore"):
        return source.dtype.kind not in "biu" and any(np.isnan(block).any() for _, block in _blocks(source))


def _first_missing(filled: FilledInput) -> str | None:
    """Describe the first block with a missing value that is found; None if there is none."""
    for label, array in _arrays_in(filled):
        with closing(as_source(array, filled.names[0])) as source:
            if not isinstance(source, DecodedSource):
                continue
            for tokens, block in _blocks(source.original):
                numbers = source.encoding.numbers(block)
                for fill in source.encoding.fills:
                    is_missing = (numbers == fill.number).any(axis=(0, 1, 3))
                    if is_missing.any():
                        return f"{label} has {fill} in token {tokens.start + int(is_missing.argmax())}"
    return None


def _arrays_in(filled: FilledInput) -> Iterable[tuple[str, Any]]:
    """Return the input, and its parts or sources that have an encoding, each with its label."""
    array = filled.array
    if not isinstance(array, DiskArray):
        return [("the array", array if isinstance(array, MatchedArray) else MatchedArray(array, filled.layout, {}))]
    stored = array.stored.in_layout(filled.layout)
    parts = map(stored.oriented, stored.parts) if stored.kind == JOINED else [stored]
    files = (file for part in parts for file in part.files if file.encoding is not None and 0 not in file.shape)
    return ((file.label, DiskArray(file.in_layout(file.layout), array.locking)) for file in files)


def _blocks(source: TokenSource) -> Iterator[tuple[Range, np.ndarray]]:
    """Yield all elements in small blocks, each with its tokens."""
    batch, heads, tokens, dim = source.shape
    grid = ChunkGrid(source.shape, source.cell, np.dtype(np.float64).itemsize, token_major=source.token_major)
    for box in grid.boxes(Range(0, batch), Range(0, heads), Range(0, tokens)):
        block = np.empty((*map(len, box), dim), source.dtype)
        source.read(*box, block)
        yield box[2], block
