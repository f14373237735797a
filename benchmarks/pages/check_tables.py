"""The tables of the checks: ``compare``, ``verify`` and the Numba kernel. Unlike speeds, these ratios are of times."""

from __future__ import annotations

from statistics import geometric_mean, median

from benchmarks.pages.file_tables import finished_job
from benchmarks.pages.markup import Row, duration, speed, table
from benchmarks.pages.stored import median_of_seeds, select


def mean_and_worst(rows: list[dict], column: str) -> tuple[str, str]:
    return speed(median_of_seeds(geometric_mean, rows, column)), speed(median_of_seeds(max, rows, column))


def time_over_numpy(check: str) -> tuple[str, str]:
    return mean_and_worst(select("checking", check=check), "over NumPy")


def beside_numpy() -> str:
    rows = [Row("checking", f"`{check}`", *time_over_numpy(check)) for check in ("compare", "verify")]
    return table(("CPU time over plain NumPy's", "Geometric mean", "Worst"), rows)


def beside_jobs() -> str:
    labels = {
        "narrow": "Narrow Gaussian",
        "alibi": "ALiBi",
        "few-f32": "Few queries, dimension 64",
        "few-d8": "Few queries, dimension 8",
    }
    rows = []
    for name, label in labels.items():
        seeds = select("verify_jobs", name=name)
        ratios = (median(row[column] for row in seeds) for column in ("verify/job", "cores gain"))
        rows.append(Row("verify_jobs", label, *map(speed, ratios)))
    ratios_table = table(("Job", "CPU time of `verify` over the job's", "Gain from a second core"), rows)
    few = finished_job("billion_finished", "few.h5")
    return (
        f"{ratios_table}\n\nVerifying [16 queries against 2<sup>30</sup> keys](#a-billion-tokens) takes "
        f"{duration(few.verify_s, 2)}, and the job {duration(few.seconds, 2)}."
    )


def numba_kernel() -> str:
    labels = {"nb/torch64": "Numba kernel over float64 PyTorch", "nb/default": "Numba kernel over default kernel"}
    cases = select("numba_kernel", table="numba")
    rows = [Row("numba_kernel", label, *mean_and_worst(cases, column)) for column, label in labels.items()]
    return table(("CPU time", "Geometric mean", "Worst"), rows)
