"""The public functions that make distances, for the ``score`` argument of `attention` and `log_sum_exp`."""

from __future__ import annotations

from typing import Any

import numpy as np

from .scoring.recipes import keeps_labels
from .scoring.scores.score import Distance
from .storage import as_floats
from .system.errors import ArgumentError

# Squares of 1 / bandwidth, and of differences of points of moderate size times it, stay finite in float64.
_LEAST, _LARGEST = 2.0**-400, 2.0**400


@keeps_labels(bandwidth=("qd",))
def gaussian(bandwidth: Any) -> Distance:
    """Return the score ``-sum_d ((q_d - k_d) / h_d)^2 / 2``, whose weights are those of a Gaussian around each query.

    `attention` with this score is kernel regression (Nadaraya and Watson), and `log_sum_exp` a log density.

    Parameters
    ----------
    bandwidth : float or (D,) floats
        Standard deviation h, in the units of the points: of all coordinates, or of each.

    Returns
    -------
    Distance
        For the ``score`` argument of `attention`, `log_sum_exp`, `plan` and `statistics`.

    Raises
    ------
    ArgumentError
        If a bandwidth is not a positive number from 2^-400 to 2^400. A call with points that are not float64
        raises it outside 2^-40 to 2^40.

    Notes
    -----
    Distances are computed from the differences of coordinates, in the precision of the inputs, and lose no digits where
    the bandwidth is small beside the points. In float32, points over 1e19 bandwidths apart have no weight.

    Examples
    --------
    A noisy sine, smoothed at 0 and at its maximum:

    >>> import numpy as np, cqsa_arrays as cqsa
    >>> rng = np.random.default_rng(0)
    >>> x = rng.uniform(-3, 3, (5000, 1))
    >>> y = np.sin(x) + rng.standard_normal(x.shape) / 2
    >>> cqsa.attention(np.array([[0.0], [np.pi / 2]]), x, y, score=cqsa.gaussian(0.1)).round(1) + 0.0
    array([[0.],
           [1.]])
    """
    return Distance("gaussian", _bandwidths(bandwidth))


@keeps_labels(bandwidth=("qd",))
def laplacian(bandwidth: Any) -> Distance:
    """Return the score ``-|q / h - k / h|``, minus the Euclidean distance of the points in units of the bandwidth.

    Parameters
    ----------
    bandwidth : float or (D,) floats
        The distance h at which weights fall to 1 / e, in the units of the points: of all coordinates, or of each.

    Returns
    -------
    Distance
        For the ``score`` argument of `attention`, `log_sum_exp`, `plan` and `statistics`.

    Raises
    ------
    ArgumentError
        If a bandwidth is not a positive number from 2^-400 to 2^400. A call with points that are not float64
        raises it outside 2^-40 to 2^40.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> points = np.array([[0.0, 0.0], [3.0, 4.0]])
    >>> cqsa.log_sum_exp(points[:1], points[1:], score=cqsa.laplacian(2.0))
    array([-2.5])
    """
    return Distance("laplacian", _bandwidths(bandwidth))


def _bandwidths(given: Any) -> tuple[float, ...]:
    if type(given) is float and _LEAST <= given <= _LARGEST:  # loops make a score for each call
        return (given,)
    found = as_floats(given, "bandwidth", np.inf)
    expected = "positive numbers from 2^-400 to 2^400: one, or one for each coordinate"
    if found.ndim > 1 or not found.size:
        raise ArgumentError("bandwidth", f"an array of shape {found.shape}", expected, "Pass an array of shape (D,).")
    if (wrong := found[(found < _LEAST) | (found > _LARGEST)]).size:
        raise ArgumentError("bandwidth", f"{wrong[0]:.6g}", expected, "It is in the units of the points.")
    return tuple(map(float, found.reshape(-1)))
