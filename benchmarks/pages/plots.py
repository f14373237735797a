"""The plots of the benchmarks page."""

from __future__ import annotations

from pathlib import Path

import matplotlib
from matplotlib.axes import Axes

from cqsa_arrays.plotting.figures import ACCENT, FAINT, SECOND, new_figure, save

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


def bars(axes: Axes, values: dict[str, float], title: str, limit: float) -> None:
    """Draw a labelled bar for each library, with this one in colour."""
    names = sorted(values, key=values.__getitem__)
    colors = [ACCENT if name.startswith("cqsa_arrays") else FAINT for name in names]
    axes.bar_label(axes.barh(names, [values[name] for name in names], 0.72, color=colors), fmt="%.0f", padding=4)
    axes.set(title=title, xticks=[], xlim=(0, 1.15 * limit))
    axes.spines["bottom"].set_visible(False)
    axes.tick_params(length=0)


@styled
def draw_speed(path: Path, stored: dict) -> None:
    """Draw the rates of the longest causal calls on a GPU, beside the rates of other libraries."""
    libraries = ("cqsa_arrays", "FlashAttention-3", "cuDNN", "FlashAttention-2")
    tokens = max(row["N"] for row in stored["rows"])
    rows = [row for row in stored["rows"] if row["N"] == tokens and row["mask"] == "causal"]
    figure = new_figure(WIDTH_IN, 2.3)
    title = f"TFLOP/s on an {stored['gpu']}: causal attention, {tokens:,} tokens, {rows[0]['dtype']}"
    figure.suptitle(title, x=0, ha="left", size=11, weight="bold")
    limit = max(row[library] for row in rows for library in libraries)
    for axes, row in zip(figure.subplots(1, len(rows), sharey=True), rows, strict=True):
        bars(axes, {library: row[library] for library in libraries}, f"dimension {row['D']}", limit)
    save(figure, path)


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
