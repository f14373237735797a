"""The picture of the demonstration."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

import numpy as np

from ..plotting.figures import ACCENT, FAINT, INK, SECOND, new_figure
from ..system.units import format_bytes

if TYPE_CHECKING:
    from matplotlib.axes import Axes

    from .report import MemoryReport, SignalReport, Signals

SHOWN_FROM_S = 45.0
"""Start in seconds of the part that is drawn, which has normal and premature beats. Short signals start at 0."""

SHOWN_S = 5.0
"""Length of that part in seconds."""


def plot_demo(
    path: str | os.PathLike[str], signals: Signals, signal_report: SignalReport, memory_report: MemoryReport
) -> None:
    """Write a PNG with a few seconds of the signals, the remaining noise, and the memory beside that of all scores.

    Raises PlotError if Matplotlib is missing, and OSError if the file cannot be written.
    """
    figure = new_figure(10, 7.2)
    grid = figure.add_gridspec(3, 2, height_ratios=(1.25, 1.25, 1))
    top = figure.add_subplot(grid[0, :])
    below = figure.add_subplot(grid[1, :], sharex=top, sharey=top)
    _draw_traces(top, below, signals, signal_report)
    _draw_noise(figure.add_subplot(grid[2, 0]), signal_report)
    _draw_memory(figure.add_subplot(grid[2, 1]), memory_report)
    figure.suptitle(
        f"Every {signal_report.window}-sample window of an electrocardiogram compared with all"
        f" {signal_report.samples:,}",
        color=INK, fontsize=13, fontweight="bold",
    )  # fmt: skip
    figure.savefig(path, dpi=150)


def _draw_traces(top: Axes, below: Axes, signals: Signals, report: SignalReport) -> None:
    rate = report.sampling_hz
    samples = report.samples
    first = int(SHOWN_FROM_S * rate) if samples >= (SHOWN_FROM_S + SHOWN_S) * rate else 0
    shown = slice(first, min(samples, first + int(SHOWN_S * rate)))
    seconds = np.arange(shown.start, shown.stop) / rate
    top.plot(seconds, signals.noisy[shown], color=SECOND, linewidth=0.8, label="with noise added")
    below.plot(seconds, signals.clean[shown], color=FAINT, linewidth=2.6, label="recording")
    below.plot(seconds, signals.denoised[shown], color=ACCENT, linewidth=1.1, label="denoised by attention")
    for axes in (top, below):
        _plain(axes)
        axes.set_ylabel("lead II (mV)", color=INK)
        axes.legend(loc="upper right", ncols=2, frameon=False, fontsize=10)
        axes.margins(x=0)
    low, high = top.get_ylim()
    top.set_ylim(low, high + 0.2 * (high - low))  # room for the legend
    top.tick_params(labelbottom=False)
    below.set_xlabel("time (s)", color=INK)


def _draw_noise(axes: Axes, report: SignalReport) -> None:
    names = ("with noise", f"best moving\naverage ({report.smoothed_width})", "attention")
    values = (report.noisy_db, report.smoothed_db, report.denoised_db)
    _draw_bars(axes, names, values, (SECOND, FAINT, ACCENT), [f"{value:.1f} dB" for value in values])
    axes.set_xlim(0, max(*values, 1) * 1.22)
    axes.set_xlabel("signal-to-noise ratio (dB)", color=INK)


def _draw_memory(axes: Axes, report: MemoryReport) -> None:
    sizes = {"all scores": report.score_matrix_bytes, "budget": report.budget_bytes, "measured": report.peak_bytes}
    if report.peak_bytes is None:
        sizes["planned"] = report.planned_bytes
    shown = {name: size for name, size in sizes.items() if size is not None}
    texts = [format_bytes(size) for size in shown.values()]
    sizes_mib = [size / 2**20 for size in shown.values()]
    # The logarithmic axis starts left of all bars. A run in reused memory measures 0 bytes, and gets an empty bar.
    left = min(1.0, *(size / 2 for size in sizes_mib if size))
    values = tuple(max(left, size) for size in sizes_mib)
    _draw_bars(axes, tuple(shown), values, (SECOND, FAINT, ACCENT), texts)
    axes.set_xscale("log")
    axes.set_xlim(left, max(values) * 12)
    axes.set_xlabel("memory (MiB, logarithmic)", color=INK)


def _draw_bars(
    axes: Axes, names: tuple[str, ...], values: tuple[float, ...], colors: tuple[str, ...], texts: list[str]
) -> None:
    bars = axes.barh(names, values, color=colors, height=0.62)
    axes.bar_label(bars, texts, padding=4, color=INK, fontsize=10)
    axes.invert_yaxis()
    _plain(axes)
    axes.tick_params(axis="y", length=0)


def _plain(axes: Axes) -> None:
    axes.spines[["top", "right"]].set_visible(False)
    axes.spines[["left", "bottom"]].set_color(FAINT)
    axes.tick_params(colors=INK)
