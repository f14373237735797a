"""The sampled hashes of an input. Those of a long mask or bias of the keys are kept while its file is untouched.

The sample of such a vector is all of it. Each pass of a call, each lane of a worker, the search for the inputs of a job
and the check after a command would read it again.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import NamedTuple

from ...storage.integrity.content import Check, sampled_hash, spread_hash
from ...storage.key_vectors import has_key_pieces
from ...storage.source import Source, TokenSource


class SampledHashes(NamedTuple):
    """The ``sampled_hash`` and the ``spread_hash`` of an input."""

    sample: str
    spread: str


class _KeptHashes(NamedTuple):
    file_state: Hashable
    hashes: SampledHashes


# For each vector in a file, the hashes that this process has computed last.
_KEPT: dict[Hashable, _KeptHashes] = {}


def sampled_hashes(source: Source, hints: Hashable | None, check: Check) -> SampledHashes:
    """Return the hashes of the stored elements ``source``. ``hints`` are the inode and times of its file, if any."""
    identity = source.identity
    times_show_writes = hints is not None and "dataset" in identity and not source.is_writable
    if not (times_show_writes and isinstance(source, TokenSource) and has_key_pieces(source)):
        return _computed(source, check)
    vector = identity["path"], identity["dataset"]
    file_state = hints, source.layout, str(identity)  # the identity says how it is decoded, and when it was opened
    kept = _KEPT.get(vector)
    if kept is None or kept.file_state != file_state:
        kept = _KeptHashes(file_state, _computed(source, check))
        _KEPT[vector] = kept
    return kept.hashes


def _computed(source: Source, check: Check) -> SampledHashes:
    return SampledHashes(sampled_hash(source, check), spread_hash(source, check))
