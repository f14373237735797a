"""The parts that draw on several benchmarks: the set-up, the estimates of long jobs, and the README's table."""

from __future__ import annotations

from statistics import geometric_mean

from benchmarks.pages.check_tables import time_over_numpy
from benchmarks.pages.file_tables import finished_job
from benchmarks.pages.gpu_tables import (
    calls_below,
    compared_calls,
    median_speed,
    read_and_write_s,
    read_dense_job,
    read_linear_job,
    worst_speed,
)
from benchmarks.pages.markup import Row, duration, grid, speed, table
from benchmarks.pages.point_tables import NEIGHBOUR_CASES, runs_of, speed_over_trees
from benchmarks.pages.stored import REFERENCE, find, hardware, is_like_reference, load, processor

DIM = 64
VOXELS_JOB = "Denoising 1024³ voxels from HDF5, patches of 3³ in a window of 7³"
WINDOW_JOB = "Attention in a window of 128, 2³⁰ tokens of dimension 8, q = k = v (16 GiB of HDF5)"


def setup() -> str:
    """Return the machine, the commit and the versions that the figures share."""
    stored = load(REFERENCE)
    machine = stored["machine"]
    versions = f"Python {machine['python']}, NumPy {machine['numpy']}, PyTorch {stored['torch']}"
    if is_like_reference("top_k"):
        versions += f", {load('top_k')['peer']}"
    return (
        f"Unless its caption says otherwise, a table was measured on {stored['date']} at commit {stored['commit']},\n"
        f"on {hardware(REFERENCE)} with {machine['memory_bytes'] / 2**30:.0f} GiB of RAM.\n"
        f"That run had {versions}."
    )


def causal_flops(tokens: int) -> int:
    """Return the floating-point operations of one causal head."""
    return 2 * tokens**2 * DIM


def estimates() -> str:
    """Return the times of long jobs, extrapolated from the longest measured one of each machine."""
    flops_per_s = {
        ("masks_cpu", "float32"): find("masks_cpu", mask="causal")["GFLOP/s"] * 1e9,
        ("gpu_forward", "float32"): find("gpu_forward", call=f"float32, D = {DIM}, N = 16384")["TFLOP/s"] * 1e12,
        ("gpu_dense", "float16"): causal_flops(load("gpu_dense")["tokens"]) / read_dense_job().streamed_s,
    }
    sizes = {"1 million tokens": 10**6, "10 million": 10**7, "100 million": 10**8, "1 billion": 10**9}
    rows = []
    for (result, dtype), rate in flops_per_s.items():
        times = (duration(causal_flops(tokens) / rate, digits=2) for tokens in sizes.values())
        rows.append(Row(result, f"{hardware(result)}, {dtype}", *times))
    return table(("Hardware and dtype", *sizes), rows)


def headline_row(result: str, task: str, time: str, comparison: str) -> tuple[str, ...]:
    """Return a row of the README's table, with the hardware of its stored result."""
    stored = load(result)
    device = hardware(result).removeprefix("NVIDIA ")
    if "gpu" in stored and "file_system" in stored:  # the time of a job on files depends on the host
        device += f", {processor(result)}"
    if stored.get("file_system") == "tmpfs":
        task += "; files in RAM"
    return task, device, time, comparison


def headline() -> str:
    """Return the table of the README: jobs on files, then calls that beat another library, then calls that lose."""
    gpu = read_dense_job()
    volume = finished_job("billion_voxels", "clean.h5")
    window = finished_job("billion_finished", "window.h5")
    reading = find("billion_finished", step="plain reading of x.h5")
    search = runs_of("neighbours_large")
    density = find("skipping", call="density of 200,000 points, D = 2, h = 0.001")
    causal = find("large_calls_cpu", call="4096 tokens, causal, float32")
    drawn = find("drawn_calls", kind="all")
    decoding = find("calls_cpu", call="decoding: one more key each call, from 512")
    decoding_is_slower = decoding["ours, ms"] > decoding["torch, ms"]
    compare_time, _ = time_over_numpy("compare")
    verify_time, _ = time_over_numpy("verify")
    gradients = find("gpu_backward", call="gradients, bfloat16, D = 128, N = 32768")
    rows = [
        headline_row(
            "gpu_dense",
            "Causal attention by CQS Divide, 16.8 million tokens (float16, 6 GiB of HDF5), "
            f"in 1 GiB of GPU memory and at most {gpu.peak_mib / 1024:.1f} GiB of RAM",
            duration(gpu.streamed_s),
            f"all arrays on the GPU: {duration(gpu.resident_s)}",
        ),
        headline_row(
            "gpu_voxels",
            f"{VOXELS_JOB}, in 4 GiB of GPU memory",
            duration(read_linear_job("gpu_voxels").unbroken_s),
            "-",
        ),
        headline_row(
            "gpu_billion",
            f"{WINDOW_JOB}, in 1 GiB of GPU memory",
            duration(read_linear_job("gpu_billion").unbroken_s),
            f"only reading and writing: {duration(read_and_write_s())}",
        ),
        headline_row(
            "billion_voxels",
            f"{VOXELS_JOB}, killed and resumed, in {volume.peak_mib} MiB of RAM",
            duration(volume.seconds, 2),
            "-",
        ),
        headline_row(
            "billion_finished",
            f"{WINDOW_JOB}, killed and resumed, in {window.peak_mib} MiB of RAM",
            duration(window.seconds, 2),
            f"only reading: {duration(reading['s'], 2)}",
        ),
        headline_row(
            "neighbours_large",
            "8 nearest neighbours of 10⁸ points in 3-D, from HDF5 to HDF5 on one thread, killed and resumed, "
            f"in {max(run['peak MiB'] for run in search)} MiB of RAM",
            duration(sum(run["wall s"] for run in search), 2),
            "-",
        ),
        headline_row(
            "neighbours",
            f"Nearest neighbours in {len(NEIGHBOUR_CASES)} cases of 2 to 5 dimensions, one thread",
            "-",
            f"on average {speed_over_trees(geometric_mean):.1f} times as fast as the fastest k-d tree; "
            f"worst: {speed_over_trees(min):.1f}",
        ),
        headline_row(
            "skipping",
            "Kernel density, 200,000 points in 2-D, narrow Gaussian",
            duration(density["ours, s"]),
            f"scikit-learn, one core: {duration(density['peer, s'])}",
        ),
        headline_row(
            "large_calls_cpu",
            "Causal attention, 4 heads of 4096 tokens",
            duration(causal["ours, ms"] / 1e3),
            f"PyTorch: {duration(causal['peer, ms'] / 1e3)}",
        ),
        headline_row(
            "drawn_calls",
            f"{drawn['calls']} calls of random shapes and kinds, one thread",
            "-",
            f"median {drawn['median']:.1f} times as fast as the better of PyTorch and NumPy; "
            f"under half as fast in {100 * drawn['slow calls'] / drawn['calls']:.0f} % of calls",
        ),
        headline_row(
            "checking",
            "Checking drawn results in files, one core",
            "-",
            f"on average, `verify` takes {verify_time} times as long as NumPy without error bounds, "
            f"and `compare` {compare_time} times as long as its largest difference",
        ),
        headline_row(
            "calls_cpu",
            f"{'**Slower:** decoding' if decoding_is_slower else 'Decoding'} one token, 512 to 961 keys",
            duration(decoding["ours, ms"] / 1e3, 2),
            f"PyTorch: {duration(decoding['torch, ms'] / 1e3, 2)}",
        ),
        headline_row(
            "gpu_backward",
            f"**Slower** in {calls_below(1)} of {len(compared_calls())} GPU calls "
            f"(median of all: {speed(median_speed())} times as fast as the best other library; "
            f"worst: {speed(worst_speed())}), such as gradients of 32,768 bfloat16 tokens",
            duration(gradients["ms"] / 1e3),
            f"{gradients['fastest peer']}: {duration(gradients['peer ms'] / 1e3)}",
        ),
    ]
    return grid(("Task", "Hardware", "Time", "For comparison"), rows)
