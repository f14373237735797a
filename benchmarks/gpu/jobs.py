"""Finish and verify the main jobs on a GPU, by the commands that a user types.

    python -m benchmarks.gpu.jobs --directory DIR [--only few_queries billion voxels dense disk weights] [--results DIR]

dense: one causal head of 2^24 tokens, D = 64, float16, in 1 GiB of GPU memory. It is killed after a commit and
resumed, then runs unbroken, and both outputs must have the same bytes. The baseline is the kernel on resident arrays.
billion: a window of 128 over 2^30 tokens, D = 8, float16, with q = k = v. It is killed after a commit, resumed and
verified, and then runs unbroken on the GPU and on all cores. The baseline only reads the input and writes as many bytes
as the output has.
voxels: non-local means of a phantom of 1024^3 voxels, in 4 GiB of GPU memory. It is killed after a commit, resumed and
verified, and a slab of the result is compared with that of the CPU. Then it runs unbroken. All cores run it
for 30 s, which gives an estimate of their time for the whole job.
few_queries: 16 queries against the 2^30 keys of "billion", on the GPU and on all cores. If both jobs run, they share
one input file.
disk: the unbroken job of "billion" and its baseline, each with the input evicted from the page cache. DIR must be on a
disk.
weights: the unbroken job of "billion" in 1 GiB of RAM too: bare, with a weight and a flag for each token, and with
segments of 1024 tokens. Each is verified.

DIR needs 42 GiB. Other inputs are in the page cache if RAM allows it. The result names the file system of DIR, which
may be in RAM, such as /dev/shm.
"""

from __future__ import annotations

import argparse
import mmap
import os
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir
from functools import partial

import cupy
import h5py
import numpy as np

import cqsa_arrays as cqsa
from benchmarks.cpu.billion import WEIGHTS, drop_from_cache, has_committed, run
from benchmarks.cpu.billion_voxels import DENOISING, PATCH, RADIUS, write_scan
from benchmarks.random_tokens import HEAD_DIM, write_ids, write_tokens, write_weights
from benchmarks.report import ROOT, machine, store, table
from cqsa_arrays.durable import status
from cqsa_arrays.system.devices import describe_gpu
from cqsa_arrays.system.platforms import host

GPU = "--device cuda:0 --memory 1GiB"
CPU = "--device cpu --memory 1GiB"
WINDOW = "--window 127,0"
TOKEN_FORMAT = f"--head-dim {HEAD_DIM} --dtype float16 --layout nd --shared"
# Each job runs in a folder of its own. This file lies beside these folders, so that a later job finds it.
TOKENS_FILE = "../x.h5"
COMPILING_TOKENS = 16384
COPY_BYTES = 4 << 20
# A shorter job is only a trial. It needs more chunks and commits than it would get, or it could not be killed.
MIN_TIMED_TOKENS = 1 << 22
# The planes of the voxels that the CPU computes again, and the largest relative difference of any voxel among them.
SLAB_PLANES = 8
SLAB_TOLERANCE = 1e-5
CPU_VOXELS_TIME = "30s"


def resident(path: str) -> dict[str, object]:
    with h5py.File(path) as file:
        q, k, v = (cupy.asarray(file[name][...]) for name in "qkv")
    out, began = cupy.empty_like(q), time.perf_counter()
    cqsa.attention(q, k, v, causal=True, out=out)
    cupy.cuda.Device().synchronize()
    return {"step": "the same with all arrays on the GPU", "s": round(time.perf_counter() - began, 2), "peak MiB": None}


def dense(tokens: int) -> Iterator[dict[str, object]]:
    is_trial = tokens < MIN_TIMED_TOKENS
    shape = "--heads 1 --head-dim 64 --dtype float16"
    job = f"--causal --cover cqs {GPU}" + " --chunks 7" * is_trial
    run(f"make tiny.h5 --tokens {min(tokens, COMPILING_TOKENS)} {shape}")
    run(f"attend tiny.h5 -o warm.h5 {job}")  # compiles
    run(f"make qkv.h5 --tokens {tokens} {shape}")
    interval = "0s" if is_trial else "10s"
    # The first commit counts: on a slow disk, the job may end before a second one has been synced.
    has_begun = partial(has_committed, "killed.h5", share=0.01)
    yield run(f"attend qkv.h5 -o killed.h5 {job} --checkpoint {interval}", has_begun)
    yield run("resume killed.h5")
    yield run("verify killed.h5")
    yield run(f"attend qkv.h5 -o out.h5 {job}")
    with h5py.File("out.h5") as unbroken, h5py.File("killed.h5") as resumed:
        if any(unbroken[name][...].tobytes() != resumed[name][...].tobytes() for name in ("out", "lse")):
            raise SystemExit("the resumed job has other bits than the unbroken one")
    yield resident("qkv.h5")  # last, so that a run that is cut off loses no check


def read_and_write(source: str, written_bytes: int) -> dict[str, object]:
    """Read ``source`` and write a new file of this size, on all cores, without computing anything."""
    threads = len(os.sched_getaffinity(0))

    def copy_share(number: int) -> None:
        buffer = memoryview(mmap.mmap(-1, COPY_BYTES))
        total_bytes = max(os.path.getsize(source), written_bytes)
        for offset in range(number * COPY_BYTES, total_bytes, threads * COPY_BYTES):
            os.preadv(reading.fileno(), [buffer], offset)
            if offset < written_bytes:
                os.pwrite(writing.fileno(), buffer[: written_bytes - offset], offset)

    began = time.perf_counter()
    with open(source, "rb") as reading, open("copy.bin", "wb") as writing, ThreadPoolExecutor(threads) as pool:
        list(pool.map(copy_share, range(threads)))
        os.fsync(writing.fileno())
    seconds = round(time.perf_counter() - began, 2)
    os.remove("copy.bin")
    return {"step": "only reading the input and writing the output", "s": seconds, "peak MiB": None}


def compile_kernels(job: str, tokens: int) -> None:
    run(f"make tiny.h5 --tokens {min(tokens, COMPILING_TOKENS)} {TOKEN_FORMAT}")
    run(f"attend tiny.h5 -o warm.h5 {job}")
    os.remove("tiny.h5")
    os.remove("warm.h5")


def provide_tokens(tokens: int) -> Iterator[dict[str, object]]:
    """Write ``TOKENS_FILE`` and yield the row of that step, unless an earlier job has written it."""
    if os.path.exists(TOKENS_FILE):
        return
    began = time.perf_counter()
    write_tokens(TOKENS_FILE, tokens)
    yield {"step": "writing the input", "s": round(time.perf_counter() - began, 2), "peak MiB": None}


def billion(tokens: int) -> Iterator[dict[str, object]]:
    is_trial = tokens < MIN_TIMED_TOKENS
    compile_kernels(f"{WINDOW} {GPU}", tokens)
    yield from provide_tokens(tokens)
    commits = "--chunks 7 --checkpoint 0s" if is_trial else "--checkpoint 1s"
    has_begun = partial(has_committed, "killed.h5", share=0.01)
    yield run(f"attend {TOKENS_FILE} -o killed.h5 {WINDOW} {GPU} {commits}", has_begun)
    yield run("resume killed.h5")
    yield run("verify killed.h5")
    output_bytes = os.path.getsize("killed.h5")
    os.remove("killed.h5")
    yield read_and_write(TOKENS_FILE, output_bytes)
    yield run(f"attend {TOKENS_FILE} -o out.h5 {WINDOW} {GPU}")
    os.remove("out.h5")
    compile_kernels(f"{WINDOW} {CPU}", tokens)
    yield run(f"attend {TOKENS_FILE} -o out.h5 {WINDOW} {CPU}")


def disk(tokens: int) -> Iterator[dict[str, object]]:
    compile_kernels(f"{WINDOW} {GPU}", tokens)
    yield from provide_tokens(tokens)
    drop_from_cache(TOKENS_FILE)
    yield run(f"attend {TOKENS_FILE} -o out.h5 {WINDOW} {GPU}")
    yield run("verify out.h5")
    output_bytes = os.path.getsize("out.h5")
    os.remove("out.h5")
    drop_from_cache(TOKENS_FILE)
    yield read_and_write(TOKENS_FILE, output_bytes)


def weights(tokens: int) -> Iterator[dict[str, object]]:
    def verified(out: str, flags: str) -> Iterator[dict[str, object]]:
        yield run(f"attend {TOKENS_FILE} -o {out} {flags}")
        yield run(f"verify {out}")
        os.remove(out)

    job = f"{WINDOW} {GPU} --host-memory 1GiB"
    compile_kernels(job, tokens)
    yield from provide_tokens(tokens)
    yield from verified("bare.h5", job)
    variants = (
        ("weighted.h5", WEIGHTS, partial(write_weights, "weights.h5")),
        ("segmented.h5", "--segments weights.h5:/ids", partial(write_ids, "weights.h5")),
    )
    for out, flags, write_vectors in variants:
        write_vectors(min(tokens, COMPILING_TOKENS))
        compile_kernels(f"{job} {flags}", tokens)
        write_vectors(tokens)
        yield from verified(out, f"{job} {flags}")


def compare_slab(length: int) -> dict[str, object]:
    """Denoise some planes in the middle of scan.h5 on the CPU, and exit unless killed.h5 agrees with them."""
    margin = RADIUS + PATCH // 2  # the planes that the slab's results depend on
    planes = min(SLAB_PLANES, length - 2 * margin)
    first = (length - planes) // 2
    with h5py.File("scan.h5") as scan, h5py.File("slab.h5", "w") as slab:
        slab["volume"] = scan["volume"][first - margin : first + planes + margin]
    row = run(f"attend slab.h5:/volume -o cpu.h5 {DENOISING} {CPU}")
    with h5py.File("killed.h5") as on_gpu, h5py.File("cpu.h5") as on_cpu:
        ratios = on_gpu["out"][first : first + planes] / on_cpu["out"][margin:-margin]
    difference = float(np.abs(ratios - 1).max())
    if not difference <= SLAB_TOLERANCE:
        raise SystemExit(f"a voxel of the GPU differs from that of the CPU by {difference:.2g} of its value")
    return row | {"step": f"{planes} planes on the CPU, from which the GPU's differ by at most {difference:.2g}"}


def denoise_on_cpu(limit: str) -> dict[str, object]:
    """Denoise scan.h5 on the CPU with the flags of a time ``limit``, and estimate the time of the whole job."""
    row = run(f"attend scan.h5:/volume -o begun.h5 {DENOISING} {CPU} {limit}", may_stop=True)
    job = status("begun.h5")
    if job.finished:
        return row | {"done share": 1.0, "whole s": row["s"]}
    done_share = job.done_pairs / job.pairs
    left_s = job.computed_s * (1 / done_share - 1)
    return row | {"done share": round(done_share, 3), "whole s": round(row["s"] + left_s, 1)}


def voxels(tokens: int) -> Iterator[dict[str, object]]:
    is_trial = tokens < MIN_TIMED_TOKENS
    length = round(tokens ** (1 / 3))
    job = f"{DENOISING} --device cuda:0 --memory 4GiB"
    write_scan("tiny.h5", 4)
    run(f"attend tiny.h5:/volume -o warm.h5 {job}")  # compiles
    write_scan("scan.h5", length)
    commits = "--chunks 7 --checkpoint 0s" if is_trial else "--checkpoint 1s"
    yield run(f"attend scan.h5:/volume -o killed.h5 {job} {commits}", partial(has_committed, "killed.h5", share=0.01))
    yield run("resume killed.h5")
    yield run("verify killed.h5")
    yield compare_slab(length)
    os.remove("killed.h5")
    yield run(f"attend scan.h5:/volume -o out.h5 {job}")
    os.remove("out.h5")
    yield denoise_on_cpu("--chunks 7 --max-time 0.001s" if is_trial else f"--max-time {CPU_VOXELS_TIME}")


def few_queries(tokens: int) -> Iterator[dict[str, object]]:
    run(f"make q.h5 --tokens 16 --seed 1 {TOKEN_FORMAT}")
    yield from provide_tokens(tokens)
    for out, device in ("gpu.h5", GPU), ("cpu.h5", CPU):
        compile_kernels(f"--q q.h5:/q {device}", tokens)
        yield run(f"attend {TOKENS_FILE} -o {out} --q q.h5:/q {device}")
    yield run("verify gpu.h5")


def main() -> None:
    jobs = {
        "few_queries": (few_queries, 1 << 30),
        "billion": (billion, 1 << 30),
        "voxels": (voxels, 1 << 30),
        "dense": (dense, 1 << 24),
        "disk": (disk, 1 << 30),
        "weights": (weights, 1 << 30),
    }
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=jobs, default=list(jobs))
    parser.add_argument("--tokens", type=int, help="instead of the full sizes")
    parser.add_argument("--directory", type=os.path.abspath, default=tempfile.gettempdir())
    parser.add_argument("--results", type=os.path.abspath, default=ROOT / "benchmarks" / "results")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=arguments.directory) as shared_folder:
        for name in arguments.only:
            job, full_tokens = jobs[name]
            tokens = arguments.tokens or full_tokens
            origin = {"machine": machine(), "gpu": describe_gpu(0).model, "tokens": tokens}
            origin["file_system"] = host.file_system(arguments.directory)
            path = f"{arguments.results}/gpu_{name}.json"
            with tempfile.TemporaryDirectory(dir=shared_folder) as folder, chdir(folder):
                table(job(tokens), keep=lambda rows, path=path, origin=origin: store(path, origin | {"rows": rows}))


if __name__ == "__main__":
    main()
