"""The public functions that make distances, for the ``score`` argument of `attention` and `log_sum_exp`."""

from __future__ import annotations

import inspect
import os
import re
from datetime import timedelta
from typing import Any

import numpy as np

from .scoring.scores.score import Distance
from .storage import as_floats, describe_argument
from .storage.arguments.parameter_labels import keeps_all_labels
from .system.errors import ArgumentError
from .system.untraced import untraced
from .system.wording import type_phrase

# Squares of 1 / bandwidth, and of differences of points of moderate size times it, stay finite in float64.
_MIN_BANDWIDTH = 2.0**-400
_MAX_BANDWIDTH = 2.0**400
_COVARIANCE = (
    "For a covariance C, multiply the points q and k by np.linalg.cholesky(np.linalg.inv(C)) from the right, and pass a"
    " bandwidth of 1."
)


@untraced
@keeps_all_labels(bandwidth=("qd",))
def gaussian(bandwidth: Any) -> Distance:
    """Return the score ``-sum(((q - k) / bandwidth) ** 2) / 2``, which gives Gaussian weights around each query.

    With this score, `attention` computes Nadaraya-Watson kernel regression, and `log_sum_exp` computes the logarithm of
    an unnormalized kernel density estimate.

    .. versionadded:: 0.1.0
       In the second release with this number, commit 2f2028e.

    Parameters
    ----------
    bandwidth : float or array_like of shape (D,)
        The standard deviation of the Gaussian, in the units of the points. Pass one number for all coordinates, or one
        for each coordinate.

    Returns
    -------
    Distance
        Pass it as the ``score`` argument of an operation.

    Raises
    ------
    ArgumentError
        If a bandwidth is not a number from 2^-400 to 2^400. An operation that uses the score raises it if the points
        and the bandwidth have different units, or if the points are not float64 and a bandwidth is outside 2^-40 to
        2^40.

    Notes
    -----
    Distances are computed from the differences of coordinates, in the precision of the inputs. They therefore stay
    accurate when the bandwidth is much smaller than the coordinates. In float32, points more than 1e19 bandwidths apart
    have zero weight.

    References
    ----------
    Nadaraya, "On Estimating Regression", Theory of Probability and Its Applications 9 (1964), doi:10.1137/1109020.

    Examples
    --------
    Smooth a noisy sine wave, and evaluate it at 0 and at its maximum:

    >>> import numpy as np, cqsa_arrays as cqsa
    >>> rng = np.random.default_rng(0)
    >>> x = rng.uniform(-3, 3, (5000, 1))
    >>> y = np.sin(x) + rng.standard_normal(x.shape) / 2
    >>> cqsa.attention(np.array([[0.0], [np.pi / 2]]), x, y, score=cqsa.gaussian(0.1)).round(1) + 0.0
    array([[0.],
           [1.]])
    """
    return _distance("gaussian", bandwidth)


@untraced
@keeps_all_labels(bandwidth=("qd",))
def laplacian(bandwidth: Any) -> Distance:
    """Return the score ``-norm((q - k) / bandwidth)``, the negative Euclidean distance in units of the bandwidth.

    .. versionadded:: 0.1.0
       In the second release with this number, commit 2f2028e.

    Parameters
    ----------
    bandwidth : float or array_like of shape (D,)
        The distance at which a weight falls to 1/e, in the units of the points. Pass one number for all coordinates, or
        one for each coordinate.

    Returns
    -------
    Distance
        Pass it as the ``score`` argument of an operation.

    Raises
    ------
    ArgumentError
        If a bandwidth is not a number from 2^-400 to 2^400. An operation that uses the score raises it if the points
        and the bandwidth have different units, or if the points are not float64 and a bandwidth is outside 2^-40 to
        2^40.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> points = np.array([[0.0, 0.0], [3.0, 4.0]])
    >>> cqsa.log_sum_exp(points[:1], points[1:], score=cqsa.laplacian(2.0))
    array([-2.5])
    """
    return _distance("laplacian", bandwidth)


def _distance(kind: str, bandwidth: Any) -> Distance:
    # Fast, because a loop may make a score for each call.
    if type(bandwidth) is float and _MIN_BANDWIDTH <= bandwidth <= _MAX_BANDWIDTH:
        return Distance(kind, (bandwidth,))
    return Distance(kind, _bandwidths(bandwidth), units=tuple(describe_argument(bandwidth, "bandwidth").units))


def _bandwidths(given: Any) -> tuple[float, ...]:
    """Return one bandwidth, or one for each coordinate. Raises ArgumentError with advice for anything else."""
    expected = "a positive number (from 2^-400 to 2^400), or one for each coordinate"
    remedy = _advice_for_rule(given)
    if remedy is not None:
        found = repr(given) if isinstance(given, str) else type_phrase(given)
        raise ArgumentError("bandwidth", found, expected, remedy)
    widths = as_floats(given, "bandwidth", np.inf)
    if widths.ndim > 1 or not widths.size:
        raise ArgumentError("bandwidth", f"an array of shape {widths.shape}", expected, _advice_for_shape(widths.shape))
    out_of_range = widths[(widths < _MIN_BANDWIDTH) | (widths > _MAX_BANDWIDTH)]
    if out_of_range.size:
        remedy = "A bandwidth is a length, in the units of the points."
        if out_of_range[0] == 0 and widths.size > 1:
            remedy += " For a coordinate that does not vary, pass any positive number."
        raise ArgumentError("bandwidth", f"{out_of_range[0]:.6g}", expected, remedy)
    return tuple(map(float, widths.reshape(-1)))


def _advice_for_rule(given: Any) -> str | None:
    """Return what to pass for a rule that chooses a bandwidth, or for a duration. None for everything else."""
    if isinstance(given, timedelta):
        return "Pass it in the unit of the points, such as bandwidth.total_seconds()."
    if hasattr(type(given), "covariance_factor"):
        return f"For an estimate of SciPy, C is its covariance. {_COVARIANCE}"
    # A word such as "scott", not the name of a file or dataset.
    is_word = isinstance(given, str) and not re.search(r"[/:]|\.[A-Za-z]", given) and not os.path.exists(given)
    if given is None or is_word or inspect.isroutine(given):
        return "Pass a number. Scott's rule for points k of shape (N, D) is k.std(axis=0) * N ** (-1 / (D + 4))."
    return None


def _advice_for_shape(shape: tuple[int, ...]) -> str:
    if len(shape) == 2 and shape[0] == shape[1] > 0:
        return _COVARIANCE
    return "Pass an array of shape (D,), such as bandwidth.ravel()."
