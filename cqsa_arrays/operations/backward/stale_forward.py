"""Notice an input that may have been edited after its forward pass, also where the sampled hashes miss the edit."""

from __future__ import annotations

from collections.abc import Mapping

from ...calls.request import Request
from ...durable import InputWatch, KnownInput
from ...durable.provenance.compared import times_show_writes
from ...durable.provenance.finished import written_time_ns
from ...storage import Layout, describe_argument
from ...storage.arguments.changes import files_behind
from ...storage.arguments.places import files_read_by
from ...storage.integrity.content import sample_blocks
from ...storage.libraries.host import MappedInput
from ...storage.lookup.file_times import file_times, sync_files
from ...storage.sources.inputs import Inputs
from ...storage.sources.source import Source
from ...system.errors import as_storage_error
from ...system.platforms import host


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
        is_comparable = recorded[name].full is not None and recorded[name].repeated == now.repeated
        if is_full_check and is_comparable:  # the caller has compared them
            continue
        if not is_full_check and _is_older(now, inputs[name].innermost, written_ns):
            continue
        if recorded[name].full is not None:
            to_hash[name] = now
        elif not _is_sampled_whole(recorded[name]):
            without_hash.append(name)
    if without_hash:
        return without_hash
    # A later call relies on this hash while the times stay, so the next write through a map must change them.
    sync_files({path for name in to_hash for path in files_behind(inputs[name].innermost)})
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


def _is_older(known: KnownInput, source: Source, written_ns: int) -> bool:
    """Whether the times of its files rule out an edit. One in memory, a map or a Dask graph leaves no trace."""
    if known.hints is not None:
        is_writable_map = isinstance(source, MappedInput) and not times_show_writes(source)
        return not is_writable_map and not _is_newer(known, written_ns)
    array = getattr(source, "array", None)
    if not describe_argument(array).reads_only_its_files:
        return False
    files = file_times(files_read_by(array))
    return bool(files) and all(max(file.mtime_ns, host.change_time_ns(file.path)) < written_ns for file in files)


def _is_sampled_whole(known: KnownInput) -> bool:
    if known.parts or known.sample is None:
        return False
    batch, heads, tokens, _ = shape = Layout(known.layout).logical_shape(known.shape)
    return sum(len(block.tokens) for block in sample_blocks(shape)) == batch * heads * tokens
