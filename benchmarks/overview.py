"""The plots that lead the benchmarks page. ``readme.py`` draws them from the stored results."""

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


def longest_causal(stored: dict, dtype: str) -> list[dict]:
    tokens = max(row["N"] for row in stored["rows"])
    return [row for row in stored["rows"] if (row["N"], row["mask"], row["dtype"]) == (tokens, "causal", dtype)]


@styled
def draw_speed(path: Path, gpu: dict, cpu: dict) -> None:
    """Draw the rates of long causal calls beside those of other libraries."""
    figure = new_figure(WIDTH_IN, 3.9)
    gpu_columns = {name: name for name in ("cqsa_arrays", "FlashAttention-3", "cuDNN", "FlashAttention-2")}
    cpu_columns = {"cqsa_arrays": "ours GFLOP/s", "PyTorch": "torch GFLOP/s"}
    devices = (
        (f"TFLOP/s on an {gpu['gpu']}", longest_causal(gpu, "bfloat16"), gpu_columns),
        (f"GFLOP/s on {cpu['machine']['cores']} CPU cores", longest_causal(cpu, "float32"), cpu_columns),
    )
    panels = figure.subfigures(2, height_ratios=(3, 2), hspace=0.08)
    for panel, (title, rows, columns) in zip(panels, devices, strict=True):
        title += f": {rows[0]['N']:,} causal tokens, {rows[0]['dtype']}"
        panel.suptitle(title, x=0, ha="left", size=11, weight="bold")
        limit = max(row[column] for row in rows for column in columns.values())
        for axes, row in zip(panel.subplots(1, len(rows), sharey=True), rows, strict=True):
            bars(axes, {name: row[column] for name, column in columns.items()}, f"D = {row['D']}", limit)
    save(figure, path)


@styled
def draw_memory(path: Path, cpu: dict, gpu: dict) -> None:
    """Draw measured peaks against their budgets, and the GPU memory that several libraries need for one job."""
    figure = new_figure(WIDTH_IN, 5)
    top, bottom = figure.subfigures(2, height_ratios=(2, 1), hspace=0.06)
    top.suptitle("Peak memory of CPU jobs from file to file", x=0, ha="left", size=11, weight="bold")
    budgets, peaks = ([row[column] for row in cpu["rows"]] for column in ("budget MiB", "peak MiB"))
    axes, ends = top.subplots(), (min(budgets) / 1.2, max(budgets) * 1.2)
    axes.loglog(ends, ends, color=SECOND, label="the budget")
    axes.loglog(budgets, peaks, "o", color=ACCENT, label="measured peak")
    axes.set(xlabel="budget (MiB)", ylabel="added to the process (MiB)")
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_formatter("{x:g}")
    axes.legend(frameon=False, loc="lower right")
    title = f"MiB of GPU memory for {gpu['heads']} heads of {gpu['rows'][0]['N']:,} tokens in RAM"
    bottom.suptitle(title, x=0, ha="left", size=11, weight="bold")
    used = {row["what"].removesuffix(", adds up on the GPU"): row["device MiB"] for row in gpu["rows"]}
    bars(bottom.subplots(), used, "", max(used.values()))
    save(figure, path)
