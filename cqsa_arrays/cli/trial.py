"""A trial read of the input files in a child process, because HDF5 crashes or hangs on some damaged files.

A process cannot recover from either; not even Ctrl-C ends a loop inside HDF5. Only the command does this: a library
must not fork its caller. Windows cannot fork, and goes without the trial.
"""

from __future__ import annotations

import logging
from argparse import Namespace
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from ..planner import INPUTS
from ..storage import dataset, describe, split_reference
from ..system.errors import StorageError, thread_error
from ..system.platforms import host
from ..verification.api import opened_inputs
from .parser import has_declared_inputs, input_references

CPU_SECONDS = 60
"""Limit on processor time, without waits for the disk. Reading the structure of 100,000 datasets takes a quarter."""


def try_inputs(arguments: Namespace) -> None:
    """Raise StorageError, naming the file, if reading an input of the command would crash or hang this process."""
    given = vars(arguments)
    named = {name: given.get(name) for name in INPUTS} | dict(given.get("inputs") or ())
    locking = given.get("locking")
    follow_links = given.get("follow_links", False)
    if arguments.command == "verify":  # its inputs are found through the output
        named["mask"] = arguments.mask
        return run_in_child(arguments.path, partial(opened_inputs, arguments.path, locking, named, "structure"))
    described = arguments.path if arguments.command == "info" else given.get("forward")
    if described:  # the command reads the structure of this whole file
        run_in_child(
            described, lambda: describe(split_reference(described)[0], locking=locking, follow_links=follow_links)
        )
    if "arrays" in given and not has_declared_inputs(arguments):
        named |= input_references(arguments)
    masks = given.get("mask") or ()
    compared = [given[name] for name in ("result", "reference") if given.get(name)]
    references = list(filter(None, dict.fromkeys((*named.values(), *masks, given.get("source"), *compared))))
    try_each(references, partial(dataset, locking=locking, follow_links=follow_links))
    for output in compared:  # an output names its inputs, which may be read too
        run_in_child(output, partial(opened_inputs, output, locking, depth="structure"))


def try_each(places: Sequence[str], read: Callable[[str], object]) -> None:
    """Like ``run_in_child`` for each of the ``places``. If all are sound and quick to read, one child is enough."""

    def read_all() -> None:
        for place in places:
            with suppress(Exception):
                read(place)

    if len(places) > 1:
        with suppress(StorageError):  # the children below name the place, or have more time
            return run_in_child(places[0], read_all, cpu_seconds=1)
    for place in places:
        run_in_child(place, partial(read, place))


def run_in_child(place: str, read: Callable[[], object], cpu_seconds: int | None = None) -> None:
    """Call ``read`` in a child process. Raises StorageError, naming ``place``, if the child crashes or hangs.

    Raises ThreadError if the system refuses the child.

    The result and exceptions of ``read`` are ignored: the caller will read the file again.
    """
    from ..storage.h5 import stored  # noqa: F401 - with h5py and the other readers: once here, not in every child

    def read_quietly() -> None:
        logging.disable(logging.WARNING)  # the caller will log the same warnings
        read()

    try:
        failure = host.failure_in_child(read_quietly, cpu_seconds or CPU_SECONDS)
    except BlockingIOError as error:  # EAGAIN from fork
        raise thread_error(f"a new process for a trial read of {place}") from error
    if failure is not None:
        remedy = "Restore it from a copy, or write it again."
        raise StorageError(f"{place} is damaged: HDF5 {failure} while reading its structure. {remedy}")
