"""What lanes cost, and what a second worker brings: jobs of files, by processes of one thread each.

    python -m benchmarks.cpu.lanes [--tokens 80000] [--rounds 3] [--seconds 600] [--json PATH]

Two workers against one: medians of runs in turns, without the two seconds in which a process starts. The cost of
lanes: a job of about ten minutes with one lane and the same with many run at the same time, so that both meet the same
noise. The time in which a process does not compute hardly depends on that noise.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from glob import glob
from statistics import median

from benchmarks.report import machine, store, table

LANES = 32


def cqsa(*argv: str) -> subprocess.Popen:
    return subprocess.Popen([sys.executable, "-m", "cqsa_arrays", *argv], stdout=subprocess.PIPE, text=True)


def attend(lanes: int, out: str, *more: str) -> list[str]:
    return ["attend", "qkv.h5", "-o", out, "--threads", "1", "--memory", "256MiB", "--device", "cpu", "--causal",
            "--lanes", str(lanes), "--quiet", *more]  # fmt: skip


def cost_of_lanes(tokens: int) -> dict[str, object]:
    """Run a job with one lane and one with ``LANES``, each by one process."""
    assert cqsa("make", "qkv.h5", "--tokens", str(tokens), "--heads", "2", "--overwrite").wait() == 0

    def seconds(lanes: int) -> tuple[float, float]:
        start = time.perf_counter()
        found = json.loads(cqsa(*attend(lanes, f"{lanes}.h5", "--json")).communicate()[0])
        whole_s = time.perf_counter() - start
        return whole_s, whole_s - found["busy_s"]

    with ThreadPoolExecutor(2) as pool:
        (one, idle), (many, more_idle) = pool.map(seconds, (1, LANES))
    return {
        "long job, s": many, "with one lane": one, "cost": f"{many / one - 1:.2%}", "s not computing": more_idle,
        "the same, one lane": idle,
    }  # fmt: skip


def workers(count: int) -> float:
    """Seconds in which so many processes do a job, from the first lane that one of them begins."""
    assert cqsa(*attend(LANES, "out.h5", "--prepare")).wait() == 0
    processes = [cqsa("resume", "out.h5", "--quiet") for _ in range(count)]
    while not glob("out.h5.job/*/lane-0.claim-1"):
        time.sleep(0.01)
    start = time.perf_counter()
    while not os.path.exists("out.h5"):
        time.sleep(0.01)
    took = time.perf_counter() - start
    for process in processes:
        process.wait()
    os.remove("out.h5")
    return took


def measure(tokens: int, rounds: int, long_s: float) -> Iterator[dict[str, object]]:
    assert cqsa("make", "qkv.h5", "--tokens", str(tokens), "--heads", "2").wait() == 0
    runs = [(workers(1), workers(2)) for _ in range(rounds)]
    one, two = map(median, zip(*runs, strict=True))
    yield {
        "lanes": LANES, "s, one worker": one, "s, two workers": two, "ratio": median(run[0] / run[1] for run in runs),
        **cost_of_lanes(int(tokens * (long_s / one) ** 0.5)),
    }  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, default=80_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=600.0, help="of the long job")
    parser.add_argument("--json", metavar="PATH")
    arguments = parser.parse_args()
    target = None if arguments.json is None else os.path.abspath(arguments.json)
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        rows = table(measure(arguments.tokens, arguments.rounds, arguments.seconds))
        os.chdir("/")
    if target:
        store(target, {"machine": machine(), "rows": rows})


if __name__ == "__main__":
    main()
