"""The tables of jobs on files: reading, checkpoints, injected faults and a billion tokens."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from benchmarks.pages.markup import Row, cell, duration, speed, table
from benchmarks.pages.stored import find, load, select

BESIDE_ITSELF = ("Job", "Baseline in cqsa_arrays", "Relative speed")


class FinishedJob(NamedTuple):
    seconds: float
    peak_mib: int
    verify_s: float


def finished_job(result: str, output: str) -> FinishedJob:
    """Add up the commands that write ``output``. A job that was killed and resumed has two."""
    *runs, verify = (row for row in select(result) if output in row["step"])
    return FinishedJob(sum(run["s"] for run in runs), max(run["peak MiB"] for run in runs), verify["s"])


def billion() -> str:
    linear = find("linear_attention_job")
    linear_job = FinishedJob(linear["until the kill s"] + linear["resumed s"], linear["peak MiB"], linear["verify s"])

    def row(result: str, label: str, job: FinishedJob) -> Row:
        return Row(result, label, duration(job.seconds, 2), f"{job.peak_mib} MiB")

    def commands_row(result: str, output: str, label: str) -> Row:
        return row(result, label, finished_job(result, output))

    tokens = "2<sup>30</sup> tokens"
    reading_time = duration(find("billion_finished", step="plain reading of x.h5")["s"], 2)
    errors = load("billion_voxels")["errors"]
    denoising = (
        "Non-local means of 1024³ voxels, patches of 3³ within 7³, killed and resumed;"
        f" the root mean square error falls from {errors['before']:.1f} to {errors['after']:.1f}"
    )
    [bare] = (row for row in select("billion_weights") if "bare.h5" in row["step"])
    weighted = (
        "That window with a weight and a flag for each token, in 256 MiB, killed and resumed;"
        f" the bare window took {duration(bare['s'], 2)} in that run"
    )
    rows = [
        commands_row("billion_voxels", "clean.h5", denoising),
        commands_row("billion_finished", "window.h5", f"Window of 128 over {tokens}, killed and resumed"),
        commands_row("billion_weights", "window.h5", weighted),
        commands_row("billion_finished", "few.h5", "16 queries against 2<sup>30</sup> keys"),
        row("linear_attention_job", f"Causal linear attention over {tokens}, killed and resumed", linear_job),
        commands_row("skipping_alibi", "out.h5", f"Causal ALiBi (slope 1/4) over {tokens}, killed and resumed"),
        Row("billion_finished", "For comparison, only reading the file of 16 GiB", reading_time, None),
    ]
    return table(("Job", "Time", "Peak memory"), rows)


def rate_rows() -> Iterator[Row]:
    formats = {
        "HDF5": "Read contiguous HDF5 from disk",
        "HDF5 in chunks": "Read HDF5 in chunks of 8192 tokens from disk",
        "Zarr in chunks": "Read uncompressed Zarr in chunks of 8192 tokens from disk",
    }
    for name, label in formats.items():
        yield Row("formats", label, f"{cell(find('formats', format=name)['GB/s'])} GB/s")
    gzip = find("compressed", type="float32", shuffle=True)
    label = "Read HDF5 with gzip and shuffle from the page cache"
    yield Row("compressed", label, f"{cell(gzip['MB/s'] / 1e3)} GB/s")
    yield Row("compressed", f"{label}, with h5py alone", f"{cell(gzip['h5py MB/s'] / 1e3)} GB/s")


def rates() -> str:
    return table(("Task", "Rate"), rate_rows())


def memory_maps() -> str:
    labels = {
        "causal, 50,000 tokens, float32": "Causal attention, 50,000 tokens, float32, memory-mapped",
        "16 queries, 2^20 keys, float16": "16 queries against 1,048,576 keys, float16, memory-mapped",
    }
    rows = []
    for job, label in labels.items():
        found = find("reads", job=job)
        rows.append(Row("reads", label, "ordinary reads", speed(1 / found["mapped / positioned"])))
    return table(BESIDE_ITSELF, rows)


def default_chunks() -> str:
    inputs = (
        "HDF5, `chunks=True`",
        "HDF5, appended with `maxshape`",
        "netCDF-4 from xarray, zlib",
        "Zarr",
        "Zarr, passed as a Dask array",
        "h5py dataset that is open for writing, gzip",
    )
    rows = []
    for name in inputs:
        found = find("default_chunks", input=name)
        baseline_s = found["library s"] + found["contiguous s"]
        times = duration(found["s"]), duration(baseline_s)
        rows.append(Row("default_chunks", name, *times, speed(baseline_s / found["s"])))
    return table(("Input", "Time", "Baseline", "Relative speed"), rows)


def drawn_jobs() -> str:
    jobs = find("drawn_jobs")
    speeds = speed(jobs["median"]), speed(jobs["worst"])
    row = Row("drawn_jobs", jobs["jobs"], *speeds, f"{max(jobs['largest excess, MiB'], 0)} MiB")
    return table(("Jobs", "Median relative speed", "Lowest", "Most memory beyond the budget"), [row])


def many_files() -> str:
    labels = {
        "a pattern": "Window of 128 over 1000 HDF5 files of 4 MiB, named by a pattern",
        "tokens last": "Window of 128 over one HDF5 file of 4000 MiB whose last axis is the tokens",
    }
    rows = []
    for name, label in labels.items():
        found = find("parts", input=name)
        baseline = f"one contiguous file ({duration(found['one file, s'])})"
        rows.append(Row("parts", label, baseline, speed(1 / found["ratio"])))
    one_file, parts = (finished_job("weighted_parts", output) for output in ("one.h5", "parts.h5"))
    label = "Window of 128 over 64 uncached files with weights and flags, killed and resumed"
    baseline = f"both vectors in one file ({duration(one_file.seconds)})"
    rows.append(Row("weighted_parts", label, baseline, speed(one_file.seconds / parts.seconds)))
    return table(BESIDE_ITSELF, rows)


def durable_rows() -> Iterator[Row]:
    found = find("durability_cpu")
    label = f"Causal attention, {found['N']:,} tokens, with {found['commits']} checkpoints"
    yield Row("durability_cpu", label, "no checkpoints", speed(1 / found["ratio"]))

    found = find("backward_files", call="the same as a durable job")
    label = f"Gradients, 16 heads of {found['N']:,} tokens, with checkpoints, in a tenth of the inputs' size"
    yield Row("backward_files", label, "all arrays in RAM", speed(1 / found["of ours"]))

    found = find("lanes_cpu")
    label = "Causal attention, 2 heads of 80,000 tokens, two workers with one thread each"
    yield Row("lanes_cpu", label, "one worker", speed(found["ratio"]))
    label = f"Causal attention for {duration(found['long job, s'], 1)}, divided into {found['lanes']} lanes, one worker"
    yield Row("lanes_cpu", label, "one lane", speed(found["with one lane"] / found["long job, s"]))


def durable_jobs() -> str:
    return table(BESIDE_ITSELF, durable_rows())


def covers() -> str:
    rows = []
    for cover, name in (("cqs", "CQS Divide"), ("rectangular", "rectangular cover")):
        found = find("covers", mask="causal", budget="10MiB", cover=cover)
        label = f"Causal attention, 4 heads of {found['N']:,} tokens, budget 10 MiB, {name}"
        rows.append(Row("covers", label, duration(found["seconds"]), found["read"], found["states moved"]))
    return table(("Job", "Time", "Input read", "Partial results written and read"), rows)


def faults() -> str:
    local = find("durable_cluster")
    network = find("durable_nfs")
    rows = [
        Row(
            "durable_cluster",
            f"2 to 6 workers per job, killed or paused {local['times']} times in all",
            local["jobs"],
            local["wrong"],
        ),
        Row(
            "durable_nfs",
            "2 to 6 workers on a simulated network file system, killed, paused, disconnected or without power",
            network["jobs"],
            network["wrong"] + network["lost"],
        ),
    ]
    return table(("Injected faults", "Jobs", "Jobs wrong or lost"), rows)
