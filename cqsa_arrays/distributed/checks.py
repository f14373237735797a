"""Check a call in the caller's process as a local call does, and let the caller see the warnings of a worker."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import replace

from ..calls.checks.likely_mistakes import check_likely_mistakes
from ..calls.passes import check_call
from ..calls.prepare import checked_request
from ..calls.request import Pass, Request
from ..storage import unconverted
from ..storage.arguments.pairing import Axis, axes_of
from ..system.errors import ArgumentError

logger = logging.getLogger("cqsa_arrays")

_HELD_WARNINGS: ContextVar[list[str] | None] = ContextVar("held_warnings", default=None)


def checked_passes(request: Request, stack: ExitStack) -> list[Pass]:
    """Refuse the arguments of ``request``, or warn of them, as a local call does. ``stack`` closes the inputs.

    Inputs that a local call would reorder are refused too. No device is chosen, because this machine need not be like
    those of the workers.
    """
    request = checked_request(replace(request, device="cpu", dry_run=True))
    passes = check_call(request, stack, compares_devices=False)
    _refuse_reordered_inputs(passes)
    check_likely_mistakes(request, passes)
    return passes


def _refuse_reordered_inputs(passes: Sequence[Pass]) -> None:
    """Raise ArgumentError for an input that a local call reorders by its labels. Workers read files as they are."""
    for checked in passes:
        for name, source in checked.inputs.named.items():
            for letter in unconverted(source).positions:
                array = checked.request.arguments[name]
                raise _reordering_error(array.role, axes_of(array)[source.layout.name.index(letter)])


def _reordering_error(argument: str, axis: Axis) -> ArgumentError:
    labels = "labels" if axis.name is None else f"labels of {axis.name!r}"
    if axis.labels.nlevels > 1:
        labels += f", with the levels {tuple(axis.labels.names)},"
    found = f"{labels} in another order than in the other inputs"
    sentence = f"its {labels} are in another order than in the other inputs, and a cluster does not reorder them"
    remedy = "Reorder it first, with reindex."
    return ArgumentError(argument, found, "the same order, on a cluster", remedy, sentence=sentence)


@contextmanager
def holding_warnings() -> Iterator[list[str]]:
    """Yield a list that receives the warnings of this thread, in place of the log."""
    logger.addFilter(_hold)  # it is added once, and stays: other threads may be in such a block
    messages: list[str] = []
    token = _HELD_WARNINGS.set(messages)
    try:
        yield messages
    finally:
        _HELD_WARNINGS.reset(token)


def _hold(record: logging.LogRecord) -> bool:
    """Keep a warning if this thread holds them. Return whether to log the record."""
    messages = _HELD_WARNINGS.get()
    if messages is None or record.levelno != logging.WARNING:
        return True
    messages.append(record.getMessage())
    return False
