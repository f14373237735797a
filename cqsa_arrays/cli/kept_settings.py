"""Warn of the options of a second ``--prepare`` that the job does not take."""

from __future__ import annotations

import logging
import os
from argparse import Namespace
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from ..durable import stored_request
from ..storage import target_of
from ..system.errors import CqsaError
from ..system.units import parse_bytes, parse_seconds
from ..system.wording import joined_words
from .input_options import flag_of

logger = logging.getLogger("cqsa_arrays")

# The settings that workers take from the job's record. Each function gives one value for all spellings of a setting.
_MEANINGS: dict[str, Callable[[Any], object]] = {
    "memory": partial(parse_bytes, argument="memory"),
    "host_memory": partial(parse_bytes, argument="host_memory"),
    "threads": int,
    "scratch": os.path.realpath,
    "checkpoint": partial(parse_seconds, argument="checkpoint"),
}


def warn_of_kept_settings(arguments: Namespace) -> None:
    """Warn if the job that the command has just prepared keeps other settings than the command gives."""
    with suppress(CqsaError):  # the job is finished
        flags = _dropped_flags(arguments)
        if flags:
            logger.warning(
                "the job of %s was begun earlier and keeps its settings, so its workers will not use the new %s. To"
                " change its settings, add --restart, which discards finished work",
                arguments.out, joined_words(flags),
            )  # fmt: skip


def _dropped_flags(arguments: Namespace) -> list[str]:
    """Return the options that are given, and differ from those of the job. Raises ArgumentError without a job."""
    request, _, _ = stored_request(target_of(arguments.out))
    options = request.get("options", {})
    kept = {**options, "memory": request.get("memory"), "checkpoint": options.get("checkpoint_s")}
    flags = []
    for name, meaning_of in _MEANINGS.items():
        given = getattr(arguments, name)
        if given is None:
            continue
        if kept.get(name) is None or meaning_of(kept[name]) != meaning_of(given):
            flags.append(flag_of(name))
    # These two have defaults, which count as not given.
    if arguments.reads not in ("auto", kept.get("reads")):
        flags.append("--reads")
    if not arguments.skip and kept.get("skip"):
        flags.append("--no-skip")
    return flags
