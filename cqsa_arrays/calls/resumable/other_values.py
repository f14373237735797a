"""Warn if a call continues a job, or returns its output, although the caller's function holds other values now."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from ...durable.records.job_record import HELD_VALUES_HASH
from ...storage import describe
from ...system.errors import CqsaError
from ..request import Request, unfinished_job

logger = logging.getLogger("cqsa_arrays")

_START_OVER = "Options(restart=True, overwrite=True)"


@contextmanager
def comparing_held_values(request: Request) -> Iterator[None]:
    """Warn once if the durable call in this block has another ``held_values_hash`` than its job or its output.

    Only the caller's process uses it, so that workers stay quiet.
    """
    if not request.held_values_hash:
        yield
        return
    has_warned = _warn_if_other(request, _hash_of_job(request))  # before the work, which may take days
    yield
    if not has_warned:  # the output was finished already, or another process has begun the job meanwhile
        _warn_if_other(request, _hash_of_output(request))


def _hash_of_job(request: Request) -> str:
    """Return the hash of the unfinished job; "" if there is none, or if the call will refuse it."""
    with suppress(CqsaError):  # the call itself reports a damaged record
        job = unfinished_job(request)
        if job is not None and job.request.get("reduction") == request.reduction.to_dict()["reduction"]:
            return job.held_values_hash
    return ""


def _hash_of_output(request: Request) -> str:
    attributes = describe(request.out, locking=request.locking).attributes
    return str(attributes.get(HELD_VALUES_HASH, ""))


def _warn_if_other(request: Request, recorded: str) -> bool:
    """Warn if the ``recorded`` hash is not that of the call, and return whether it has. Earlier releases have none."""
    if recorded in ("", request.held_values_hash):
        return False
    logger.warning(
        "the function holds other numbers or text than when the job of %s began: in its defaults, its closure, its"
        " globals or the arguments of a partial. Rows that are finished are not computed again. If these values affect"
        " the result, start over: add %s to the durable call",
        request.out,
        _START_OVER,
    )
    return True
