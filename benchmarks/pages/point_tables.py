"""The tables of nearest neighbours, and of jobs on scattered points."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from statistics import geometric_mean, median

from benchmarks.pages.markup import Row, duration, speed, table
from benchmarks.pages.stored import exists, load, median_of_seeds, median_row, select

NEIGHBOUR_CASES = {
    "uniform 3-D": "uniform in 3-D",
    "2-D, other queries": "in 2-D, other queries",
    "clusters 3-D": "clustered in 3-D",
    "terrain, shuffled": "of terrain, shuffled",
    "terrain, in scan lines": "of terrain, in scan order",
    "duplicates 2-D": "duplicates in 2-D",
    "many neighbours 3-D": "in 3-D",
    "uniform 5-D": "in 5-D",
    "terrain on disk": "of terrain, HDF5 to HDF5 in 12 MiB",
}
# The steps of ``scattered.py``. All others are trees.
RUN_STEPS = "call", "job, until SIGKILL", "resume"
CHECK_STEPS = {"verify stopped job": "Verifying the stopped job", "verify output": "Verifying the output"}


def speed_over_trees(summarize: Callable[[list[float]], float]) -> float:
    return median_of_seeds(summarize, select("neighbours"), "ratio")


def neighbours() -> str:
    rows = []
    for call, label in NEIGHBOUR_CASES.items():
        found = median_row("neighbours", "ratio", call=call)
        task = f"{found['count']} of {found['keys']:,} {label}, {found['dtype']}"
        times = duration(found["ours, s"]), found["peer"], duration(found["peer, s"])
        gain = median(row["two threads"] for row in select("neighbours", call=call))
        rows.append(Row("neighbours", task, *times, speed(found["ratio"]), speed(gain)))
    headings = "Neighbours", "cqsa_arrays", "Fastest tree", "Its time", "Relative speed", "Two threads"
    return f"The geometric mean is {speed(speed_over_trees(geometric_mean))}.\n\n{table(headings, rows)}"


def as_power(number: int) -> str:
    """Return a power of 10 or of 2 with its exponent, and any other number in full."""
    for base in 10, 2:
        exponent = round(math.log(number, base))
        if base**exponent == number:
            return f"{base}<sup>{exponent}</sup>"
    return f"{number:,}"


def budget_of(result: str) -> str:
    return load(result)["memory"].replace("MiB", " MiB").replace("GiB", " GiB")


def runs_of(result: str) -> list[dict]:
    """Return the steps that compute the output. A job that was killed and resumed has two."""
    return [step for step in select(result) if step["step"] in RUN_STEPS]


def steps_row(result: str, label: str, budget: str | None, steps: list[dict]) -> Row:
    microseconds = sum(step["CPU µs a point"] for step in steps)
    time = duration(sum(step["wall s"] for step in steps), 2)
    peak = f"{max(step['peak MiB above tiny'] for step in steps)} MiB"
    scratch_mib = max(step["scratch MiB"] for step in steps)
    scratch = f"{scratch_mib} MiB" if scratch_mib else None
    return Row(result, label, budget, float(f"{microseconds:.2g}"), time, peak, scratch)


def job_rows(result: str) -> Iterator[Row]:
    stored = load(result)
    runs = runs_of(result)
    label = f"{as_power(stored['points'])} in {stored['dim']}-D"
    if len(runs) > 1:
        label += ", killed and resumed"
    yield steps_row(result, label, budget_of(result), runs)
    trees = []
    for step in stored["rows"]:
        if step["step"] in CHECK_STEPS:
            yield steps_row(result, CHECK_STEPS[step["step"]], None, [step])
        elif step not in runs:
            trees.append(step)
    if trees:
        fastest = min(trees, key=lambda step: step["CPU µs a point"])
        yield steps_row(result, f"{fastest['step']} in RAM", None, [fastest])


def jobs(*results: str) -> str:
    """Return the table of those results of ``scattered.py`` that are stored."""
    rows = [row for result in filter(exists, results) for row in job_rows(result)]
    return table(("Points", "Budget", "CPU µs per point", "Time", "Peak memory", "Scratch files"), rows)
