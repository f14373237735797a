"""Refuse points that are integers that float64 cannot hold, such as time stamps in nanoseconds."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from ..scoring.ranges import Range
from ..scoring.scores.score import Distance
from ..storage import HostSource, TokenSource, unconverted
from ..storage.grids.source import patches_in
from ..storage.integrity.content import sample_blocks
from ..system.arithmetic import ceil_div
from ..system.errors import ArgumentError

MAX_EXACT_INTEGER = 2.0**53
# Rounding to a step of at most this share of the bandwidth is accepted.
MAX_STEP_SHARE = 1e-3
# The sample has about this many rows of each head of an array in memory, and this many blocks of any other input.
SAMPLE_ROWS = 64
SAMPLE_BLOCKS = 8


def is_wide_integer(dtype: np.dtype) -> bool:
    """Whether ``dtype`` has integers that float64 rounds."""
    return dtype.kind in "iu" and dtype.itemsize == 8


def points_among(inputs: Mapping[str, TokenSource]) -> dict[str, TokenSource]:
    """Return the inputs whose rows a score compares."""
    return {name: inputs[name] for name in ("q", "k") if name in inputs}


def refuse_rounded_points(score: object, points: Mapping[str, TokenSource]) -> None:
    """Raise ArgumentError if a sample of ``points`` is rounded too coarsely for a gaussian or laplacian ``score``."""
    if not isinstance(score, Distance) or score.formula is not None:
        return
    for name, source in points.items():
        if not is_wide_integer(unconverted(source).dtype):
            continue
        if patches_in(source) is not None:  # they can be read only once the run has prepared their array
            continue
        steps = _rounding_steps(_sampled_rows(source))
        shares = steps / score.bandwidth
        if shares.max() > MAX_STEP_SHARE:
            sentence = (
                f"its integers beyond 2^53 would be rounded to multiples of {steps[shares.argmax()]:.0f}, or"
                f" {shares.max():.2g} times the bandwidth"
            )
            remedy = "Subtract one reference value, such as the first point, from all points while they are integers."
            raise ArgumentError(name, "integers beyond 2^53", "smaller ones", remedy, sentence=sentence)


def _rounding_steps(rows: np.ndarray) -> np.ndarray:
    """Return for each coordinate the largest step to which float64 rounds it; 0 if it rounds none of the ``rows``."""
    sizes = np.abs(rows.astype(np.float64))
    is_rounded = sizes > MAX_EXACT_INTEGER  # missing values are NaN
    if not is_rounded.any():
        return np.zeros(rows.shape[1])
    steps = np.where(is_rounded, np.spacing(sizes), 1.0)
    if rows.dtype.kind in "iu":
        is_rounded = rows % steps.astype(rows.dtype) != 0
    return np.where(is_rounded, steps, 0.0).max(axis=0)


def _sampled_rows(source: TokenSource) -> np.ndarray:
    """Return some rows from all over ``source``, (rows, head_dim). They are floats only if some may be missing."""
    _, _, tokens, dim = source.shape
    if not source.has_fill_values:
        source = unconverted(source)
    if type(source) is HostSource:
        step = ceil_div(tokens, SAMPLE_ROWS) | 1  # an even one could meet only the exact ones of regular times
        return source.array[:, :, ::step].reshape(-1, dim)
    blocks = sample_blocks(source.shape)
    samples = []
    for block in blocks[:: ceil_div(len(blocks), SAMPLE_BLOCKS)]:
        sample = np.empty((1, 1, len(block.tokens), dim), source.dtype)
        source.read(Range(block.batch, block.batch + 1), Range(block.head, block.head + 1), block.tokens, sample)
        samples.append(sample[0, 0])
    return np.concatenate(samples)
