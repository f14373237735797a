"""The report on the differences between two results of an operation."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from textwrap import indent

from ...system.pickles import defaults_for_new_fields
from ...system.units import counted
from ..reports.error_report import ErrorReport
from ..reports.outputs_report import OutputErrors, OutputsReport, coverage_lines_of, worst_place
from ..reports.tolerance import HEADINGS, Report, Verdict, worst_verdict


@defaults_for_new_fields
@dataclass(frozen=True, slots=True, repr=False)
class OutputComparison(Report):
    """The `Report` of `compare` for two output files.

    Attributes
    ----------
    subject : str
        A description of what was compared.
    differences : tuple of OutputErrors
        The differences between the two files, for each output array.
    checks : mapping of str to Report
        If the files differ by more than the tolerance, the check of each file against a float64 reference. These checks
        then decide the verdict.
    note : str
        An explanation of the result, if it needs one.
    unchecked : int
        The number of differing rows that these checks left out. If there are any, the comparison does not pass.
    ties : int
        For `top_k`, the number of rows in which only keys with nearly equal scores have changed places. They do not
        count as differences.
    origins : tuple of str
        A line for each file that names the device and the kernel that computed it.
    """

    subject: str
    differences: tuple[OutputErrors, ...]
    checks: Mapping[str, ErrorReport | OutputsReport]
    note: str = ""
    unchecked: int = 0
    ties: int = 0
    origins: tuple[str, ...] = ()

    @property
    def verdict(self) -> Verdict:
        """The checks decide, if there are any. But a row that differs and is not checked never passes."""
        if self.checks:
            of_unchecked: Verdict = "undetermined" if self.unchecked else "passed"
            return worst_verdict([of_unchecked, *(check.verdict for check in self.checks.values())])
        return worst_verdict(output.verdict for output in self.differences)

    def __str__(self) -> str:
        lines = [f"{HEADINGS[self.verdict]}: {self.subject}"]
        noun = "row"
        for output in self.differences:
            noun, place = worst_place(output)
            worst = f"; worst {noun} {output.worst_share:.2g} times the tolerance {place}" if output.worst_share else ""
            beyond = output.failed + output.undetermined
            lines.append(
                f"  /{output.name:<10} relative difference {output.frobenius:.2g}, {beyond} of"
                f" {output.rows} {noun}s beyond the tolerance{worst}"
            )
        lines += coverage_lines_of(self.differences)
        if self.ties:
            lines.append(f"  In {counted(self.ties, noun)}, only keys of nearly equal scores have changed places.")
        if self.unchecked:
            lines.append(
                f"  Too many {noun}s differ: {self.unchecked} of them were not checked against float64."
                f" To check them, verify all {noun}s of both files."
            )
        if self.note:
            lines.append(f"  {self.note}")
        lines += [indent(f"{name}: {report}", "  ") for name, report in self.checks.items()]
        lines += [f"  {origin}" for origin in self.origins]
        return "\n".join(lines)
