"""Warn if points are integers that float64 cannot hold, such as time stamps in nanoseconds."""

from __future__ import annotations

import logging
from collections.abc import Mapping

import numpy as np

from ..scoring.ranges import Range
from ..scoring.scores.score import Distance
from ..storage import HostSource, TokenSource, unconverted
from ..storage.grids.source import patches_in
from ..storage.integrity.content import sample_blocks
from ..system.arithmetic import ceil_div

logger = logging.getLogger("cqsa_arrays")
MAX_EXACT_INTEGER = 2.0**53
# Rounding to a step of at most this share of the bandwidth is not worth a warning.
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


def warn_of_rounded_points(score: object, points: Mapping[str, TokenSource]) -> None:
    """Warn if a sample of ``points`` is rounded too coarsely for the bandwidth of a gaussian or laplacian ``score``."""
    if not isinstance(score, Distance) or score.formula is not None:
        return
    for name, source in points.items():
        if not is_wide_integer(unconverted(source).dtype):
            continue
        if patches_in(source) is not None:  # they can be read only once the run has prepared their array
            continue
        sizes = np.fmax.reduce(np.abs(_sampled_rows(source)), axis=0)  # of each coordinate; missing values are NaN
        steps = np.where(sizes > MAX_EXACT_INTEGER, np.spacing(sizes), 0.0)
        shares = steps / score.bandwidth
        if shares.max() > MAX_STEP_SHARE:
            logger.warning(
                "%s has integers beyond 2^53, which are rounded to multiples of %d, or %.2g times the bandwidth."
                " Subtract one reference value, such as the first point, from all points while they are still integers",
                name, steps[shares.argmax()], shares.max(),
            )  # fmt: skip
            return


def _sampled_rows(source: TokenSource) -> np.ndarray:
    """Return some rows from all over ``source`` in float64, (rows, head_dim)."""
    _, _, tokens, dim = source.shape
    stored = unconverted(source)
    if type(stored) is HostSource and not source.has_fill_values:
        return stored.array[:, :, :: ceil_div(tokens, SAMPLE_ROWS)].astype(np.float64).reshape(-1, dim)
    blocks = sample_blocks(source.shape)
    samples = []
    for block in blocks[:: ceil_div(len(blocks), SAMPLE_BLOCKS)]:
        sample = np.empty((1, 1, len(block.tokens), dim))
        source.read(Range(block.batch, block.batch + 1), Range(block.head, block.head + 1), block.tokens, sample)
        samples.append(sample[0, 0])
    return np.concatenate(samples)
