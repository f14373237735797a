"""Notice an input that may have been edited after its forward pass, also where the sampled hashes miss the edit."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from ...calls.request import Request
from ...durable import InputWatch, KnownInput
from ...durable.provenance.finished import written_time_ns
from ...storage import Layout
from ...storage.inputs import Inputs
from ...storage.integrity.content import sample_blocks
from ...system.errors import as_storage_error


def rewritten_inputs(path: str, recorded: Mapping[str, KnownInput], current: Mapping[str, KnownInput]) -> list[str]:
    """Return the names of the inputs that are at the place which ``path`` records, and are newer than it."""
    written_ns = _written_ns(path)
    names = []
    for name in recorded.keys() & current.keys():
        before, now = recorded[name], current[name]
        is_in_place = now.relative is not None and (before.relative, before.dataset) == (now.relative, now.dataset)
        if is_in_place and _is_newer(now, written_ns):
            names.append(name)
    return names


def doubtful_inputs(
    path: str, recorded: Mapping[str, KnownInput], current: Mapping[str, KnownInput], inputs: Inputs, request: Request
) -> list[str]:
    """Return the names of the ``inputs`` that may differ from those of ``path``, although their samples agree.

    An input is trusted if its file is older than ``path``, or if a hash covers all its elements.
    """
    written_ns = _written_ns(path)
    to_hash = {}
    without_hash = []
    for name, now in current.items():
        is_full_check = now.full is not None
        if is_full_check and recorded[name].full is not None:  # the caller has compared them
            continue
        if not (is_full_check or _is_newer(now, written_ns) or _has_no_times(now, request.argument(name))):
            continue
        if recorded[name].full is not None:
            to_hash[name] = now
        elif not _is_sampled_whole(recorded[name]):
            without_hash.append(name)
    if without_hash:
        return without_hash
    watch = InputWatch(inputs, to_hash, locking=request.locking, progress=request.options.progress)
    return watch.with_other_hashes(recorded)


def _written_ns(path: str) -> int:
    with as_storage_error(path):
        return written_time_ns(path)


def _is_newer(known: KnownInput, written_ns: int) -> bool:
    if known.hints is None:
        return False
    # A file that is moved or copied into place may keep its modification time. Times are coarse, so a tie counts.
    return max(known.hints.mtime_ns, known.hints.ctime_ns) >= written_ns


def _has_no_times(known: KnownInput, given: object) -> bool:
    """Whether an edit of the input would leave no trace: it is in memory, or a map that can be written."""
    return known.hints is None or (isinstance(given, np.memmap) and given.flags.writeable)


def _is_sampled_whole(known: KnownInput) -> bool:
    if known.parts or known.sample is None:
        return False
    batch, heads, tokens, _ = shape = Layout(known.layout).logical_shape(known.shape)
    return sum(len(block.tokens) for block in sample_blocks(shape)) == batch * heads * tokens
