"""Verify an unfinished job by what it has committed so far."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from ..calls.arguments import check_depth, checked_integer
from ..calls.options import Options
from ..calls.resumable.share import resumed
from ..durable import Depth, stored_request
from ..storage import Locking, target_of
from ..system.errors import ArgumentError
from .files.changed_inputs import refuse_edited_inputs, with_input_note
from .files.grid_reports import with_grid
from .reports.tolerance import Report
from .sampling.in_memory import NO_LIMIT
from .unfinished.attention_partial import check_saved_attention
from .unfinished.finished_rows import check_finished_rows


def verify_partial(
    path: str | os.PathLike[str],
    *,
    rows: int | None = 256,
    seed: int = 0,
    tolerance: float | None = None,
    locking: Locking = None,
    check_inputs: str = "sampled",
    q: Any = None,
    k: Any = None,
    v: Any = None,
    bias: Any = None,
    mask: Any = None,
    progress: bool = False,
    inputs: Mapping[str, Any] | None = None,
) -> Report:
    """Compare sampled rows of the unfinished job of ``path`` with float64.

    A few ranges of rows of each lane, of at most 64 lanes, are sampled with ``seed``. Their finished rows are read from
    the file, and the outputs of earlier passes are checked too. This gives an ``OutputsReport``. Attention gives a
    ``PartialReport``, with about ``rows`` rows per lane. Its saved states are checked over the keys seen so far.
    It always takes a sample, so ``rows=None`` is refused.

    ``tolerance`` replaces the error allowed for the output, as in ``verify``, and ``locking`` the setting of the job.
    Inputs are found, named and compared as in ``verify``. ``progress`` shows a bar for each check that takes long.

    Raises ArgumentError if there is no unfinished job, or it has committed nothing that can be checked. Raises
    StorageError if its files are damaged, or change while they are read.
    """
    check_depth(check_inputs)
    if rows is None:
        sentence = "only a sample of an unfinished job can be checked"
        remedy = "Leave it out, or verify the finished output."
        raise ArgumentError("rows", "all rows", "a number of rows", remedy, sentence=sentence)
    rows = checked_integer(rows, "rows", 1, "256 rows are enough to find a systematic error.")
    seed = checked_integer(seed, "seed", 0, "Leave it out for 0.")
    path = target_of(os.fspath(path))
    named = {"q": q, "k": k, "v": v, "bias": bias, "mask": mask, **(inputs or {})}
    depth: Depth = "full" if check_inputs == "full" else "sampled"
    # Restore the job's request only to open its inputs. Nothing runs, so it needs neither its GPU nor its budget.
    request = resumed(path, device="cpu", memory=NO_LIMIT, options=Options(locking=locking), named=named, depth=depth)
    request = replace(request, dry_run=True)
    # The saved states of attention can be checked like finished rows.
    check = check_saved_attention if request.reduction.kind == "attention" else check_finished_rows
    report = check(request, rows, seed, tolerance, progress)
    _, records, _ = stored_request(path)
    if report.passed and depth != "full":  # a full check has compared the hashes already
        refuse_edited_inputs(records, request.arrays, f"the job of {path}", written_ns=None)
    if report.verdict == "failed":
        report = with_input_note(report, records, request.arrays, f"the job of {path}", written_ns=None)
    return with_grid(report, request.argument("q").given)
