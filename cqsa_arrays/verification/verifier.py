"""The checks that ``verify`` and ``compare`` make of an operation, in their general form."""

from __future__ import annotations

from ..calls.request import Request
from ..engine import Inputs
from ..planner.reduction import Reduction
from .attention_recomputation import PathComparison
from .checks import Computation, RowChoice, Runs, StoredArrays, check_outputs
from .error_report import ErrorReport
from .finished_rows import check_finished_rows
from .output_differences import OutputComparison
from .outputs_report import OutputsReport
from .recomputed_rows import compare_recomputed_rows
from .tolerance import Report


class Verifier:
    """Checks the results of any reduction against its ``reference``.

    An operation with bounds or reports of its own has a subclass, which ``verifiers.py`` lists.
    """

    def compared_outputs(self, reduction: Reduction) -> tuple[str, ...]:
        """Return the names of the arrays by which two output files are compared."""
        return reduction.returns

    def check_rows(
        self, computation: Computation, outputs: Inputs, rows: RowChoice, *, seed: int | None = None,
        tolerance: float | None = None, progress: bool | None = False, arrays: StoredArrays | None = None,
    ) -> ErrorReport | OutputsReport:  # fmt: skip
        """Compare the chosen ``rows`` of finished ``outputs`` with float64.

        ``arrays`` are the same outputs as arrays of a file, if they are in one. A report may show the ``seed`` with
        which the rows were chosen.
        """
        return check_outputs(computation, outputs, rows, tolerance=tolerance, progress=progress, arrays=arrays)

    def check_unfinished(
        self, request: Request, *, rows: int, seed: int, tolerance: float | None, progress: bool
    ) -> Report:
        """Compare sampled rows that the unfinished job of ``request`` has committed with float64."""
        return check_finished_rows(request, rows, seed, tolerance, progress)

    def compare_with_device(
        self, computation: Computation, outputs: Inputs, arrays: StoredArrays, *, device: str, runs: Runs,
        seed: int,
    ) -> OutputComparison | PathComparison:  # fmt: skip
        """Recompute the ``runs`` of rows on ``device``, and compare them and the stored rows with float64.

        ``arrays`` are the inputs and outputs of the file. A report may show the ``seed`` of the runs.
        """
        return compare_recomputed_rows(computation, outputs, arrays, device, runs)
