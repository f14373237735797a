"""Tell a report that its rows are the cells of a grid. The checks themselves know only tokens."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from ...storage.grids.naming import grid_dimensions
from ...storage.grids.patches import Patches
from ..comparing.output_differences import OutputComparison
from ..recomputing.attention_recomputation import PathComparison
from ..reports.error_report import ErrorReport
from ..reports.outputs_report import OutputsReport
from ..reports.tolerance import Report
from ..unfinished.attention_partial import PartialReport


def with_grid[AnyReport: Report](report: AnyReport, rows: object) -> AnyReport:
    """Return ``report`` with the grid of its ``rows`` if these are patches, so that its text names cells."""
    if not isinstance(rows, Patches):
        return report
    return _with_fields(report, {"grid": rows.grid, "dimensions": grid_dimensions(rows)})


def _with_fields(report: Any, grid: dict[str, Any]) -> Any:
    """Return ``report`` with the fields in ``grid`` set in each of its parts that names rows."""
    match report:
        case ErrorReport():
            return replace(report, **grid)
        case OutputsReport():
            return replace(report, outputs=tuple(replace(errors, **grid) for errors in report.outputs))
        case OutputComparison():
            differences = tuple(replace(errors, **grid) for errors in report.differences)
            checks = {name: _with_fields(check, grid) for name, check in report.checks.items()}
            return replace(report, differences=differences, checks=checks)
        case PathComparison():
            return replace(report, stored=replace(report.stored, **grid), again=replace(report.again, **grid))
        case PartialReport():
            places = tuple(replace(place, report=replace(place.report, **grid)) for place in report.places)
            return replace(report, places=places)
    return report
