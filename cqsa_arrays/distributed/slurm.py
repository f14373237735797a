"""Write the script of a SLURM job array whose tasks work on a durable job, and submit it."""

from __future__ import annotations

import logging
import os
import re
import shlex
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

from ..calls.resumable.control import status
from ..durable import stored_request
from ..durable.records.call_record import unfinished_passes
from ..storage import target_of
from ..system.atomic_files import write_atomically
from ..system.disks import absolute_path
from ..system.errors import ArgumentError, StorageError, as_storage_error, one_line
from ..system.limits import processors
from ..system.platforms import host
from ..system.units import counted, format_seconds, parse_bytes
from ..system.wording import Choice, Phrase
from .cluster import process_bytes

logger = logging.getLogger("cqsa_arrays")
# SLURM sends a signal this many seconds before the time limit, or up to a minute earlier.
WARNING_S = 120
# The shortest time limit that is accepted.
MIN_TIME_S = 600
# The options of sbatch that reserve memory. It accepts only one of them.
_MEMORY_OPTIONS = ("--mem", "--mem-per-cpu", "--mem-per-gpu")
_ARRAY_RANGE = re.compile(rb"(?<=^#SBATCH --array=)[0-9,-]+", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class TaskArray:
    """A request to SLURM: ``tasks`` tasks, each with processors and memory, and optionally a GPU and a time limit.

    ``directives`` are further options of sbatch, such as "--partition=long". ``memory_bytes`` is None if they
    reserve the memory.
    """

    out: str
    tasks: int
    cpus: int
    memory_bytes: int | None
    gpu: bool = False
    time_s: float | None = None
    directives: tuple[str, ...] = ()

    @property
    def minutes(self) -> int | None:
        """The time limit in SLURM's unit, rounded down."""
        return None if self.time_s is None else int(self.time_s // 60)

    def script(self) -> str:
        """Return the text of the script. Raises ArgumentError for a directive of several lines."""
        # Directives are comments: the shell would run whatever follows a line break in one, quoted or not.
        for directive in self.directives:
            if not directive.isprintable():
                raise ArgumentError("sbatch", ascii(directive), "an option on one line", "Pass each one separately.")
        name = re.sub(r"[^\w.+-]", "_", os.path.basename(self.out))
        directives = [
            f"--job-name=cqsa-{name}",
            f"--array=0-{self.tasks - 1}",
            f"--cpus-per-task={self.cpus}",
            "--requeue",
            "--open-mode=append",
            f"--signal=B:USR1@{WARNING_S}",  # before the time limit, to the batch shell alone
        ]
        if self.memory_bytes is not None:
            memory_mib = -(-self.memory_bytes >> 20)  # rounded up
            directives.append(f"--mem={memory_mib}M")
        if self.gpu:
            directives.append("--gres=gpu:1")
        if self.minutes is not None:
            directives.append(f"--time={self.minutes}")
        directives.extend(self.directives)
        lines = [f"#SBATCH {directive}" for directive in directives]
        return "\n".join(["#!/bin/bash", *lines, _BODY.format(out=shlex.quote(self.out))])


_BODY = """\
# Each task takes lanes of the job until none is free. Shortly before the time limit it commits and is queued again.
# SLURM may signal this script alone, so the script tells the worker. The worker ignores repeated signals.
# Each "||" keeps the script running if you add "set -e".
stop_worker() {{
  stopping=yes
  if [ -n "$worker" ]; then kill -TERM $worker 2>/dev/null || true; fi
}}
wait_for_worker() {{
  code=0
  wait $worker || code=$?
}}
worker= stopping= again=
trap 'again=yes; stop_worker' USR1
trap stop_worker TERM
cqsa resume {out} --quiet &
worker=$!
if [ -n "$stopping" ]; then stop_worker; fi  # the signal came before the worker
# SLURM kills the worker once this script ends.
wait_for_worker
while kill -0 $worker 2>/dev/null; do wait_for_worker; done  # each signal ends a wait
if [ -n "$again" ] && [ $code -ne 0 ]; then
  scontrol requeue "${{SLURM_ARRAY_JOB_ID}}_${{SLURM_ARRAY_TASK_ID}}"
fi
exit $code
"""


def task_array(
    out: str, *, tasks: int, cpus: int | None, time_s: float | None, directives: tuple[str, ...]
) -> TaskArray:
    """Return what the unfinished job of ``out`` needs of SLURM: at most as many tasks as there are lanes to compute.

    Raises ArgumentError if there is no such job, if "cqsa resume" cannot continue it, or if neither its budget nor
    a directive says how much memory to reserve: the default budget of one machine says nothing about others.
    """
    path = absolute_path(target_of(out))
    stored, input_records, _ = stored_request(path)
    if any(record.dataset is None for record in input_records.values()):
        remedy = "Save its arrays to files that all nodes see, and begin the job with these."
        sentence = f"the job of {out} was begun with arrays in memory, which other nodes cannot read"
        raise ArgumentError("out", f"a job of arrays in memory, {out}", "a job of files", remedy, sentence=sentence)
    if "fingerprint" in stored.get("reduction", {}):  # only ``map_rows`` stores one, in place of the caller's function
        remedy = "Let each task run the script that calls map_rows: they share the job."
        expected = "a job that needs no function"
        sentence = f"the job of {out} needs the function that was given to map_rows, which is not stored"
        raise ArgumentError("out", f"a job of map_rows, {out}", expected, remedy, sentence=sentence)
    options = stored["options"]
    gpu = stored["device"] != "cpu"
    # SLURM reserves RAM. On a GPU, ``memory`` is the budget of the device, and ``host_memory`` that of the RAM.
    argument = "host_memory" if gpu else "memory"
    budget = options["host_memory"] if gpu else stored["memory"]
    has_memory_directive = any(map(_reserves_memory, directives))
    if budget is None and not has_memory_directive:
        advice = Phrase.of(
            "Pass --sbatch=--mem=... with the memory of each task, or use a budget instead. Begin the job with one,"
            " such as ", Choice(argument, "4GiB", rare=gpu), ". A job keeps its first budget, so also add --restart,"
            " which discards finished work.",
        )  # fmt: skip
        sentence = "the job has no such budget, so SLURM would not know how much memory to reserve"
        raise ArgumentError(argument, "a job without one", "the memory of each task", advice, sentence=sentence)
    if tasks < 1:
        raise ArgumentError("tasks", tasks, "at least 1", "The job should have several lanes for each task.")
    lanes = _max_lanes_left(path)
    if time_s is not None and time_s < MIN_TIME_S:
        remedy = "Tasks commit some minutes before it. A bare number is seconds: for minutes, append min."
        raise ArgumentError("time_s", format_seconds(time_s), f"at least {format_seconds(MIN_TIME_S)}", remedy)
    threads = cpus or options["threads"] or processors()
    memory_bytes = None
    if not has_memory_directive:
        memory_bytes = process_bytes(parse_bytes(budget, argument), threads, gpu=gpu)
    return TaskArray(path, max(1, min(tasks, lanes)), threads, memory_bytes, gpu, time_s, directives)


def _reserves_memory(directive: str) -> bool:
    """Whether ``directive`` has an option for memory. It may hold several options, quoted values and a comment."""
    try:
        words = shlex.split(directive, comments=True)
    except ValueError:  # a quote is not closed, which sbatch will report
        words = directive.split()
    return any(word.partition("=")[0] in _MEMORY_OPTIONS for word in words)


def _max_lanes_left(out: str) -> int:
    """Return the largest number of lanes that any pass has left. Tasks stay for the passes that have not begun."""
    current_lanes = status(out).lanes
    lanes = sum(not lane.done for lane in current_lanes)
    call = unfinished_passes(out)
    if call is not None:
        first_not_begun = call.current_pass + 1 if current_lanes else call.current_pass
        for size in call.sizes[first_not_begun:]:
            lanes = max(lanes, size.lanes)
    return lanes


def submit_script(script: str) -> str:
    """Submit the file ``script``, and return what sbatch says.

    Raises ArgumentError if there is no SLURM, StorageError if it refuses the script.
    """
    if shutil.which("sbatch") is None:
        sentence = "the command sbatch is not installed on this machine"
        remedy = "Submit the script on a login node."
        raise ArgumentError("go", "no command sbatch", "SLURM on this machine", remedy, sentence=sentence)
    done = subprocess.run(["sbatch", script], capture_output=True, encoding="utf-8", errors="replace", check=False)
    if done.returncode:
        raise StorageError(f"{script}: {one_line(done.stderr)}")
    return done.stdout.strip()


def write_script(array: TaskArray) -> str:
    """Write the script beside the output, and return its path. An earlier script that differs gets another name."""
    path = f"{array.out}.sbatch"
    script = array.script().encode()
    with as_storage_error(path):
        if os.path.isfile(path) and not _is_same_but_for_range(path, script):
            _keep_old_script(path)
        write_atomically(Path(path), script)
    if array.minutes is not None:  # users of sbatch may have meant a bare number as minutes
        logger.info("each task requests a time limit of %s", counted(array.minutes, "minute"))
    return path


def _is_same_but_for_range(path: str, script: bytes) -> bool:
    """Whether the file ``path`` holds ``script``, except for the range of tasks, which shrinks as lanes finish."""
    try:
        old_script = Path(path).read_bytes()
    except PermissionError:  # another user's script can still be renamed
        return False
    return _ARRAY_RANGE.sub(b"", old_script) == _ARRAY_RANGE.sub(b"", script)


def _keep_old_script(path: str) -> None:
    """Append the first free number to the name of a script, which the user may have edited."""
    number = 1
    while os.path.lexists(f"{path}.{number}"):
        number += 1
    kept_path = f"{path}.{number}"
    host.rename(path, kept_path)
    logger.warning(
        "the earlier script differs from the new one, and is kept as %s. Copy any edits that you still need.",
        one_line(kept_path),
    )
