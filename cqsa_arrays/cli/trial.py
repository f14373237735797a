"""A trial read of the input files in a child process, because HDF5 crashes or hangs on some damaged files.

A process cannot recover from either; not even Ctrl-C ends a loop inside HDF5. Only the command does this: a library
must not fork its caller.
"""

from __future__ import annotations

import os
import signal
from argparse import Namespace
from collections.abc import Callable, Iterator
from functools import partial

from ..planner import INPUTS
from ..system.errors import StorageError
from .parser import input_references

CPU_SECONDS = 60
"""Limit on processor time, without waits for the disk. Reading the structure of 100,000 data sets takes a quarter."""

# Signals that mean that the file made HDF5 fail. Others come from outside.
CRASHES = (signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT, signal.SIGFPE, signal.SIGILL, signal.SIGXCPU)


def try_inputs(arguments: Namespace) -> None:
    """Raise StorageError, naming the file, if reading an input of the command would crash or hang this process."""
    for place, read in _first_reads(arguments):
        run_in_child(place, read)


def _first_reads(arguments: Namespace) -> Iterator[tuple[str, Callable[[], object]]]:
    """Yield the name of each input file, and the function by which the command reads it first."""
    from ..proof.verification import opened_inputs
    from ..storage import dataset, describe, split_reference

    named = {name: getattr(arguments, name, None) for name in INPUTS} | dict(getattr(arguments, "inputs", None) or ())

    def first_read(reference: str) -> tuple[str, Callable[[], object]]:
        follow_links = getattr(arguments, "follow_links", False)
        return reference, lambda: dataset(reference, locking=arguments.locking, follow_links=follow_links)

    if arguments.command == "info":
        yield arguments.path, lambda: describe(arguments.path, locking=arguments.locking)
    elif arguments.command == "verify":
        named["mask"] = arguments.mask
        yield arguments.path, lambda: opened_inputs(arguments.path, arguments.locking, named, "structure")
    elif arguments.command in ("resume", "lane"):
        yield from (first_read(one) for one in (*named.values(), *(arguments.mask or ())) if one is not None)
    elif arguments.command == "compare" and arguments.device is not None:
        yield arguments.result, lambda: opened_inputs(arguments.result, arguments.locking, depth="structure")
    elif arguments.command == "compare":
        yield from (first_read(one) for one in (arguments.result, arguments.reference) if one is not None)
        for one in filter(None, (arguments.result, arguments.reference)):  # an output names further files
            yield one, partial(opened_inputs, one, arguments.locking, depth="structure")
    elif arguments.command == "convert":
        yield from (first_read(one) for one in (arguments.source, *named.values()) if one is not None)
    elif hasattr(arguments, "arrays"):
        yield from map(first_read, input_references(arguments).values())
        yield from (first_read(one) for one in (arguments.mask, arguments.bias) if one is not None)
        if forward := getattr(arguments, "forward", None):
            yield forward, lambda: describe(split_reference(forward)[0], locking=arguments.locking)


def run_in_child(place: str, read: Callable[[], object]) -> None:
    """Call ``read`` in a child process. Raises StorageError, naming ``place``, if the child crashes or hangs.

    The result and exceptions of ``read`` are ignored: the caller will read the file again.
    """
    import h5py  # noqa: F401 - once here, not in every child

    child = os.fork()
    if child == 0:
        try:
            _prepare_child()
            read()
        finally:
            os._exit(0)
    try:
        _, status = os.waitpid(child, 0)
    except BaseException:  # interrupted
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        raise
    code = os.waitstatus_to_exitcode(status)
    if -code in CRASHES:
        failure = "hangs" if -code == signal.SIGXCPU else f"crashes ({signal.Signals(-code).name})"
        remedy = "Restore it from a copy, or write it again."
        raise StorageError(f"{place} is damaged: HDF5 {failure} while reading its structure. {remedy}")


def _prepare_child() -> None:
    """Let signals end this process at once, silence its output, and limit its processor time to CPU_SECONDS."""
    import faulthandler
    import resource

    faulthandler.disable()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_DFL)
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, 1)
    os.dup2(null, 2)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_CPU, (CPU_SECONDS, CPU_SECONDS + 1))
