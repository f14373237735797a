"""The result of the demonstration, as text and as JSON."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass

import numpy as np

from ..system.errors import one_line
from ..system.pickles import defaults_for_new_fields
from ..system.tables import html_of_text
from ..system.units import counted, format_bytes, format_seconds
from ..verification.reports.error_report import ErrorReport
from ..verification.reports.tolerance import HEADINGS, Verdict


@dataclass(frozen=True, slots=True, kw_only=True)
class SignalReport:
    """Signal-to-noise ratios in decibels, relative to the recording before noise was added.

    The original recording already contains some noise. Removing that noise counts as an error here.

    Attributes
    ----------
    samples : int
        Length of the signal.
    sampling_hz : float
        Sampling rate in Hz.
    noisy_db : float
        The ratio after noise is added.
    smoothed_db : float
        The ratio after the best moving average, whose width was chosen by comparison with the clean signal.
    smoothed_width : int
        Width of that moving average in samples.
    denoised_db : float
        The ratio after denoising with attention. The method uses only the noisy signal, but its constants were tuned on
        this recording.
    noise_mv : float
        Estimated standard deviation of the noise in millivolts.
    bandwidth_mv : float
        Bandwidth h of the non-local means in millivolts.
    window : int
        Length of a window in samples.
    """

    samples: int
    sampling_hz: float
    noisy_db: float
    smoothed_db: float
    smoothed_width: int
    denoised_db: float
    noise_mv: float
    bandwidth_mv: float
    window: int


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryReport:
    """The memory that the demonstration was allowed and used, in bytes.

    Attributes
    ----------
    budget_bytes : int
        The budget.
    planned_bytes : int
        The upper bound from the plan.
    peak_bytes : int or None
        The measured increase in resident memory, or None if it could not be measured.
    score_matrix_bytes : int
        The size of the float32 matrix of all scores, which is never stored.
    """

    budget_bytes: int
    planned_bytes: int
    peak_bytes: int | None
    score_matrix_bytes: int


@defaults_for_new_fields
@dataclass(frozen=True, slots=True, kw_only=True)
class DemoReport:
    """The result of `run_demo`. Print it for a summary.

    Attributes
    ----------
    signal : SignalReport
        How much noise was removed.
    memory : MemoryReport
        The budget, and the memory used.
    error : ErrorReport
        The errors of sampled output rows against a float64 reference.
    elapsed_s : float
        The run time of attention in seconds.
    flops : int
        The number of floating-point operations in attention.
    plot : str or None
        Path of the picture.
    notice : str or None
        The reason why no picture was drawn, if any.
    cover : str
        How the work was divided.
    """

    signal: SignalReport
    memory: MemoryReport
    error: ErrorReport
    elapsed_s: float
    flops: int
    plot: str | None
    notice: str | None
    cover: str = ""

    @property
    def passed(self) -> bool:
        """Whether the result is exact and the budget was kept."""
        return self.verdict == "passed"

    @property
    def verdict(self) -> Verdict:
        """The verdict on the result, or "failed" if the budget was exceeded."""
        peak = self.memory.peak_bytes
        kept = peak is None or peak <= self.memory.budget_bytes
        return self.error.verdict if kept else "failed"

    def to_json(self) -> str:
        """Return the fields and ``passed`` as one JSON object."""
        error = json.loads(self.error.to_json())
        return json.dumps({"passed": self.passed, **asdict(self), "error": error})

    def __str__(self) -> str:
        signal = self.signal
        memory = self.memory
        peak = "not measured here" if memory.peak_bytes is None else f"{format_bytes(memory.peak_bytes)} measured"
        ratio = memory.score_matrix_bytes / memory.budget_bytes
        against_budget = f"{ratio:,.1f} times the budget" if ratio >= 1 else "less than the budget"
        heading = "passed" if self.error.passed else HEADINGS[self.error.verdict]
        judged = f"float64 over {counted(self.error.rows, 'row')}: {heading}"
        lines = [
            f"Non-local means of an electrocardiogram: {signal.samples:,} samples"
            f" ({signal.samples / signal.sampling_hz:.0f} s), every window of {signal.window} against every other",
            f"  signal     {signal.noisy_db:.1f} dB noisy, {signal.denoised_db:.1f} dB denoised;"
            f" the best moving average ({signal.smoothed_width} samples) reaches {signal.smoothed_db:.1f} dB",
            f"  bandwidth  h = {signal.bandwidth_mv:.3g} mV, from an estimated noise of {signal.noise_mv:.3g} mV",
        ]
        if self.cover:
            lines.append(f"  cover      {self.cover}")
        lines += [
            f"  time       {format_seconds(self.elapsed_s)}, {self.flops / self.elapsed_s / 1e9:.0f} GFLOP/s",
            f"  memory     {peak}, {format_bytes(memory.planned_bytes)} planned,"
            f" budget {format_bytes(memory.budget_bytes)};"
            f" the matrix of all scores would take {format_bytes(memory.score_matrix_bytes)} ({against_budget})",
            f"  error      {self.error.frobenius:.2g} relative (tolerance {self.error.allowed}), against {judged}",
        ]
        if self.plot is not None:
            lines.append(f"  plot       {one_line(self.plot)}")
        if self.notice is not None:
            lines.append(f"  notice     {self.notice}")
        return "\n".join(lines)

    def __repr__(self) -> str:
        signal = self.signal
        passed = "PASSED" if self.passed else "FAILED"
        return (
            f"<DemoReport {passed}: {signal.samples:,} samples,"
            f" {signal.noisy_db:.1f} dB noisy, {signal.denoised_db:.1f} dB denoised>"
        )

    def _repr_html_(self) -> str:
        return html_of_text(str(self))


@dataclass(frozen=True, slots=True, eq=False)
class Signals:
    """The recording, the same with noise, and the denoised signal: each (n,) float64, in millivolts at 360 Hz."""

    clean: np.ndarray
    noisy: np.ndarray
    denoised: np.ndarray
