"""Keep the distances of integers that float64 cannot hold, such as time stamps in nanoseconds, or refuse them."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from functools import partial

import numpy as np

from ...durable.provenance.inputs import part_files
from ...scoring.scores.score import Distance
from ...storage import HostSource, TokenSource, unconverted
from ...storage.grids.geometry import PatchGeometry
from ...storage.grids.source import patches_in
from ...storage.integrity.content import few_blocks
from ...storage.sources.centred import CentredPoints, is_wide_integer
from ...storage.sources.converted import as_given
from ...storage.sources.inputs import Inputs
from ...system.arithmetic import ceil_div
from ...system.earlier_releases import Quirks, misread_job_error
from ...system.errors import ArgumentError
from ..request import Request, unfinished_call

MAX_EXACT_INTEGER = 2.0**53
# Rounding to a step of at most this share of the bandwidth is accepted.
MAX_STEP_SHARE = 1e-3
# The sample has about this many rows of each head of an array in memory.
SAMPLE_ROWS = 64


def points_among(inputs: Mapping[str, TokenSource]) -> dict[str, TokenSource]:
    """Return the inputs whose rows a score compares."""
    return {name: inputs[name] for name in ("q", "k") if name in inputs}


def has_large_integers(score: object, inputs: Mapping[str, TokenSource]) -> bool:
    """Whether ``score`` is one of distances, and a sample of its points has integers beyond 2^53."""
    if not isinstance(score, Distance):
        return False
    candidates = filter(_has_wide_integers, points_among(inputs).values())
    return any(_is_large(_sampled_rows(source)).any() for source in candidates)


def with_exact_distances(request: Request, inputs: Inputs, score: Distance) -> Inputs:
    """Return ``inputs``, centred if they have large integers. Raises ArgumentError if that does not suffice."""
    for name, source in points_among(inputs.named).items():
        patches = patches_in(source)
        if patches is not None and is_wide_integer(patches.cells.dtype):
            patches.checks.append(partial(_refuse_rounded_cells, name, score, patches.geometry))
    if request.dry_run or not has_large_integers(score, inputs.named):  # a plan reads no values
        return inputs
    record = unfinished_call(request)
    if record is None or not Quirks.of_version(record.package).is_before_0_11:
        inputs = centred(inputs)
        refuse_rounded_points(score, inputs.named)
        return inputs
    try:  # its finished rows have rounded points
        refuse_rounded_points(score, inputs.named)
    except ArgumentError as refusal:
        out = request.state.call_out or os.fspath(request.out)
        raise misread_job_error(out, f"{refusal.argument} has integers beyond 2^53, which were rounded") from None
    return inputs


def centred(inputs: Inputs) -> Inputs:
    """Return ``inputs`` with a typical key subtracted from q and k, in the coordinates in which it is large."""
    points = points_among(inputs.named)
    if any(patches_in(source) is not None for source in points.values()):
        return inputs
    keys = _sampled_rows(inputs.k).astype(np.float64)
    keys = keys[np.isfinite(keys).all(axis=1)]
    if not len(keys):
        return inputs
    median = np.sort(keys, axis=0)[len(keys) // 2]
    centre = np.where(np.abs(median) > MAX_EXACT_INTEGER / 2, median, 0.0)
    return inputs.updated(**{name: CentredPoints(as_given(source), centre) for name, source in points.items()})


def refuse_rounded_points(score: object, inputs: Mapping[str, TokenSource]) -> None:
    """Raise ArgumentError if a sample of q or k is rounded too coarsely for a gaussian or laplacian ``score``."""
    if not isinstance(score, Distance) or score.formula is not None:
        return
    for name, source in points_among(inputs).items():
        if _has_wide_integers(source):
            rows = _sampled_rows(source)
            read_rows = rows
            if isinstance(source, CentredPoints) and is_wide_integer(source.original.dtype):
                read_rows = rows - source.centre
            _refuse_steps(name, _rounding_steps(rows, read_rows), score.bandwidth, "the bandwidth")


def _refuse_rounded_cells(name: str, score: Distance, geometry: PatchGeometry, elements: np.ndarray) -> None:
    """The same for a box of the cells of patches, which are not centred."""
    if elements.min() >= -MAX_EXACT_INTEGER and elements.max() <= MAX_EXACT_INTEGER:
        return
    cells = elements.reshape(-1, math.prod(geometry.channels))
    steps = _rounding_steps(cells, cells)
    if score.formula is None:
        _refuse_steps(name, np.tile(steps, math.prod(geometry.sizes)), score.bandwidth, "the bandwidth")
    else:  # it names no bandwidth
        spread = np.ptp(cells, axis=0)
        _refuse_steps(name, steps, np.where(spread > 0, spread, np.inf), "the range of neighbouring cells")


def _refuse_steps(name: str, steps: np.ndarray, scale: object, scale_name: str) -> None:
    shares = steps / np.asarray(scale)
    if shares.max() > MAX_STEP_SHARE:
        sentence = (
            f"its integers beyond 2^53 would be rounded to multiples of {steps[shares.argmax()]:.0f}, or"
            f" {shares.max():.2g} times {scale_name}"
        )
        remedy = (
            "Subtract one reference value from all points while they are integers. If they lie more than 2^53"
            " apart, make one call for each group of near points."
        )
        raise ArgumentError(name, "integers beyond 2^53", "smaller ones", remedy, sentence=sentence)


def _has_wide_integers(source: TokenSource) -> bool:
    if patches_in(source) is not None:  # they can be read only once the run has prepared their array
        return False
    files = part_files(source)
    stored = [unconverted(source)] if files is None else files.array.files
    return any(is_wide_integer(array.dtype) for array in stored)


def _is_large(rows: np.ndarray) -> np.ndarray:
    return np.abs(rows.astype(np.float64)) > MAX_EXACT_INTEGER  # missing values are NaN


def _rounding_steps(rows: np.ndarray, read_rows: np.ndarray) -> np.ndarray:
    """Return for each coordinate the largest step to which float64 rounds ``rows``, read as ``read_rows``, or 0."""
    is_rounded = _is_large(read_rows)
    steps = np.where(is_rounded, np.spacing(np.abs(read_rows.astype(np.float64))), 1.0)
    if rows.dtype.kind in "iu":
        is_rounded = rows % steps.astype(rows.dtype) != 0
    return np.where(is_rounded, steps, 0.0).max(axis=0)


def _sampled_rows(source: TokenSource) -> np.ndarray:
    """Return some rows from all over ``source`` as given, (rows, head_dim). They are floats if some may be missing."""
    _, _, tokens, dim = source.shape
    source = as_given(source)
    if type(source) is HostSource:
        step = ceil_div(tokens, SAMPLE_ROWS) | 1  # an even one could meet only the exact ones of regular times
        return source.array[:, :, ::step].reshape(-1, dim)
    keeps_integers = is_wide_integer(source.dtype) and not source.has_fill_values
    return np.concatenate(list(few_blocks(source, source.dtype if keeps_integers else np.dtype(np.float64))))
