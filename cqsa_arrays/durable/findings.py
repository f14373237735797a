"""Store the order of the points and the near keys with a job, so that other processes need not search again."""

from __future__ import annotations

import secrets
from contextlib import suppress

from ..planner import Plan
from ..skipping.findings import file_checksum
from ..system.disks import remove_if_present
from ..system.platforms import host
from .folder import JobPaths
from .record_file import create_unique


def store_findings(paths: JobPaths, plan: Plan) -> None:
    """Write the findings of the plan's search, unless it has none or the file is intact. Raises OSError.

    All processes write the same bytes, and the job's record has their checksum. So any of them may replace the file.
    """
    verdict = plan.problem.skipping
    if verdict is None or verdict.findings is None:
        return
    with suppress(OSError), open(paths.findings, "rb", opener=host.open_file) as stored:
        if file_checksum(stored) == verdict.checksum:
            return
    temporary = f"{paths.findings}.new-{secrets.token_hex(4)}"
    try:
        with open(create_unique(temporary), "wb") as file:
            verdict.findings.write(file)
            file.flush()
            host.sync_file(file.fileno())
        host.replace(temporary, paths.findings)
    finally:
        remove_if_present(temporary)
