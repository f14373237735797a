"""Restart a call: make the checks of the new job first, so that a refusal leaves the old one as it is."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from glob import escape, glob

from ..planner import Plan
from ..storage.base.output_names import JOB_SUFFIX, PART_SUFFIX, PASSES_SUFFIX
from ..storage.writing.creation import stored_bytes
from ..storage.writing.leftovers import check_part, remove_leftover
from ..storage.writing.output import require_output_space
from ..system.errors import StorageError
from .ending import drop_call, jobs_of_calls
from .records.folder import STATES, JobFolder
from .records.job_record import read_job_record
from .records.state_files import require_space
from .setup import Setup
from .workers.stop import Stop


def restart(last: Setup, stop: Stop, plans: Sequence[Plan], earlier_bytes: int = 0) -> None:
    """Drop the unfinished call that writes the output of ``last``, unless the new call could not begin.

    ``plans`` are those of the new call's passes, whose earlier outputs take ``earlier_bytes``. Raises ArgumentError or
    StorageError.
    """
    out = last.out
    last.check_target()
    check_part(out + PART_SUFFIX, of_job=True)
    folder = os.path.dirname(out) or os.curdir
    freed_bytes = _freed_bytes(out, folder)
    spec = last.output
    require_output_space(out, spec.outputs, spec.tables, earlier_bytes + spec.table_bytes, freed_bytes=freed_bytes)

    states_folder = last.scratch or folder
    is_same_disk = os.stat(states_folder).st_dev == os.stat(folder).st_dev
    freed_for_states = freed_bytes if is_same_disk else _freed_bytes(out, states_folder)
    for plan in plans:
        is_beside_output = is_same_disk and plan is plans[-1]
        output_bytes = stored_bytes(spec.outputs, spec.tables) + spec.table_bytes if is_beside_output else 0
        require_space(states_folder, plan, output_bytes - freed_for_states)
    drop_call(out, stop, overwrite=last.overwrite)
    with suppress(FileNotFoundError):  # another process was first
        remove_leftover(out + PART_SUFFIX, of_job=True, restarts=True)  # in a copied job, it is no link


def _freed_bytes(out: str, folder: str) -> int:
    """Return the space that the unfinished call of ``out`` takes on the disk of ``folder``."""
    device = os.stat(folder).st_dev
    sizes = {}
    for path in _files_of_call(out):
        with suppress(OSError):
            status = os.lstat(path)
            if status.st_dev == device:
                sizes[status.st_ino or path] = status.st_size  # a file may have several names
    return sum(sizes.values())


def _files_of_call(out: str) -> Iterator[str]:
    if os.path.isdir(out + JOB_SUFFIX):
        yield out + PART_SUFFIX
    for suffix in (JOB_SUFFIX, PASSES_SUFFIX):
        yield from glob(os.path.join(escape(out + suffix), "**"), recursive=True)
    earlier_passes = [folder for folders in jobs_of_calls(out).values() for folder in folders]
    for folder in (JobFolder(out), *earlier_passes):
        with suppress(StorageError, OSError):  # a restart also serves to drop a damaged job
            job = read_job_record(folder)
            if job is not None and job.owns_scratch_states(folder):
                names = (name for name in os.listdir(job.states) if re.fullmatch(job.key + STATES, name))
                yield from (os.path.join(job.states, name) for name in names)
