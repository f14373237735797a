"""The report of ``cqsa doctor --check``, as a table and as JSON."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass

from ..diagnostics.doctor import MachineReport

_LEGEND = "Errors are relative Frobenius norms against float64; GPU-CPU is that of one device against the other."


@dataclass(frozen=True, slots=True)
class Measurement:
    """One case on one device: its ``error`` against float64, operations per second, and why it failed, if it did."""

    device: str
    kernel: str = ""
    error: float | None = None
    allowed_error: float | None = None
    rate: float | None = None
    failure: str = ""


@dataclass(frozen=True, slots=True)
class CaseResult:
    """One case on the CPU and on a GPU, with the relative ``difference`` of their outputs."""

    case: str
    dtype: str
    cpu: Measurement
    gpu: Measurement | None = None
    difference: float | None = None

    @property
    def failures(self) -> list[str]:
        """A line for each device that failed."""
        failed = (one for one in (self.gpu, self.cpu) if one is not None and one.failure)
        return [f"{self.case}, {self.dtype}, on {one.device}: {one.failure}" for one in failed]

    def cells(self) -> dict[str, str]:
        """Return its row of the table, by heading; "" for what was not measured."""
        gpu, cpu = self.gpu or Measurement(""), self.cpu
        errors = {"GPU error": gpu.error, "CPU error": cpu.error, "allowed": cpu.allowed_error}
        errors["GPU-CPU"] = self.difference
        rates = {"GPU GFLOP/s": gpu.rate, "CPU GFLOP/s": cpu.rate}
        return {
            "case": self.case,
            "dtype": self.dtype,
            "kernel": f"{gpu.device} {gpu.kernel.rpartition(' ')[2]}".strip(),
            **{name: "" if error is None else f"{error:.1e}" for name, error in errors.items()},
            **{name: "" if rate is None else f"{rate / 1e9:,.1f}" for name, rate in rates.items()},
            "result": "FAILED" if self.failures else "ok",
        }


@dataclass(frozen=True, slots=True)
class DeviceReport:
    """The machine and all results. ``gpu_unusable``: CuPy is installed, but no GPU can compute."""

    machine: MachineReport
    results: tuple[CaseResult, ...]
    gpu_unusable: bool

    @property
    def passed(self) -> bool:
        """Whether every device that should compute did so within the allowed errors."""
        return not self.gpu_unusable and not any(result.failures for result in self.results)

    def __str__(self) -> str:
        rows = [result.cells() for result in self.results]
        columns = [[name, *(row[name] or "-" for row in rows)] for name in rows[0] if any(row[name] for row in rows)]
        padded = [[cell.ljust(max(map(len, column))) for cell in column] for column in columns]
        table = ["  ".join(line).rstrip() for line in zip(*padded, strict=True)]
        failures = [line for result in self.results for line in result.failures]
        good = sum(not result.failures for result in self.results)
        verdict = f"{'PASSED' if self.passed else 'FAILED'}: {good} of {len(rows)} cases agree with float64."
        if not any(result.gpu for result in self.results):
            verdict += " No GPU was checked; the top of this report says why."
        return "\n".join([str(self.machine), "", *table, "", _LEGEND, *failures, verdict])

    def to_json(self) -> str:
        """Return the report as strict JSON, in which NaN and infinities are text."""
        fields = {"passed": self.passed, **asdict(self.machine), "results": [asdict(one) for one in self.results]}
        return json.dumps(json.loads(json.dumps(fields), parse_constant=str))
