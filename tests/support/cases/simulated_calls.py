"""The reference for calls on the simulated GPU, and the places where their arrays can be."""

from functools import lru_cache

import numpy as np

from support.simulated_gpu import simulated_cuda
from support.simulated_gpu.simulated_cuda import lock


def exact(q, k, v, offset=None):
    """The formula in float64; many cases have the same arrays."""
    return _exact(offset, *((x.tobytes(), x.dtype, x.shape) for x in (q, k, v)))


@lru_cache(maxsize=8)
def _exact(offset, *arrays):
    q, k, v = (np.frombuffer(content, dtype).reshape(shape).astype("f8") for content, dtype, shape in arrays)
    scores = q @ k.swapaxes(2, 3) * q.shape[3] ** -0.5
    if offset is not None:
        scores[..., np.arange(k.shape[2]) > np.arange(q.shape[2])[:, None] + offset] = -np.inf
    largest = scores.max(3, keepdims=True)
    weights = np.exp(scores - np.where(largest == -np.inf, 0, largest))
    total = weights.sum(3, keepdims=True)
    return weights @ v / np.where(total == 0, 1, total)


PLACES = {
    "host": lambda array: array,
    "page-locked": lock,
    "device": lambda array: array.view(simulated_cuda.Array),
}
