"""Warn that a check is about to read an older result, which stays in place until ``overwrite`` has replaced it."""

from __future__ import annotations

import logging
import os
from contextlib import suppress

from ...durable.records.call_record import is_unfinished
from ...durable.status import call_status
from ...storage import target_of
from ...system.errors import CqsaError

logger = logging.getLogger("cqsa_arrays")


def note_unfinished_replacement(path: str) -> None:
    """Warn if the file ``path`` exists, although a job that writes it is unfinished."""
    with suppress(CqsaError, OSError):  # a damaged job must not keep the file from being checked
        if not os.path.exists(path) or not is_unfinished(target_of(path)):
            return
        progress = ""
        with suppress(CqsaError, OSError):  # nor must it hide the warning
            status = call_status(path)
            if status.finished:
                return
            progress = f" ({100 * status.share:.2f}% done)"
        logger.warning(
            "%s is an older result: the job that will replace it is unfinished%s. Finish that job, and check again",
            path, progress,
        )  # fmt: skip
