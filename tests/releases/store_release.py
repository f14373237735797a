"""Store what a release offers and writes, for the tests of this folder.

    PYTHONPATH=CHECKOUT:tests python tests/releases/store_release.py COMMIT [--no-jobs]

``stored/COMMIT.json`` gets the names and arguments that its reference lists, and the flags of its commands. A class
that users do not construct has null for its arguments. Delete the file of the release before.
``stored/COMMIT.names`` gets the paths that pickles of these functions and classes contain.
``stored/COMMIT.tar.xz`` gets its examples, and a folder for each of ``JOBS``: the inputs, the output ``finished.h5`` of
a whole run, and the stopped job of ``out.h5``. Pass ``--no-jobs`` if these are as in the release before.
"""

from __future__ import annotations

import argparse
import inspect
import json
import os
import sys
import tarfile
from bisect import bisect_left
from contextlib import chdir, suppress
from importlib import import_module
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import h5py
import numpy as np
from support.api_reference import entries

import cqsa_arrays as cqsa

STORED = Path(__file__).parent / "stored"
RELEASES = sorted(path.stem for path in STORED.glob("*.names"))
RELEASES_WITH_JOBS = [release for release in RELEASES if (STORED / f"{release}.tar.xz").exists()]
INPUTS = [f"qkv.h5:/{name}" for name in "qkv"]
PLAIN_AVX2 = {"NUMBA_CPU_NAME": "haswell", "NUMBA_CPU_FEATURES": "+avx,+avx2,+fma"}  # as in conftest.py
JOBS = {
    "cqs-1": {"chunks": 7, "lanes": 1},
    "cqs-3": {"chunks": 7, "lanes": 3},
    "rectangular-1": {"cover": "rectangular", "lanes": 1},
    "rectangular-3": {"cover": "rectangular", "lanes": 3},
}


def parameters(function):
    """The parameters as texts: "*name" if it is passed by keyword only, "name=" if it is optional."""
    with suppress(TypeError, ValueError):
        return [
            "*" * (one.kind == one.KEYWORD_ONLY) + one.name + "=" * (one.default is not one.empty)
            for one in inspect.signature(function).parameters.values()
            if one.name != "self" and one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)
        ]
    return []


def command_flags():
    """Map every command, as "cqsa NAME", to its flags and their choices."""
    parser = import_module("cqsa_arrays.cli.parser").build_parser()
    [commands] = (action.choices for action in parser._actions if isinstance(action, argparse._SubParsersAction))
    offered = {}
    for name, command in commands.items():
        flags = command._option_string_actions
        choices = (f"{flag} {choice}" for flag, action in flags.items() for choice in action.choices or ())
        offered[f"cqsa {name}"] = sorted([*flags, *choices])
    return offered


def interface():
    """Map what the reference lists to its parameters, and every command to its flags and their choices."""
    offered = command_flags()
    for entry in entries():
        offered[entry.name] = parameters(entry.value) if entry.shows_arguments else None
        for member in entry.members:
            offered[f"{entry.name}.{member}"] = parameters(getattr(entry.value, member))
        for attribute in entry.attributes:
            if hasattr(entry.value, attribute) or attribute in getattr(entry.value, "__dataclass_fields__", ()):
                offered[f"{entry.name}.{attribute}"] = []
        if hasattr(entry.value, "request"):  # an operation
            offered[f"{entry.name}.plan"] = []  # it takes the arguments of its operation
    return dict(sorted(offered.items()))


def definitions():
    """Return the "module:name" by which pickles refer to the listed functions and classes, and to their subclasses."""
    listed = [entry.value for entry in entries()]
    values = set(filter(inspect.isfunction, listed))
    pending = list(filter(inspect.isclass, listed))
    while pending:
        cls = pending.pop()
        values.add(cls)
        pending += cls.__subclasses__()
    names = {f"{value.__module__}:{value.__name__}" for value in values}
    return sorted(name for name in names if name.startswith("cqsa_arrays") and ":_" not in name)


def smallest_budget(plan):
    """Return the least number of bytes for which ``plan`` raises no BudgetError."""

    def fits(memory):
        with suppress(cqsa.BudgetError):
            return bool(plan(memory))
        return False

    return bisect_left(range(1 << 26), True, lo=1, key=fits)


def stopped_at(point, run):
    """Call ``run``, and stop its job at the stopping point with this number. Return how many it has reached."""
    from cqsa_arrays.durable.workers.checkpoint import LaneCheckpoint

    reached, points = LaneCheckpoint.reached, count()

    def counted(checkpoint, *position):
        if next(points) == point:
            checkpoint._stop.ask("stored")
        reached(checkpoint, *position)

    with patch.object(LaneCheckpoint, "reached", counted), suppress(cqsa.JobStopped):
        run()
    return next(points)


def attend(out, options, stop_at=None, **arguments):
    """Run a job within the smallest budget, as ``stopped_at`` does."""
    arguments |= {"out": out, "device": "cpu", "options": cqsa.Options(durable=True, threads=1, **options)}
    memory = smallest_budget(lambda memory: cqsa.plan(*INPUTS, memory=memory, **arguments))
    return stopped_at(stop_at, lambda: cqsa.attention(*INPUTS, memory=memory, **arguments))


def store_job(options):
    with h5py.File("qkv.h5", "w") as file:
        file["q"], file["k"], file["v"] = np.random.default_rng(0).standard_normal((3, 2, 900, 4), "float32")
    options = {**options, "checkpoint": 0}
    points = attend("out.h5", options, causal=True)
    os.rename("out.h5", "finished.h5")
    # In the second head; with three lanes, one is done, one is begun and one is not.
    attend("out.h5", options, points * 3 // 5, causal=True)


def store_interface(commit):
    (STORED / f"{commit}.names").write_text("".join(f"{name}\n" for name in definitions()))
    lines = (f"{json.dumps(name)}: {json.dumps(value)}" for name, value in interface().items())
    (STORED / f"{commit}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


def store_jobs(commit):
    os.environ.update(PLAIN_AVX2)
    with tarfile.open(STORED / f"{commit}.tar.xz", "w:xz") as archive:
        archive.add(Path(cqsa.__file__).parents[1] / "examples", "examples")
        for name, options in JOBS.items():
            with TemporaryDirectory() as folder, chdir(folder):
                store_job(options)
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these


if __name__ == "__main__":
    store_interface(sys.argv[1])
    if "--no-jobs" not in sys.argv:
        store_jobs(sys.argv[1])
