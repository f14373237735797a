"""What ``statistics`` remembers of its call, so that a backward call can notice that its keywords differ."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
from deflate import crc32

from ..scoring.block_statistics import BlockStatistics, origin_of, set_origin
from ..scoring.masking.condition import Condition, GivenArray
from .request import Request, Scoring

SAMPLED_ELEMENTS = 256
# Arrays up to this size get a checksum: computing rows again to compare them would take longer than a small call.
MAX_SUMMED_BYTES = 4 << 20
SMALL_KEY_BYTES = 128 << 10


class Sample(NamedTuple):
    """Evenly spaced ``elements`` of a NumPy array. Only samples of the same ``size`` and ``dtype`` are comparable."""

    size: int
    dtype: np.dtype
    elements: bytes

    @classmethod
    def of(cls, array: Any) -> Sample | None:
        """Return None for anything but a NumPy array in memory, because reading it could take long."""
        if type(array) is not np.ndarray:
            return None
        step = array.size // SAMPLED_ELEMENTS | 1  # odd, so that it meets all columns of the usual shapes
        flat = array.ravel() if array.flags.c_contiguous else array.flat  # a view is faster
        return cls(array.size, array.dtype, flat[::step].tobytes())

    def contradicts(self, other: Sample | None) -> bool:
        return other is not None and (self.size, self.dtype) == (other.size, other.dtype) and self != other


class Origin(NamedTuple):
    """The ``scoring`` of a call, samples of its mask and bias ``arrays`` by argument, and one of its result ``m``."""

    scoring: Scoring
    arrays: dict[str, Sample | None]
    m: Sample | None
    checksums: list[int] | None  # of q, k and v


def statistics_of(request: Request, outputs: Mapping[str, Any]) -> BlockStatistics:
    """Return the ``outputs`` of a ``request`` that has run with a ``scoring_note``."""
    statistics = BlockStatistics(**outputs)
    assert request.scoring_note
    origin = Origin(request.scoring_note[-1], _array_samples(request), Sample.of(statistics.m), checksums(request))
    set_origin(statistics, origin)
    return statistics


def recorded_origin(statistics: BlockStatistics) -> Origin | None:
    """Return None for statistics that were merged, built by hand, or seen to be changed in place."""
    origin = origin_of(statistics)
    return origin if isinstance(origin, Origin) and origin.m == Sample.of(statistics.m) else None


def other_arrays(origin: Origin, request: Request) -> list[str]:
    """Return "mask" and "bias", if samples show that ``request`` has other arrays for them."""
    samples = _array_samples(request)
    return [name for name, sample in origin.arrays.items() if sample is not None and sample.contradicts(samples[name])]


def checksums(request: Request) -> list[int] | None:
    """Return what changes with any element of q, k or v; None unless that is cheap."""
    arguments = [request.arguments[name] for name in "qkv"]
    if not all(array.is_numpy and array.given.nbytes <= MAX_SUMMED_BYTES for array in arguments):
        return None
    q, k, _ = arrays = [array.given for array in arguments]
    if k.nbytes > max(SMALL_KEY_BYTES, 8 * q.nbytes):  # with few queries, the call itself does little more than read k
        return None
    return [crc32(array.ravel().view(np.uint8)) for array in arrays]


def _array_samples(request: Request) -> dict[str, Sample | None]:
    mask = request.mask
    if isinstance(mask, Condition):
        parts = [part.array for part in mask.arrays if isinstance(part, GivenArray)]
        mask = parts[0] if len(parts) == 1 else None
    return {"mask": Sample.of(mask), "bias": Sample.of(request.argument("bias").given)}
