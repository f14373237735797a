"""The probe of a tiled kernel: that of attention, whose queries are the rows, with further inputs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from ..probe import Expected, Probe


@dataclass(frozen=True, slots=True, eq=False)
class TiledProbe:
    """The inputs along the queries and the keys by name, and the empty ``state``.

    ``expected`` takes the computed state, and returns what it should be.
    """

    queries: dict[str, np.ndarray]
    keys: dict[str, np.ndarray]
    state: list[np.ndarray]
    expected: Callable[[Sequence[np.ndarray]], Expected]


def probe_inputs(probe: Probe, *, transposed: bool) -> tuple[dict[str, np.ndarray], dict[str, np.ndarray]]:
    """Return the inputs along the queries and along the keys. Arrays of pairs have the queries first, as in a call."""
    own = np.random.default_rng(3).standard_normal((*probe.q.shape[:3], probe.v.shape[3])).astype(probe.q.dtype)
    (q, gradient), (k, v) = [(probe.q, own), (probe.k, probe.v)][:: -1 if transposed else 1]
    pairs = {name: array for name, array in (("bias", probe.bias), ("mask1", probe.shown)) if array is not None}
    pairs = {name: array.swapaxes(2, 3) if transposed else array for name, array in pairs.items()}
    return {"q": q, "grad_output": gradient, **pairs}, {"k": k, "v": v}
