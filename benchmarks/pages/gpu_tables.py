"""The tables of calls on GPUs."""

from __future__ import annotations

from benchmarks.pages.markup import Row, duration, speed, stored_table, table
from benchmarks.pages.stored import exists, find, select

NOT_ON_GPUS = "The speed on several GPUs has not been measured: that code has run on simulated GPUs only."
BACKENDS = {"efficient": "PyTorch, memory-efficient backend", "math": "PyTorch, math backend, scaled from 8192 tokens"}


def whole_calls() -> str:
    """Return every call that was timed beside another library."""
    groups = "forward shapes general variants distances backward neighbours layers linear_attention"
    rows = []
    for group in groups.split():
        for found in select(f"gpu_{group}"):
            if found["ratio"] is None:
                continue
            ours = f"{found['ms']:.3g} ms"
            theirs = f"{found['peer ms']:.3g} ms"
            rows.append(Row(f"gpu_{group}", found["call"], ours, found["fastest peer"], theirs, speed(found["ratio"])))
    return table(("Call", "Time", "Fastest other library", "Its time", "Relative speed"), rows)


def kernels_16_bit() -> str:
    rows = [
        Row(
            "gpu_hopper",
            f"{found['dtype']}, dimension {found['D']}",
            found["peer"],
            found["TFLOP/s"],
            speed(found["ratio"]),
            found["causal TFLOP/s"],
            speed(found["causal ratio"]),
        )
        for found in select("gpu_hopper")
    ]
    headings = ("Attention", "Other library", "TFLOP/s", "Relative speed", "Causal TFLOP/s", "Causal relative speed")
    return table(headings, rows)


def kernels_wide_types() -> str:
    rows = []
    for found in select("gpu_kernels", mask="causal"):
        if found["peer"] in BACKENDS:
            dtype = found["dtype"].replace(", plain", " without tensor cores")
            label = f"Causal attention, 8 heads of {found['N']:,} tokens, dimension {found['D']}, {dtype}"
            figures = found["TFLOP/s"], BACKENDS[found["peer"]], speed(found["ratio"]), found["error"]
            rows.append(Row("gpu_kernels", label, *figures))
    return table(("Task", "TFLOP/s", "Other library", "Relative speed", "Relative error"), rows)


def long_sums() -> str:
    dtypes = ("float16", "bfloat16", "float32", "float64")
    rows = [Row("gpu_long_sums", found["keys"], *map(found.get, dtypes)) for found in select("gpu_long_sums")]
    return table(("Number of keys", *(f"Error in {dtype}" for dtype in dtypes)), rows)


def streaming() -> str:
    host = find("gpu_host", budget="1GiB", cover="auto: cqs")
    rows = [
        Row("gpu_host", "cqsa_arrays, all arrays already on the GPU", duration(host["kernel s"]), None),
        Row("gpu_host", "cqsa_arrays, from RAM, budget 1 GiB", duration(host["s"]), f"{host['peak MiB']:.0f} MiB"),
    ]
    for cover, name in (("cqs", "CQS Divide"), ("rectangular", "rectangular cover")):
        found = find("gpu_file", cover=f"{cover}: {cover}")
        label = f"cqsa_arrays, HDF5 file to file, {name} (the disk alone needs {duration(found['disk s'])})"
        rows.append(Row("gpu_file", label, duration(found["s"]), f"{found['peak MiB']:.0f} MiB"))
    rivals = {
        "stream_cqsa, c = 7, adds up on the GPU": "`stream_cqsa` 2.2.3, from RAM, 7 chunks",
        "stream_cqsa, c = 31, adds up on the GPU": "`stream_cqsa` 2.2.3, from RAM, 31 chunks",
        "tiles of 65536 by FlashAttention-3": "A loop over FlashAttention-3, from RAM, 65,536 tokens a call, bfloat16",
    }
    for name, label in rivals.items():
        found = find("gpu_rivals", what=name)
        rows.append(Row("gpu_rivals", label, duration(found["s"]), f"{found['device MiB']} MiB"))
    return table(("Program", "Time", "Peak GPU memory"), rows)


def many_gpus() -> str:
    """Return the speed-up over one GPU, for the README."""
    if not exists("many_scaling_cuda"):
        return NOT_ON_GPUS
    rows = []
    for found in select("many_scaling_cuda"):
        if found["devices"] > 1:
            job = f"{found['N']:,} tokens, dimension {found['D']}, {found['mask']}, {found['how']}"
            rows.append(Row("many_scaling_cuda", job, found["devices"], speed(found["speed-up"])))
    return table(("Job", "GPUs", "Speed relative to one GPU"), rows) if rows else NOT_ON_GPUS


def many_gpus_in_detail() -> str:
    """Return all tables that have been stored for several GPUs."""
    results = (f"many_{part}_cuda" for part in ("scaling", "sharing", "long"))
    return "\n\n".join(stored_table(result) for result in results if exists(result)) or NOT_ON_GPUS
