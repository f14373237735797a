"""Run a call, in as many passes as its reduction needs."""

from __future__ import annotations

from typing import Any

from ..calls.batches import merged_batches
from ..calls.job import prepared
from ..calls.request import Request
from .resumable import run_job


def run_call(request: Request) -> dict[str, Any]:
    """Check, plan and run ``request``, and return its outputs by name."""
    request, restored = merged_batches(request)
    with prepared(request) as job:
        return restored(run_job(job)[0])
