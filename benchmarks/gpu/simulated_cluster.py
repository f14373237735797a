"""How jobs would scale to thousands of GPUs, simulated from measured rates: workers that differ, fail and share a disk.

    python -m benchmarks.gpu.simulated_cluster [--json benchmarks/results/scaling.json]

Each worker takes the next free lane of the plan that ``cqsa plan --workers`` makes for so many. A lane takes as long as
its visible pairs do at the rate that one H200 was measured at (``results/gpu_kernels.json``), or as its inputs take to
arrive. Strong scaling: one job of 2^27 tokens. Weak scaling: as many pairs for each worker.
"""

from __future__ import annotations

import argparse
import heapq
import json
import random
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from pathlib import Path

import numpy as np

import cqsa_arrays as cqsa
from benchmarks.report import ROOT, machine, store, table
from cqsa_arrays.planner import LANES_OF_WORKER, Plan, shared_rows
from cqsa_arrays.plotting.figures import ACCENT, FAINT, SECOND, new_figure, save
from cqsa_arrays.scoring.ranges import Range

DIM, TOKENS, WEAK_TOKENS = 64, 1 << 27, 1 << 24
WORKERS = (1, 4, 16, 64, 256, 1024, 4096)


@dataclass(frozen=True)
class Cluster:
    """What is assumed of the machines. Rates in bytes a second, times in seconds.

    Of the workers, ``slow_share`` compute at half the rate, and each dies once in ``failure_s`` on average. Another one
    takes over its lane after ``notice_s``, from its last commit; the dead one is back after ``restart_s``.
    """

    disk_rate: float = 200e9
    node_rate: float = 10e9
    variation: float = 0.02
    slow_share: float = 0.0
    failure_s: float = float("inf")
    notice_s: float = 20.0
    restart_s: float = 120.0


EVEN = Cluster()
ROUGH = Cluster(slow_share=0.02, failure_s=7 * 86400.0)


def planned(tokens: int, workers: int, causal: bool) -> Plan:
    """The plan for one head of so many tokens on H200s."""
    x = np.lib.stride_tricks.as_strided(np.zeros(1, "f2"), (tokens, DIM), (0, 0))
    options = cqsa.Options(lanes=LANES_OF_WORKER * workers if workers > 1 else 1, host_memory="200GiB")
    return cqsa.plan(x, x, x, causal=causal, device="cuda:h200", memory="100GiB", out="out.h5", options=options)


def lane_pairs(plan: Plan) -> np.ndarray:
    """The visible pairs of each lane. Tasks of CQS Divide are equal; query tiles are assigned as the engine does."""
    if plan.cover_name == "cqs" or plan.lanes == 1:
        return np.full(plan.lanes, plan.problem.pairs / plan.lanes)
    cover, pairs = plan.build_cover(), np.zeros(plan.lanes)
    for task in range(cover.task_count):
        (rows,) = cover.finished_by(task)
        turn, place = divmod(task, plan.lanes)
        visible = plan.problem.attention.work(rows, Range(0, plan.problem.key_tokens))
        pairs[plan.lanes - 1 - place if turn % 2 else place] += visible
    return pairs


def simulated_s(plan: Plan, workers: int, cluster: Cluster, pairs_per_s: float, seed: int = 0) -> float:
    """Seconds until the output is finished."""
    rng, lane_bytes = random.Random(seed), plan.chosen.traffic.input_read_bytes / plan.lanes
    read_s = lane_bytes / min(cluster.node_rate, cluster.disk_rate / workers)
    speeds = [
        (0.5 if rng.random() < cluster.slow_share else 1.0) * rng.gauss(1, cluster.variation) for _ in range(workers)
    ]
    free, left, ended = [(0.0, worker) for worker in range(workers)], list(lane_pairs(plan)[::-1]), 0.0
    waiting: list[tuple[float, float]] = []  # when a dead worker's lane is free again, and its pairs
    while left or waiting:
        now, worker = heapq.heappop(free)
        if waiting and (not left or waiting[0][0] <= now):
            since, pairs = heapq.heappop(waiting)
            now = max(now, since)
        else:
            pairs = left.pop()
        took = max(pairs / (pairs_per_s * speeds[worker]), read_s)
        dies = rng.expovariate(1 / cluster.failure_s) if cluster.failure_s < float("inf") else took
        if dies < took:
            heapq.heappush(waiting, (now + dies + cluster.notice_s, pairs * (1 - dies / took)))
            heapq.heappush(free, (now + dies + cluster.restart_s, worker))
            continue
        ended = max(ended, now + took)
        heapq.heappush(free, (now + took, worker))
    states = shared_rows(plan.problem, plan.chosen, plan.lanes) * plan.chosen.residency.state_row_bytes
    written = plan.problem.output_bytes
    return ended + (2 * states + written) / min(cluster.disk_rate, workers * cluster.node_rate)


def measured_rate(causal: bool) -> float:
    """Pairs a second of one H200, in float16."""
    rows = json.loads((ROOT / "benchmarks" / "results" / "gpu_kernels.json").read_text(encoding="utf-8"))["rows"]
    found = next(r for r in rows if (r["dtype"], r["D"], r["mask"]) == ("float16", DIM, "causal" if causal else "full"))
    return found["TFLOP/s"] * 1e12 / (4 * DIM)


def rows() -> Iterator[dict[str, object]]:
    for scaling, causal, workers in product(("strong", "weak"), (False, True), WORKERS):
        tokens = TOKENS if scaling == "strong" else int(WEAK_TOKENS * workers**0.5)
        plan, alone = planned(tokens, workers, causal), planned(tokens, 1, causal)
        rate = measured_rate(causal)
        one_s = simulated_s(alone, 1, EVEN, rate)
        even, rough = (simulated_s(plan, workers, cluster, rate) for cluster in (EVEN, ROUGH))
        yield {
            "scaling": scaling, "mask": "causal" if causal else "full", "workers": workers, "tokens": tokens,
            "cover": plan.cover_name, "lanes": plan.lanes, "s": even, "speed-up": one_s / even,
            "s, rough": rough, "speed-up, rough": one_s / rough,
        }  # fmt: skip


def draw(path: Path, results: Path) -> None:
    """Draw the share of a linear speed-up that is reached, for equal workers and for a rough cluster."""
    found = json.loads(results.read_text(encoding="utf-8"))["rows"]
    figure = new_figure(9.2, 3.4)
    for axes, scaling in zip(figure.subplots(1, 2, sharey=True), ("strong", "weak"), strict=True):
        for mask, style in (("full", "-"), ("causal", "--")):
            some = [row for row in found if (row["scaling"], row["mask"]) == (scaling, mask)]
            workers = [row["workers"] for row in some]
            for name, color, label in (
                ("speed-up", ACCENT, "equal workers"),
                ("speed-up, rough", SECOND, "some slow, some die"),
            ):
                share = [100 * row[name] / row["workers"] for row in some]
                axes.plot(workers, share, style, color=color, marker="o", markersize=4, label=f"{mask}, {label}")
        axes.axhline(100, color=FAINT, linewidth=1)
        title = "one job of 134 million tokens" if scaling == "strong" else "as much work for each worker"
        axes.set(xscale="log", ylim=(0, 108), xlabel="workers, one H200 each", title=title)
        axes.set_xticks(WORKERS, map(str, WORKERS))
        axes.minorticks_off()
        axes.spines[["top", "right"]].set_visible(False)
    figure.axes[0].set_ylabel("% of a linear speed-up")
    figure.axes[0].legend(frameon=False, fontsize=9, loc="lower left")
    save(figure, path)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", metavar="PATH")
    arguments = parser.parse_args()
    found = table(rows())
    if arguments.json:
        store(arguments.json, {"machine": machine(), "rows": found})


if __name__ == "__main__":
    main()
