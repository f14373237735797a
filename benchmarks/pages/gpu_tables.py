"""The tables of calls on GPUs."""

from __future__ import annotations

from statistics import median
from typing import NamedTuple

from benchmarks.pages.file_tables import FinishedJob, finished_job
from benchmarks.pages.markup import Row, duration, speed, stored_table, table
from benchmarks.pages.stored import exists, find, select

NOT_ON_GPUS = "The speed on several GPUs has not been measured: that code has run on simulated GPUs only."
SECTIONS = "forward shapes general variants distances kernel_matrices backward neighbours layers linear_attention"
TYPICAL_CALLS = (
    "bfloat16, D = 128, N = 131072, causal",
    "bfloat16, D = 64, N = 512, batch 64, 16 heads",
    "bfloat16, D = 128, 1 x 8192, batch 8, 32 heads, 8 key heads",
    "float32, D = 64, N = 16384",
    "float64, D = 64, N = 8192",
    "window of 1024, N = 32768",
    "10 scattered labels, N = 8192",
    "gradients, bfloat16, D = 128, N = 32768",
    "kernel matrix times a vector, float32, D = 3, N = 131072, h = 0.1",
    "Gaussian density, float32, D = 3, N = 262144",
    "top 10, float32, D = 128, 16384 x 1048576",
    "linear attention, float32, 16 x 8192 x 128, causal",
)
SLOWEST_SHOWN = 6
# A stored row names this as its peer. It only copies pageable memory, so it is neither a rival nor a lower bound.
NOT_A_PEER = "its copies alone"


class DenseJob(NamedTuple):
    """The seconds of the job of 2^24 tokens."""

    streamed_s: float
    killed_and_resumed_s: float
    resident_s: float
    verify_s: float
    peak_mib: int


class LinearJob(NamedTuple):
    """A job whose time grows linearly with its size. It has run once without a break, and once with a kill."""

    unbroken_s: float
    peak_mib: int
    resumed: FinishedJob


def peer_of(call: dict) -> str:
    """Return the name of a call's fastest peer, with a note if that peer is less accurate."""
    peer = call["fastest peer"]
    if peer.startswith("cdist"):
        return f"{peer} (less accurate: loses the digits of near points)"
    if peer == "flash-linear-attention" and "float32" in call["call"]:
        return f"{peer} (less accurate: multiplies in TF32)"
    return peer


def compared_calls() -> dict[str, dict]:
    """Return the measured calls that have a peer, by name."""
    results = [f"gpu_{section}" for section in SECTIONS.split() if exists(f"gpu_{section}")]
    calls = [call | {"result": result} for result in results for call in select(result)]
    return {call["call"]: call for call in calls if call["fastest peer"] not in (None, NOT_A_PEER)}


def median_speed() -> float:
    return median(call["ratio"] for call in compared_calls().values())


def worst_speed() -> float:
    return min(call["ratio"] for call in compared_calls().values())


def calls_below(ratio: float) -> int:
    """Return the number of calls with less than this relative speed."""
    return sum(call["ratio"] < ratio for call in compared_calls().values())


def whole_calls() -> str:
    """Return the typical calls and the slowest ones, and a count of all."""
    calls = compared_calls()
    slowest = sorted(calls, key=lambda name: calls[name]["ratio"])[:SLOWEST_SHOWN]
    rows = []
    for name in dict.fromkeys([*TYPICAL_CALLS, *reversed(slowest)]):
        call = calls[name]
        ours = f"{call['ms']:.3g} ms"
        theirs = f"{call['peer ms']:.3g} ms"
        rows.append(Row(call["result"], name, ours, peer_of(call), theirs, speed(call["ratio"])))
    return (
        f"Of {len(calls)} measured calls, the library is slower than the fastest other one in "
        f"{calls_below(1)}, and less than half as fast in {calls_below(0.5)}.\n"
        f"The median relative speed is {speed(median_speed())}. The table includes the {SLOWEST_SHOWN} worst.\n\n"
        f"{table(('Call', 'Time', 'Fastest other library', 'Its time', 'Relative speed'), rows)}"
    )


def read_dense_job() -> DenseJob:
    *runs, verify = (step for step in select("gpu_dense") if "killed.h5" in step["step"])
    [streamed] = (step for step in select("gpu_dense") if "out.h5" in step["step"])
    resident = find("gpu_dense", step="the same with all arrays on the GPU")
    return DenseJob(streamed["s"], sum(run["s"] for run in runs), resident["s"], verify["s"], streamed["peak MiB"])


def dense_job() -> str:
    job = read_dense_job()
    times = {
        "From HDF5 to HDF5 under CQS Divide": job.streamed_s,
        "The same, killed once and resumed": job.killed_and_resumed_s,
        "The same work with all arrays on the GPU": job.resident_s,
        "`cqsa verify` of the resumed job": job.verify_s,
    }
    rows = [Row("gpu_dense", label, duration(seconds)) for label, seconds in times.items()]
    peak = f"The process of the first job took at most {job.peak_mib / 1024:.1f} GiB of RAM."
    return f"{table(('Job', 'Time'), rows)}\n\n{peak}"


def read_linear_job(result: str) -> LinearJob:
    [unbroken] = (step for step in select(result) if "out.h5" in step["step"] and "--device cuda" in step["step"])
    return LinearJob(unbroken["s"], unbroken["peak MiB"], finished_job(result, "killed.h5"))


def read_and_write_s() -> float:
    """Return the time of only reading the input of the job of 2^30 tokens, and writing as many bytes as it does."""
    return find("gpu_billion", step="only reading the input and writing the output")["s"]


def step_of(result: str, output: str, device: str) -> dict:
    """Return the stored step that writes ``output`` on ``device``."""
    words = f"-o {output} ", f"--device {device}"
    [step] = (step for step in select(result) if all(word in step["step"] for word in words))
    return step


def billion() -> str:
    def job_row(result: str, label: str, cpu_s: float) -> Row:
        job = read_linear_job(result)
        times = map(duration, (job.unbroken_s, cpu_s, job.resumed.seconds, job.resumed.verify_s))
        return Row(result, label, *times, f"{max(job.peak_mib, job.resumed.peak_mib)} MiB")

    baseline = "For comparison, only reading that input and writing as many bytes as its output has"
    voxels_cpu_s = step_of("gpu_voxels", "begun.h5", "cpu")["whole s"]
    window_cpu_s = step_of("gpu_billion", "out.h5", "cpu")["s"]
    few_on_gpu = step_of("gpu_few_queries", "gpu.h5", "cuda")
    few_on_cpu = step_of("gpu_few_queries", "cpu.h5", "cpu")
    few_verify = find("gpu_few_queries", step="`cqsa verify gpu.h5`")
    rows = [
        job_row("gpu_voxels", "Non-local means of 1024³ voxels, in 4 GiB of GPU memory", voxels_cpu_s),
        job_row("gpu_billion", "Window of 128 over 2<sup>30</sup> tokens, in 1 GiB of GPU memory", window_cpu_s),
        Row("gpu_billion", baseline, duration(read_and_write_s()), None, None, None, None),
        Row(
            "gpu_few_queries",
            "16 queries against 2<sup>30</sup> keys, in 1 GiB of GPU memory",
            duration(few_on_gpu["s"]),
            duration(few_on_cpu["s"]),
            None,
            duration(few_verify["s"]),
            f"{few_on_gpu['peak MiB']} MiB",
        ),
    ]
    return table(("Job", "Time", "On 16 cores", "Killed once and resumed", "Time of `cqsa verify`", "Peak RAM"), rows)


def many_gpus() -> str:
    """Return all tables that have been stored for several GPUs."""
    results = (f"many_{part}_cuda" for part in ("scaling", "sharing", "long"))
    return "\n\n".join(stored_table(result) for result in results if exists(result)) or NOT_ON_GPUS
