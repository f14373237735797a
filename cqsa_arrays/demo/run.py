"""Run the demonstration: add noise, write the windows to a file, compute attention, and rebuild the signal."""

from __future__ import annotations

import os
import tempfile
import time
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np

from .. import api
from ..calls.options import Options
from ..engine import make_ready
from ..planner import Plan
from ..plotting.figures import PlotError
from ..storage import DiskArray
from ..system.disks import unambiguous_path
from ..system.errors import ArgumentError, BudgetError
from ..system.units import parse_bytes
from ..verification.api import verify
from ..verification.reports.error_report import ErrorReport
from . import recording
from .nonlocal_means import WINDOW, bandwidth, overlap_average, write_windows
from .peak import PeakMemory
from .picture import plot_demo
from .report import DemoReport, MemoryReport, SignalReport, Signals

NOISE_DB = 10.0
"""Signal-to-noise ratio, in decibels, after noise is added."""

SMOOTHING_WIDTHS = range(3, 33, 2)
"""Widths in samples of the moving averages. The best one is compared with attention."""

CHUNKS = 7
"""Chunks of the CQS cover: the smallest number whose tasks hold less than half of the windows."""

PLOT_NAME = "cqsa_demo.png"


def run_demo(
    directory: str | os.PathLike[str],
    *,
    samples: int | None = None,
    memory: float | str = "64MiB",
    plot: bool = True,
    keep: bool = False,
    progress: bool | None = None,
    seed: int = 0,
) -> DemoReport:
    """Denoise a real electrocardiogram by comparing all pairs of its short windows, within a memory budget.

    The function adds noise to the recording and writes its windows to an HDF5 file. It then computes attention from
    file to file in seven tasks, and checks a sample of the output rows against a float64 reference.

    .. versionadded:: 0.1.0

    Parameters
    ----------
    directory : str or path-like
        Existing directory for the HDF5 files and the plot.
    samples : int, optional
        Number of samples to use from the beginning of the recording. The default is all 108,000.
    memory : float or str, default "64MiB"
        Memory budget, in bytes or as text such as "64MiB".
    plot : bool, default True
        Whether to write cqsa_demo.png.
    keep : bool, default False
        Whether to keep the HDF5 files, as cqsa_demo_qkv.h5 and cqsa_demo_out.h5. Existing files are replaced.
    progress : bool, optional
        Whether to show a progress bar. By default it appears after five seconds, on a terminal or in a notebook.
    seed : int, default 0
        Seed of the noise, and of the choice of rows to check.

    Returns
    -------
    DemoReport
        How much noise was removed, how much memory was used, and the error of the result.

    Raises
    ------
    ArgumentError
        If ``directory`` does not exist, or ``samples`` is out of range.
    BudgetError
        If ``memory`` is too small.
    """
    directory = Path(unambiguous_path(directory))
    if not directory.is_dir():
        raise ArgumentError("directory", str(directory), "an existing directory", "Create it, or use '.'.")
    clean = recording.load_recording()
    if samples is not None and not WINDOW <= samples <= len(clean):
        expected = f"a number from {WINDOW} to {len(clean)}"
        raise ArgumentError("samples", samples, expected, "Leave it out for all of them.")
    clean = clean[:samples]
    noisy = recording.add_noise(clean, NOISE_DB, seed)
    workspace = nullcontext(directory) if keep else tempfile.TemporaryDirectory(prefix="cqsa_demo_", dir=directory)
    with workspace as folder:
        inputs = Path(folder, "cqsa_demo_qkv.h5")
        output = Path(folder, "cqsa_demo_out.h5")
        write_windows(inputs, noisy)
        # Attention replaces each window by a weighted mean of similar windows.
        averaged, plan, elapsed_s, peak_bytes = _attend(inputs, output, bandwidth(noisy), memory, progress)
        denoised = overlap_average(averaged, noisy)
        del averaged  # Windows does not remove a mapped file
        error = verify(output, rows=256, seed=seed, progress=False)
        assert isinstance(error, ErrorReport)  # the report for attention
    signals = Signals(clean, noisy, denoised)
    signal_report = _signal_report(signals)
    memory_report = MemoryReport(
        budget_bytes=parse_bytes(memory, "memory"), planned_bytes=plan.memory_bytes, peak_bytes=peak_bytes,
        score_matrix_bytes=len(clean) ** 2 * np.dtype(np.float32).itemsize,
    )  # fmt: skip
    path = notice = None
    if plot:
        path, notice = _plot(directory / PLOT_NAME, signals, signal_report, memory_report)
    return DemoReport(
        signal=signal_report, memory=memory_report, error=error, elapsed_s=elapsed_s, flops=plan.problem.flops,
        plot=path, notice=notice, cover=plan.cover_summary,
    )  # fmt: skip


def _attend(
    inputs: Path, output: Path, h: float, memory: float | str, progress: bool | None
) -> tuple[DiskArray, Plan, float, int | None]:
    """Compute attention from file to file. Return the result, its plan, the seconds and the peak memory in bytes."""
    qkv = [f"{inputs}:/{name}" for name in "qkv"]
    scale = 1 / h**2
    options = Options(overwrite=True, progress=progress)
    plan_with = partial(api.plan, *qkv, scale=scale, memory=memory, out=output)
    with suppress(BudgetError):  # a smaller budget leaves the choice to the planner
        with_cqs_cover = replace(options, chunks=CHUNKS)
        plan_with(options=with_cqs_cover)
        options = with_cqs_cover
    plan = plan_with(options=options)
    make_ready(plan)  # compiles before the measurement
    start = time.perf_counter()
    peak = PeakMemory()
    averaged = api.attention(*qkv, scale=scale, memory=memory, out=output, options=options)
    return averaged, plan, time.perf_counter() - start, peak.increase_bytes()


def _best_width(clean: np.ndarray, noisy: np.ndarray) -> int:
    """Return the width of the moving average closest to ``clean``.

    This favours the moving average, because ``clean`` is unknown in practice.
    """
    widths = (width for width in SMOOTHING_WIDTHS if width <= len(noisy))
    return max(widths, key=lambda width: recording.snr_db(clean, recording.moving_average(noisy, width)))


def _signal_report(signals: Signals) -> SignalReport:
    width = _best_width(signals.clean, signals.noisy)  # the width of a moving average, which is the report's baseline
    return SignalReport(
        samples=len(signals.clean),
        sampling_hz=recording.SAMPLING_HZ,
        noisy_db=recording.snr_db(signals.clean, signals.noisy),
        smoothed_db=recording.snr_db(signals.clean, recording.moving_average(signals.noisy, width)),
        smoothed_width=width,
        denoised_db=recording.snr_db(signals.clean, signals.denoised),
        noise_mv=recording.noise_level(signals.noisy),
        bandwidth_mv=bandwidth(signals.noisy),
        window=WINDOW,
    )


def _plot(path: Path, signals: Signals, signal: SignalReport, memory: MemoryReport) -> tuple[str | None, str | None]:
    """Draw the picture. Return its path, or None and the reason why there is none."""
    try:
        plot_demo(path, signals, signal, memory)
    except PlotError as error:
        return None, str(error)
    except OSError as error:  # the results are still reported
        return None, f"no plot, because {path} cannot be written: {error.strerror}"
    return str(path), None
