"""The verifiers of attention and of its statistics. Their bounds follow the scores of each row."""

from __future__ import annotations

from ..calls.request import Request
from ..engine import Inputs
from ..planner.reduction import Reduction
from .attention_partial import PartialReport, check_saved_attention
from .attention_recomputation import PathComparison, compare_recomputed_attention
from .attention_rows import attention_reference, compare_rows
from .checks import Computation, RowChoice, Runs, StoredArrays, row_count, tolerance_dtype
from .coverage import out_of
from .error_report import ErrorReport
from .verifier import Verifier


class StatisticsVerifier(Verifier):
    """Checks a softmax by its output "out", and by its log-sum-exp "lse" if the result has one."""

    def check_rows(
        self, computation: Computation, outputs: Inputs, rows: RowChoice, *, seed: int | None = None,
        tolerance: float | None = None, progress: bool | None = False, arrays: StoredArrays | None = None,
    ) -> ErrorReport:  # fmt: skip
        reference = attention_reference(computation.expected(outputs, rows, progress))
        out = computation.output_rows(outputs, arrays, "out", reference.rows)
        lse = None
        if "lse" in outputs.named:
            lse = computation.output_rows(outputs, arrays, "lse", reference.rows)[..., 0]
        dtype = tolerance_dtype(outputs["out"].dtype, computation.dtype, computation.device)
        report = compare_rows(out, lse, reference, dtype, seed=seed, tolerance=tolerance, stored=outputs["out"].dtype)
        return out_of(report, row_count(outputs["out"]))


class AttentionVerifier(StatisticsVerifier):
    """Also checks files and jobs of attention.

    A file holds a softmax state as "out" and "lse". So the saved states of a job can be checked like finished rows.
    """

    def compared_outputs(self, reduction: Reduction) -> tuple[str, ...]:
        return "out", "lse"

    def check_unfinished(
        self, request: Request, *, rows: int, seed: int, tolerance: float | None, progress: bool
    ) -> PartialReport:
        return check_saved_attention(request, rows, seed, tolerance, progress)

    def compare_with_device(
        self, computation: Computation, outputs: Inputs, arrays: StoredArrays, *, device: str, runs: Runs,
        seed: int,
    ) -> PathComparison:  # fmt: skip
        return compare_recomputed_attention(computation, outputs, arrays, device, runs, seed)
