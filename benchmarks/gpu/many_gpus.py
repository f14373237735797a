"""One job on 1, 2, 4 and 8 GPUs of a host, and the first minutes of a job of 2^30 tokens.

    python -m benchmarks.gpu.many_gpus [--only scaling sharing long] [--directory DIR] [--results benchmarks/results]

scaling  From host memory and from a file in one call, and by ``cqsa lane`` workers, whose start counts. All runs have
         the same lanes, and must give the same bits. The speed-up is against one device with these lanes or with one
         lane, whichever is faster. Medians of runs in turns; input files are in the page cache. Eight H200s compute
         these jobs in about a second, so fixed costs weigh heavily: run it with --tokens 8388608 as well.
sharing  Two processes on one GPU, against one.
long     A causal job with q = k = v is killed, resumed on half of the devices, and verified so far. It needs 324 GiB
         of disk space on eight GPUs.

Nothing else may use the GPUs. With ``--device cpu``, each processor stands for a device. The exit code is 1 if bits
differ, a budget is exceeded or a verification fails; a missed speed-up only shows in the table.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, chdir, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import numpy as np

import cqsa_arrays as cqsa
from benchmarks.report import ROOT, machine, store, table
from cqsa_arrays.cli.main import DONE, NO_LANE
from cqsa_arrays.demo.peak import PeakMemory
from cqsa_arrays.durable import JobStatus
from cqsa_arrays.storage import InputSpec, make_inputs
from cqsa_arrays.system.devices import resolve_devices
from cqsa_arrays.system.limits import processors
from cqsa_arrays.system.units import format_bytes, format_seconds, parse_bytes

COMMAND = [sys.executable, "-m", "cqsa_arrays"]
HEADS, MIB = 8, 1 << 20
# The speed-up that is asked of each number of devices.
ASKED = {1: "-", 2: 1.97, 4: 3.9, 8: 7.8}
# Input, output and log-sum-exp of a token of the long job.
LONG_TOKEN_BYTES = 2 * 64 + 2 * 64 + 4
HOST, FILE, WORKERS = "one call, host memory", "one call, file", "cqsa lane, file"
# The long job waits at most this long for a commit of every device.
COMMIT_WAIT_S = 600.0
Row = dict[str, object]


@dataclass(frozen=True)
class Bench:
    """The devices, the budget of each, and the options of the command line."""

    devices: tuple[str, ...]
    memory_bytes: int
    context_bytes: int  # of a process on a GPU, beside its budget
    arguments: argparse.Namespace

    @property
    def on_gpus(self) -> bool:
        return self.devices[0] != "cpu"

    def prepare(self, lanes: int, causal: bool) -> None:
        """Begin the job from qkv.h5 to out.h5."""
        Path("out.h5").unlink(missing_ok=True)
        options = ["--lanes", str(lanes), *["--causal"] * causal, *["--threads", "1"] * (not self.on_gpus)]
        subprocess.run(self.command(self.devices[0], "attend", "qkv.h5", "--prepare", *options, "-o"), check=True)

    def command(self, device: str, *words: str) -> list[str]:
        return [*COMMAND, *words, "out.h5", "--device", device, "--memory", str(self.memory_bytes), "--quiet"]

    def worker(self, device: str) -> list[str]:
        """The command of a worker that sees only ``device``, as under a scheduler."""
        if not self.on_gpus:
            return self.command(device, "lane")
        number, visible = int(device.removeprefix("cuda:")), os.environ.get("CUDA_VISIBLE_DEVICES")
        own = visible.split(",")[number] if visible else number
        return ["env", f"CUDA_VISIBLE_DEVICES={own}", *self.command("cuda:0", "lane")]


@dataclass(frozen=True)
class Way:
    """A way to compute attention over ``inputs``."""

    bench: Bench
    name: str
    inputs: list
    causal: bool

    def run(self, count: int, lanes: int) -> tuple[float, np.ndarray | cqsa.DiskArray]:
        """Compute on ``count`` devices; return the seconds and the result."""
        devices, to_file = self.bench.devices[:count], self.name == FILE
        if self.name == WORKERS:
            self.bench.prepare(lanes, self.causal)
            return workers_s([self.bench.worker(device) for device in devices]), cqsa.open("out.h5:/out")
        Path("out.h5").unlink(missing_ok=True)
        start = time.perf_counter()
        result = cqsa.attention(
            *self.inputs, causal=self.causal, device=devices, memory=self.bench.memory_bytes,
            out="out.h5" if to_file else None, options=cqsa.Options(lanes=lanes, durable=to_file),
        )  # fmt: skip
        return time.perf_counter() - start, result

    def watched(self, count: int, lanes: int) -> tuple[str, Row]:
        """Run once more, not timed, because watching disturbs; return a hash of the result and the peaks of memory."""
        bench, host = self.bench, PeakMemory()
        with device_peaks(bench.devices[:count] if bench.on_gpus else ()) as peaks:
            result = self.run(count, lanes)[1]
        row: Row = {}
        if bench.on_gpus:
            peak = max(peaks) - (bench.context_bytes if self.name == WORKERS else 0)
            added = None if self.name == WORKERS else host.increase_bytes()
            row = {"GPU MiB": peak // MIB, "within budget": peak <= bench.memory_bytes}
            row["host MiB"] = "-" if added is None else added // MIB
        return hashlib.sha256(np.ascontiguousarray(result[...])).hexdigest(), row


def workers_s(commands: list[list[str]]) -> float:
    """Return the seconds until out.h5 is finished by workers that each repeat one of ``commands``."""

    def work(command: list[str]) -> None:
        while not os.path.exists("out.h5") and (code := subprocess.call(command)) != NO_LANE:
            if code != DONE:
                raise subprocess.CalledProcessError(code, command)

    start = time.perf_counter()
    with ThreadPoolExecutor(len(commands)) as pool:
        workers = [pool.submit(work, command) for command in commands]
        while not os.path.exists("out.h5") and wait(workers, 0.005).not_done:
            pass
        elapsed_s = time.perf_counter() - start
    for worker in workers:
        worker.result()
    return elapsed_s


def used_bytes(device: str) -> int:
    """Memory of a GPU that all processes use, by its driver."""
    import cupy

    with cupy.cuda.Device(int(device.removeprefix("cuda:"))):
        free, total = cupy.cuda.runtime.memGetInfo()
    return total - free


@contextmanager
def device_peaks(devices: tuple[str, ...]) -> Iterator[list[int]]:
    """Yield a list that holds, at the end, the largest increase of used memory on each GPU."""
    before, peaks, end = [used_bytes(device) for device in devices], [0] * len(devices), threading.Event()

    def watch() -> None:
        ended = False
        while not ended:
            ended = end.wait(0.002)
            for number, device in enumerate(devices):
                peaks[number] = max(peaks[number], used_bytes(device) - before[number])

    with ThreadPoolExecutor(1) as pool:
        watcher = pool.submit(watch)
        try:
            yield peaks
        finally:
            end.set()
    watcher.result()


def make(tokens: int, heads: int, dim: int, shared: bool = False) -> None:
    make_inputs("qkv.h5", InputSpec(tokens=tokens, heads=heads, head_dim=dim, dtype="float16", shared=shared))


def way_rows(way: Way) -> Iterator[Row]:
    """Yield a row for each number of devices."""
    counts = [count for count in ASKED if count <= len(way.bench.devices)]
    lanes = counts[-1]
    way.run(lanes, lanes)  # loads the kernels on every device
    runs = dict.fromkeys([(1, 1), *((count, lanes) for count in counts)])
    rounds = [{run: way.run(*run)[0] for run in runs} for _ in range(way.bench.arguments.rounds)]
    seconds = {run: median(one[run] for one in rounds) for run in runs}
    alone_s, hashes = min(seconds[1, 1], seconds[1, lanes]), {}
    for count in counts:
        hashes[count], peaks = way.watched(count, lanes)
        yield {
            "how": way.name, "devices": count, "s": seconds[count, lanes], "speed-up": alone_s / seconds[count, lanes],
            "asked": ASKED[count], "same bits": hashes[count] == hashes[1], **peaks,
            "verified": "-" if way.name == HOST else cqsa.verify("out.h5", rows=16).passed,
        }  # fmt: skip


def scaling_rows(bench: Bench) -> Iterator[Row]:
    for dim in bench.arguments.dims:
        make(tokens := bench.arguments.tokens * 64 // dim, HEADS, dim)
        files = [f"qkv.h5:/{name}" for name in "qkv"]
        for name in (HOST, FILE, WORKERS) if bench.on_gpus else (WORKERS,):
            inputs = [np.array(cqsa.open(file)[...]) for file in files] if name == HOST else files
            for mask in bench.arguments.masks:
                for row in way_rows(Way(bench, name, inputs, mask == "causal")):
                    yield {"N": tokens, "D": dim, "mask": mask, **row}
        os.remove("qkv.h5")


def sharing_rows(bench: Bench) -> Iterator[Row]:
    def seconds(processes: int) -> float:
        bench.prepare(processes, causal=False)
        return workers_s([bench.worker(bench.devices[0])] * processes)

    make(bench.arguments.tokens, HEADS, 64)
    rounds = [(seconds(1), seconds(2)) for _ in range(bench.arguments.rounds)]
    one, two = map(median, zip(*rounds, strict=True))
    yield {"s, one process": one, "s, two processes": two, "loss": f"{1 - one / two:.1%}", "asked": "at most 5%"}


def interrupted(bench: Bench, count: int, by: signal.Signals) -> tuple[JobStatus, float]:
    """Run the job on ``count`` devices until the time is over and each has committed; return status and seconds."""
    devices, start, began = bench.devices[:count], time.perf_counter(), time.time()
    with ExitStack() as stack:
        processes = []
        for device in [",".join(devices)] if bench.on_gpus else devices:
            processes.append(stack.enter_context(subprocess.Popen(bench.command(device, "resume"))))
            stack.callback(processes[-1].send_signal, by)
        while all(process.poll() is None for process in processes):
            time.sleep(0.5)
            if (elapsed_s := time.perf_counter() - start) >= bench.arguments.seconds:
                found = cqsa.status("out.h5")
                if sum(bool(lane.running) and (lane.committed_at or 0) > began for lane in found.lanes) == count:
                    return found, elapsed_s
                if elapsed_s > bench.arguments.seconds + COMMIT_WAIT_S:
                    sys.exit(f"Not all {count} devices have committed work:\n{found}")
    sys.exit("The long job has ended before it was interrupted. Unless it has failed, raise --long-tokens.")


def long_rows(bench: Bench) -> Iterator[Row]:
    make(bench.arguments.long_tokens, 1, 64, shared=True)
    bench.prepare(every := len(bench.devices), causal=True)
    for count, by in ((every, signal.SIGKILL), (max(1, every // 2), signal.SIGTERM)):
        found, elapsed_s = interrupted(bench, count, by)
        verified = subprocess.run([*COMMAND, "verify", "out.h5", "--partial", "--rows", "16"], stdout=sys.stderr)
        yield {
            "N": bench.arguments.long_tokens, "devices": count, "s": round(elapsed_s), "ended by": by.name,
            "% committed": 100 * cqsa.status("out.h5").share, "TFLOP/s": found.rate * found.flops / found.pairs / 1e12,
            "time left": format_seconds(found.left_s), "verified": verified.returncode == 0,
        }  # fmt: skip


PARTS = {"scaling": scaling_rows, "sharing": sharing_rows, "long": long_rows}


def parsed() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--device", default="cuda", help="cuda (all equal GPUs), cuda:0,cuda:1, or cpu")
    parser.add_argument("--memory", default="4GiB", help="budget of each device")
    parser.add_argument("--tokens", type=int, default=1 << 21, help="with D = 64; half as many with D = 128")
    parser.add_argument("--dims", nargs="+", type=int, default=[64, 128], help="head dimensions D")
    parser.add_argument("--masks", nargs="+", choices=("causal", "full"), default=["causal", "full"])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--long-tokens", type=int, default=1 << 30)
    parser.add_argument("--seconds", type=float, default=600.0, help="of each of the two runs of the long job")
    parser.add_argument("--directory", type=os.path.abspath, default=tempfile.gettempdir(), help="a fast, large disk")
    parser.add_argument("--results", type=os.path.abspath, default=str(ROOT / "benchmarks" / "results"))
    return parser.parse_args()


def measure(arguments: argparse.Namespace) -> bool:
    """Measure, and store each row as it comes; return whether all checks have passed."""
    gpus, passed = resolve_devices(arguments.device, None), True
    devices = tuple(gpu.name for gpu in gpus) or ("cpu",) * processors()
    bench = Bench(devices, parse_bytes(arguments.memory, "memory"), used_bytes(devices[0]) if gpus else 0, arguments)
    needed = arguments.long_tokens * LONG_TOKEN_BYTES + 2 * len(devices) * bench.memory_bytes  # and saved states
    if "long" in arguments.only and shutil.disk_usage(arguments.directory).free < needed:
        sys.exit(f"The long job needs {format_bytes(needed)} in {arguments.directory}. Name another --directory.")
    place = {"machine": machine(), "budget": arguments.memory}
    place |= {"gpu": f"{len(gpus)} x {gpus[0].model}"} if gpus else {}
    for part in (part for part in arguments.only if gpus or part != "sharing"):
        path = f"{arguments.results}/many_{part}_{'cuda' if gpus else 'cpu'}.json"
        with tempfile.TemporaryDirectory(dir=arguments.directory) as folder, chdir(folder):
            rows = table(PARTS[part](bench), lambda rows, path=path: store(path, {**place, "rows": rows}))
        passed &= not any(value is False for row in rows for value in row.values())
    return passed


if __name__ == "__main__":
    try:
        sys.exit(0 if measure(parsed()) else "A check has failed: see False in the tables.")
    except cqsa.CqsaError as error:
        sys.exit(str(error))
