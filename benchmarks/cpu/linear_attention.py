"""Causal linear attention from a file: a job that is killed, resumed and verified, or a comparison with peers.

    python -m benchmarks.cpu.linear_attention [--tokens N | --input QKV.h5] [--memory 256MiB] [--json PATH]
    python -m benchmarks.cpu.linear_attention --peers [--json PATH]

The job reads one dataset of 8 float16 numbers per token as q, k and v. It gets SIGKILL once half of its work is
committed. Times and peaks are those of whole processes, with Python and its libraries.

The peers compute float32 heads of D = 64: NumPy in memory on all threads of its BLAS, and dask.array from file to file.
The library reads and writes files, in a tenth of the size of the inputs. Each has a process of its own, and they take
turns. Times are the best of four; peaks are the increase in the first turn, with the code that it loads.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress

import h5py
import numpy as np

import cqsa_arrays as cqsa
from benchmarks.report import machine, store, table, wait_for_peak_mib
from cqsa_arrays.demo.peak import PeakMemory

COMMAND = [sys.executable, "-m", "cqsa_arrays"]
BLOCK, CHUNK, DASK_CHUNK = 64, 2048, 32768


def make(folder: str, tokens: int, *options: str) -> str:
    words = ["make", f"{folder}/qkv.h5", "--tokens", str(tokens), "--layout", "nd", *options]
    subprocess.run([*COMMAND, *words], check=True, stdout=subprocess.DEVNULL)
    return words[1]


def committed(out: str) -> float:
    with suppress(cqsa.CqsaError):  # the job has not begun
        return cqsa.status(out).share
    return 0.0


def run(*words: str, kill_if: Callable[[], bool] | None = None) -> tuple[float, int, str]:
    """Return the seconds, the peak in MiB and the output of a command."""
    began = time.perf_counter()
    with subprocess.Popen([*COMMAND, *words], stdout=subprocess.PIPE, text=True) as process:
        peak_mib = wait_for_peak_mib(process, kill_if)  # the few lines of its output fit the pipe
        output = process.stdout.read()
    code = process.returncode
    if code != (-signal.SIGKILL if kill_if else 0):
        sys.exit(f"cqsa {words[0]} has ended with code {code}{' before the kill' * bool(kill_if)}\n{output}")
    return time.perf_counter() - began, peak_mib, output


def job(path: str, out: str, memory: str) -> Iterator[dict[str, object]]:
    _, _, tokens, dim = cqsa.open(path).q.stored.logical_shape
    options = "--causal", "--device", "cpu", "--memory", memory, "--checkpoint", f"{tokens * 1e-8:f}s", "--quiet"
    first = run("linear-attention", path, "-o", out, *options, kill_if=lambda: committed(out) >= 0.5)
    share = committed(out)
    second, check = run("resume", out, "--quiet"), run("verify", out, "--json")
    report = json.loads(check[2])
    yield {
        "N": tokens, "D": dim, "budget": memory, "until the kill s": first[0], "% committed": 100 * share,
        "resumed s": second[0], "peak MiB": max(first[1], second[1]), "verify s": check[0], "verify MiB": check[1],
        "verified": report["passed"], "relative error": report["outputs"][0]["frobenius"],
    }  # fmt: skip


def phi(x):
    return np.exp(np.minimum(x, 0)) + np.maximum(x, 0)


def with_ones(v):
    return np.concatenate([v, np.ones_like(v[:, :1])], axis=1)


def by_numpy(q, k, v, total=0):
    out, triangle = np.empty_like(v), np.tri(BLOCK, dtype=v.dtype)
    for rows in (slice(start, start + CHUNK) for start in range(0, len(q), CHUNK)):
        a, b, c = (x.reshape(-1, BLOCK, x.shape[1]) for x in (phi(q[rows]), phi(k[rows]), with_ones(v[rows])))
        sums = b.swapaxes(1, 2) @ c
        for own in sums:
            own[...], total = total, total + own
        result = ((a @ b.swapaxes(1, 2) * triangle) @ c + a @ sums).reshape(-1, c.shape[2])
        np.divide(result[:, :-1], result[:, -1:], out=out[rows])
    return out


def measure(peer: str, path: str, out: str) -> tuple[float, int, np.ndarray]:
    """Return the seconds, the added MiB and the last rows of one way to compute."""
    import dask.array as da
    from threadpoolctl import threadpool_limits

    def by_dask():
        q, k, v, again_k, again_v = (da.from_array(file[name], (DASK_CHUNK, -1), name=False) for name in "qkvkv")
        sums = da.map_blocks(lambda k, v: phi(k).T @ with_ones(v), again_k, again_v, chunks=(64, 65), dtype="f4")
        with threadpool_limits(1), h5py.File(out, "w") as target:
            sums = sums.compute().reshape(-1, 64, 65)
            prefixes = da.from_array((sums.cumsum(axis=0) - sums).reshape(-1, 65), (64, 65))
            result = da.map_blocks(by_numpy, q, k, v, prefixes, meta=np.empty((0, 0), "f4"))
            result.store(target.create_dataset("out", v.shape, "f4"))
            os.fsync(target.id.get_vfd_handle())  # as the library does
            return target["out"][-BLOCK:]

    def by_library():
        memory = os.path.getsize(path) // 10
        return call(*(f"{path}:/{x}" for x in "qkv"), causal=True, out=out, memory=memory, device="cpu")

    call = cqsa.linear_attention
    with h5py.File(path) as file:
        peak = PeakMemory()
        arrays = [file[name][...] for name in "qkv" if peer == "NumPy"]
        began = time.perf_counter()
        result = {"cqsa_arrays": by_library, "NumPy": lambda: by_numpy(*arrays), "dask.array": by_dask}[peer]()
        return time.perf_counter() - began, peak.increase_bytes() >> 20, result[-BLOCK:]


def peers(path: str, tokens: int) -> Iterator[dict[str, object]]:
    runs = {"NumPy": [], "cqsa_arrays": [], "dask.array": []}
    with ExitStack() as stack:
        pools = [(peer, stack.enter_context(multiprocessing.get_context("spawn").Pool(1))) for peer in runs]
        for peer, pool in 4 * pools:
            with tempfile.TemporaryDirectory(dir=os.path.dirname(path)) as folder:
                runs[peer].append(pool.apply(measure, (peer, path, f"{folder}/out.h5")))
    best = {peer: min(run[0] for run in own) for peer, own in runs.items()}
    for peer, ((_, peak, rows), *_) in runs.items():
        np.testing.assert_allclose(rows, runs["NumPy"][0][2], atol=1e-6)
        yield {
            "N": tokens,
            "D": 64,
            "by": peer,
            "s": best[peer],
            "of NumPy": best[peer] / best["NumPy"],
            "added MiB": peak,
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, help="default: 2^24, or 2^20 with --peers")
    parser.add_argument("--input", help="an existing file of cqsa make for the job, instead of --tokens")
    parser.add_argument("--memory", default="256MiB", help="the budget of the job")
    parser.add_argument("--peers", action="store_true")
    parser.add_argument("--directory", help="where to put the temporary files")
    parser.add_argument("--json", help="where to store the result")
    arguments = parser.parse_args()
    tokens = arguments.tokens or 1 << (20 if arguments.peers else 24)
    with tempfile.TemporaryDirectory(dir=arguments.directory) as folder:
        if arguments.peers:
            rows = table(peers(make(folder, tokens), tokens))
        else:
            path = arguments.input or make(folder, tokens, "--head-dim", "8", "--dtype", "float16", "--shared")
            rows = table(job(path, f"{folder}/out.h5", arguments.memory))
    if arguments.json:
        store(arguments.json, {"machine": machine(), "rows": rows})


if __name__ == "__main__":
    main()
