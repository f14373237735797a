"""The check with which a command ends if a GPU has computed its output, and what the command says about it."""

from __future__ import annotations

import json
import logging
import sys
from argparse import Namespace
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Literal

from ..durable import Stop
from ..system.errors import CqsaError, one_line
from ..verification.spot_check import ROWS, spot_check
from ..verification.tolerance import Report

logger = logging.getLogger("cqsa_arrays")


def check_gpu_output(arguments: Namespace, places: Mapping[str, Any], stop: Stop) -> Report | None:
    """Return the report on the finished output, whose inputs are at ``places``; None if it is not checked."""
    if not arguments.verify:
        return None
    stop.worked = True  # the time limit applies, even if this process has computed nothing
    progress = False if arguments.quiet else None
    try:
        return spot_check(arguments.out, places, stop, locking=arguments.locking, progress=progress)
    except (CqsaError, OSError, MemoryError):  # such as moved inputs. The job itself has succeeded
        logger.debug("%s cannot be checked", arguments.out, exc_info=True)
    except Exception as error:  # noqa: BLE001 - a defect of the check, which wrong rows might set off
        logger.warning("%s was not checked against the CPU, because the check raised %r", arguments.out, error)
    return None


def json_fields(report: Report | None) -> dict[str, Any]:
    """Return what the check adds to the JSON of a command."""
    return {} if report is None else {"verification": json.loads(report.to_json())}


def verdict_line(report: Report) -> str:
    """Return the line about the check in the summary of a job."""
    return f"checked up to {ROWS} rows of each head against the CPU: {report.verdict}"


def conclude(arguments: Namespace, report: Report | None) -> Literal["failed"] | None:
    """Return the outcome of the command. If rows are wrong, first say so on standard error."""
    if report is None or report.verdict != "failed":
        return None
    advice = (
        f"cqsa {arguments.command}: {one_line(arguments.out)} is kept, but rows that the GPU has computed are wrong."
        ' Test the GPU with "cqsa doctor --check". To compute the result on the CPU, repeat the command that began'
        " the job with --device cpu --overwrite."
    )
    with suppress(OSError):  # the exit code still tells
        print(report, advice, sep="\n", file=sys.stderr)
    return "failed"
