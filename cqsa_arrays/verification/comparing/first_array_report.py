"""The report on two output files that each open as their first array, such as two .npy files."""

from __future__ import annotations

from dataclasses import dataclass, field, fields, replace
from textwrap import indent

from ...system.pickles import defaults_for_new_base_fields
from ..reports.error_report import ErrorReport
from ..reports.tolerance import Verdict
from .output_differences import OutputComparison


@defaults_for_new_base_fields
@dataclass(frozen=True, slots=True, repr=False)
class FirstArrayReport(ErrorReport):
    """The `Report` of `compare` for two .npy outputs, or for outputs of one array in Zarr or safetensors.

    It also has the attributes of an `ErrorReport`, which describe the first array of the two files. The verdict is that
    of all their arrays.

    .. versionadded:: 0.10.4

    Attributes
    ----------
    comparison : OutputComparison
        The comparison of all arrays, as for two HDF5 files.
    """

    comparison: OutputComparison = field(kw_only=True)

    @classmethod
    def of(cls, first: ErrorReport, comparison: OutputComparison) -> FirstArrayReport:
        """Join the errors of the ``first`` array and the ``comparison`` of all."""
        errors = {one.name: getattr(first, one.name) for one in fields(first)}
        errors["origins"] = comparison.origins
        return cls(**errors, comparison=comparison)

    @property
    def verdict(self) -> Verdict:
        return self.comparison.verdict

    def __str__(self) -> str:
        comparison = str(replace(self.comparison, origins=()))
        lines = self._lines()
        if self._verdict_of_errors() != self.verdict:
            lines[0] += " of the first array, which does not decide alone"
        lines.append("  These figures describe the first array. The verdict is that of all arrays:")
        lines.append(indent(comparison, "  "))
        lines += [f"  {origin}" for origin in self.origins]
        return "\n".join(lines)
