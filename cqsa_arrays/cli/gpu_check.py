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
from ..verification.spot_check import Skipped, SpotCheck, spot_check

logger = logging.getLogger("cqsa_arrays")


def check_gpu_output(arguments: Namespace, places: Mapping[str, Any], stop: Stop) -> SpotCheck | Skipped | None:
    """Check the finished output, whose inputs are at ``places``. Return None if it needs no check."""
    if not arguments.verify:
        return None
    stop.worked = True  # the time limit applies, even if this process has computed nothing
    progress = False if arguments.quiet else None
    try:
        check = spot_check(arguments.out, places, stop, locking=arguments.locking, progress=progress)
    except (CqsaError, OSError, MemoryError) as error:  # such as moved inputs. The job itself has succeeded
        logger.debug("%s cannot be checked", arguments.out, exc_info=True)
        check = Skipped(one_line(str(error)) or "there is too little memory")
    except Exception as error:  # noqa: BLE001 - a defect of the check, which wrong rows might set off
        logger.warning("%s was not checked against the CPU, because the check raised %r", arguments.out, error)
        return Skipped(f"the check raised {type(error).__name__}")
    if arguments.quiet and check is not None and _is_inconclusive(check):  # no summary will tell
        out = one_line(arguments.out)
        logger.warning("%s: %s; check it: cqsa verify %s", out, summary_line(check), out)
    return check


def _is_inconclusive(check: SpotCheck | Skipped) -> bool:
    return isinstance(check, Skipped) or check.report.verdict == "undetermined"


def json_fields(check: SpotCheck | Skipped | None) -> dict[str, Any]:
    """Return what the check adds to the JSON of a command."""
    if check is None:
        return {}
    if isinstance(check, Skipped):
        return {"verification_skipped": check.reason}
    return {"verification": json.loads(check.report.to_json())}


def summary_line(check: SpotCheck | Skipped) -> str:
    """Return the line about the check in the summary of a job."""
    if isinstance(check, Skipped):
        return f"not checked against the CPU: {check.reason}"
    heads = "each head" if check.heads == check.all_heads else f"{check.heads:,} of the {check.all_heads:,} heads"
    return f"checked up to {check.rows} rows of {heads} against the CPU: {check.report.verdict}"


def conclude(arguments: Namespace, check: SpotCheck | Skipped | None) -> Literal["failed"] | None:
    """Return the outcome of the command. If rows are wrong, first say so on standard error."""
    if not isinstance(check, SpotCheck) or check.report.verdict != "failed":
        return None
    advice = (
        f"cqsa {arguments.command}: {one_line(arguments.out)} is kept, but rows that the GPU has computed are wrong."
        ' Test the GPU with "cqsa doctor --check". To compute the result on the CPU, repeat the command that began'
        " the job with --device cpu --overwrite."
    )
    with suppress(OSError):  # the exit code still tells
        print(check.report, advice, sep="\n", file=sys.stderr)
    return "failed"
