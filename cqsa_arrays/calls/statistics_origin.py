"""What ``statistics`` remembers of its call, so that a backward call can notice that its keywords differ."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
from deflate import crc32

from ..scoring.attention import Attention
from ..scoring.block_statistics import BlockStatistics, origin_of, set_origin, with_nan_rows
from ..scoring.masking.condition import Condition, GivenArray
from ..scoring.scores.score import DotProduct
from ..system.json_text import record_hash
from .request import Request
from .statistics_means import nan_rows

SAMPLED_ELEMENTS = 256
# Arrays up to this size get a checksum: computing rows again to compare them would take longer than a small call.
MAX_SUMMED_BYTES = 4 << 20
SMALL_KEY_BYTES = 128 << 10
# Raise it if the same call would get another record, as with a new form of a mask. Other records are then dropped.
RECORD_FORMAT = 1


class Sample(NamedTuple):
    """Evenly spaced ``elements`` of a NumPy array. Only samples of the same ``size`` and ``dtype`` are comparable."""

    size: int
    dtype: str
    elements: bytes

    @classmethod
    def of(cls, array: Any) -> Sample | None:
        """Return None for anything but a NumPy array in memory, because reading it could take long."""
        if type(array) is not np.ndarray:
            return None
        step = array.size // SAMPLED_ELEMENTS | 1  # odd, so that it meets all columns of the usual shapes
        flat = array.ravel() if array.flags.c_contiguous else array.flat  # a view is faster
        return cls(array.size, array.dtype.str, flat[::step].tobytes())

    def contradicts(self, other: Sample | None) -> bool:
        return other is not None and (self.size, self.dtype) == (other.size, other.dtype) and self != other


def score_facts(attention: Attention) -> dict[str, Any]:
    """Return the ``Attention.facts`` of the score as plain data: the scale is a number, and a formula is a digest."""
    score = attention.score
    facts = score.to_dict()
    if score.formula is not None:
        facts["formula"] = record_hash(facts["formula"]["node"])
        facts["score"] = score.variable
    if isinstance(score, DotProduct):
        facts["scale"] = score.scale
    return facts


def pair_facts(attention: Attention) -> dict[str, Any]:
    """Return digests of the other ``Attention.facts``, which depend on the positions of the keys."""
    facts = {"mask": record_hash(attention.mask.json_record())}
    if attention.bias is not None:
        facts["distance_bias"] = record_hash(attention.bias.to_dict())
    return facts


class Origin(NamedTuple):
    """The record of a call, with samples of its mask and bias ``arrays`` by argument, and one of its result ``m``."""

    attention: Attention | dict[str, Any]  # a copy has only its ``facts``
    has_bias_array: bool
    key_elements: int
    arrays: dict[str, Sample | None]
    m: Sample | None
    checksums: list[int] | None  # of q, k and v

    def facts(self, *, of_pairs: bool = True) -> dict[str, Any]:
        """Return at least the ``score_facts``, and the ``pair_facts`` if asked to."""
        if isinstance(self.attention, dict):
            return self.attention
        return score_facts(self.attention) | (pair_facts(self.attention) if of_pairs else {})

    def plain(self) -> dict[str, Any]:
        """Return the record for a pickle, without any class of this package."""
        arrays = {name: sample and tuple(sample) for name, sample in self.arrays.items()}
        replaced = {"attention": self.facts(), "arrays": arrays, "m": self.m and tuple(self.m)}
        return {"format": RECORD_FORMAT} | self._asdict() | replaced

    @classmethod
    def from_plain(cls, record: dict[str, Any]) -> Origin | None:
        """Return None for the record of a release that has another format."""
        if record.get("format") != RECORD_FORMAT or record.keys() != {"format", *cls._fields}:
            return None
        origin = cls(*(record[name] for name in cls._fields))
        arrays = {name: sample and Sample(*sample) for name, sample in origin.arrays.items()}
        return origin._replace(arrays=arrays, m=origin.m and Sample(*origin.m))


def statistics_of(request: Request, outputs: Mapping[str, Any]) -> BlockStatistics:
    """Return the ``outputs`` of a ``request`` that has run with a ``scoring_note``."""
    statistics = BlockStatistics(**outputs)
    assert request.scoring_note
    scoring = request.scoring_note[-1]
    set_origin(statistics, Origin(*scoring, _array_samples(request), Sample.of(statistics.m), checksums(request)))
    return with_nan_rows(statistics, nan_rows(request, scoring.attention, statistics))


def recorded_origin(statistics: BlockStatistics) -> Origin | None:
    """Return None for statistics that were merged, built by hand, or seen to be changed in place."""
    origin = origin_of(statistics)
    if isinstance(origin, dict):
        origin = Origin.from_plain(origin)
    m = statistics.m
    if isinstance(m, np.memmap):  # joblib sends large arrays to its workers so
        m = np.asarray(m)
    return origin if origin is not None and origin.m == Sample.of(m) else None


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
