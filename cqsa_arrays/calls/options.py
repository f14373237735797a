"""Less common settings of a call."""

from __future__ import annotations

import os
from dataclasses import dataclass, fields
from typing import Any

from ..system.pickles import listed_options


@dataclass(frozen=True, kw_only=True)
class Options:
    """Less common settings of `attention`, `statistics` and `plan`. The defaults suit most uses.

    Parameters
    ----------
    host_memory : int or str, optional
        Bound on host memory, in bytes or as text such as "2GiB". On the CPU, the smaller of it and ``memory`` counts.
        With a GPU, the default is half of the host's memory.
    scratch : path, optional
        Directory for partial results that do not fit in memory. The default is the directory of the output file, or
        else the system's temporary directory.
    cover : {"auto", "cqs", "rectangular"}, default "auto"
        How the work is divided into tasks.
    chunks : int, optional
        Number of chunks of the CQS cover. The default is the smallest number that has a perfect difference set and fits
        in memory.
    threads : int, optional
        Number of threads. The default is one for each processor that this process may use, or as many as fit the
        budget and speed up the call. The bits of the result depend on the plan, not on the threads; but under a tight
        budget more threads can lead to another plan.
    kernel : {"auto", "vector", "numba"}, default "auto"
        The kernel of the CPU. "numba" computes `attention`, `statistics` and `log_sum_exp` with plain loops in float64,
        which is much slower. "auto" takes the vector kernel, or these loops if it fails its self-test. The other
        two imply the device "cpu". An unfinished job keeps its kernel.
    reads : {"auto", "mapped", "positioned"}, default "auto"
        How contiguous data sets in files are read: through windows of a memory map, or by positioned reads. "auto" maps
        files on a local disk, unless that would slow a job that is bound by reading. The plan says which is used, and
        why. The result is the same, and a truncated file raises StorageError either way.
    skip : bool, default True
        Whether a large call with a distance or ALiBi first proves which pairs cannot matter, and leaves them out. The
        result is as exact either way. An unfinished job continues as it began.
    overwrite : bool, default False
        Whether an existing output file may be replaced.
    sync : bool, default True
        Whether an output file is flushed to disk before it gets its name. False is faster for temporary results: the
        file survives a kill, but not always a crash of the system. Durable jobs and Zarr stores are always flushed.
    follow_links : bool, default False
        Whether to follow external links in input files to any file. By default they may lead only to files in the
        folder of the input file or below it.
    locking : bool or "best-effort", optional
        Whether to lock the HDF5 files that are opened by path. Pass False for disks that do not support locks. By
        default HDF5 decides. `verify` and `resume` open the files in the same way.
    progress : bool, default False
        Whether to show a progress bar on standard error. Outside of terminals and notebooks, a line is written each
        minute.
    durable : bool, default False
        Whether to run a job that can be resumed; ``out`` must be a path. The job commits its progress to the folder
        ``out + ".job"``. After an interruption, the same call continues from the last commit. Ctrl-C commits first; a
        second Ctrl-C stops at once.
    lanes : int, default 1
        Number of independent shares of the work. Several processes may compute the lanes of one durable job at the same
        time. The bits of the result depend on this number. Each GPU gets at least one lane. With the default, an
        unfinished job keeps its number of lanes. There may be fewer lanes than asked for, if they would be too small.
    cpu_lanes : int, default 0
        Number of lanes of a durable job on a GPU that are reserved for CPUs. They are the last lanes, and only workers
        that call ``run_lane(out, device="cpu")`` compute them.
    checkpoint_s : float or str, optional
        Time between commits, in seconds or as text such as "10min". By default commits take at most 3 % of the time.
    max_time_s : float or str, optional
        Time limit of a durable job, in seconds or as text such as "8h". Then the job commits its progress and raises
        JobStopped.
    restart : bool, default False
        Whether to discard an unfinished job of the same output and start over.
    check_inputs : {"sampled", "full"}, default "sampled"
        How a job and its output recognize their inputs later. "sampled" hashes 64 blocks of 16 tokens, spread over each
        input. It detects a change of the file's size, or of one of these blocks. "full" also hashes everything, which
        reads all inputs once more, and detects every change.
    trace : path, optional
        File for a timeline of the run: what each thread did when. https://ui.perfetto.dev and chrome://tracing open it,
        and ``cqsa plot`` draws it.

    Examples
    --------
    >>> Options(durable=True, max_time_s="8h")
    Options(durable=True, max_time_s='8h')
    """

    host_memory: int | str | None = None
    scratch: str | os.PathLike[str] | None = None
    cover: str = "auto"
    chunks: int | None = None
    threads: int | None = None
    overwrite: bool = False
    follow_links: bool = False
    locking: bool | str | None = None
    progress: bool = False
    durable: bool = False
    lanes: int = 1
    cpu_lanes: int = 0
    checkpoint_s: float | str | None = None
    max_time_s: float | str | None = None
    restart: bool = False
    check_inputs: str = "sampled"
    trace: str | os.PathLike[str] | None = None
    sync: bool = True
    kernel: str = "auto"
    reads: str = "auto"
    skip: bool = True

    def __repr__(self) -> str:
        changed = [field.name for field in fields(self) if getattr(self, field.name) != field.default]
        arguments = ", ".join(f"{name}={getattr(self, name)!r}" for name in changed)
        return f"Options({arguments})"

    def __setstate__(self, state: dict[str, Any] | list[Any]) -> None:
        vars(self).update(listed_options(state) if isinstance(state, list) else state)


DEFAULTS = Options()
