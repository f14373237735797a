"""The plot of the benchmarks page."""

from __future__ import annotations

from pathlib import Path

import matplotlib

from cqsa_arrays.plotting.figures import ACCENT, SECOND, new_figure, save

# Text stays text, which keeps the files small enough to commit.
styled = matplotlib.rc_context(
    {
        "svg.fonttype": "none",
        "font.size": 11,
        "axes.titlesize": 11,
        "axes.titlelocation": "left",
        "axes.spines.top": False,
        "axes.spines.right": False,
    }
)
WIDTH_IN = 7


@styled
def draw_memory(path: Path, stored: dict) -> None:
    """Draw measured peaks of memory against their budgets."""
    budgets = [row["budget MiB"] for row in stored["rows"]]
    peaks = [row["peak MiB"] for row in stored["rows"]]
    figure = new_figure(WIDTH_IN, 3.3)
    figure.suptitle("Peak memory of CPU jobs from file to file", x=0, ha="left", size=11, weight="bold")
    axes = figure.subplots()
    ends = (min(budgets) / 1.2, max(budgets) * 1.2)
    axes.loglog(ends, ends, color=SECOND, label="the budget")
    axes.loglog(budgets, peaks, "o", color=ACCENT, label="measured peak")
    axes.set(xlabel="budget (MiB)", ylabel="added to the process (MiB)")
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_formatter("{x:g}")
    axes.legend(frameon=False, loc="lower right")
    save(figure, path)
