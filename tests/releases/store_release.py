"""Store what a release offers and writes, for the tests of this folder.

    PYTHONPATH=CHECKOUT python tests/releases/store_release.py COMMIT

``stored/COMMIT.json`` gets its public names, arguments and flags, and ``stored/COMMIT.names`` their modules.
``stored/COMMIT.tar.xz`` gets its examples, and a folder for each of ``JOBS``: the inputs, the output ``finished.h5`` of
a whole run, and the stopped job of ``out.h5``.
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

import cqsa_arrays as cqsa

STORED = Path(__file__).parent / "stored"
RELEASES = sorted(path.stem for path in STORED.glob("*.json"))
INPUTS = [f"qkv.h5:/{name}" for name in "qkv"]
PLAIN_AVX2 = {"NUMBA_CPU_NAME": "haswell", "NUMBA_CPU_FEATURES": "+avx,+avx2,+fma"}  # as in conftest.py
JOBS = {
    "cqs-1": {"chunks": 7, "lanes": 1},
    "cqs-3": {"chunks": 7, "lanes": 3},
    "rectangular-1": {"cover": "rectangular", "lanes": 1},
    "rectangular-3": {"cover": "rectangular", "lanes": 3},
}
# What the documentation and the examples of releases use besides ``cqsa_arrays.__all__``.
OTHER_NAMES = {
    "demo": ["DemoReport", "MemoryReport", "SignalReport", "load_recording", "run_demo"],
    "demo.plots": ["main"],
    "distributed": ["Forecast", "attend", "forecast", "run"],
    "errors": ["CqsaError", "DeviceMemoryError"],
    "masks": ["Full"],
    "plotting.cover": ["draw_cover"],
    "plotting.lanes": ["draw_lanes"],
    "plotting.masks": ["draw_biases", "draw_masks"],
    "plots": ["draw_cover", "main"],
    "reference": ["reference_rows", "sample_rows"],
    "storage": ["InputSpec", "as_source", "describe", "make_inputs"],
    "testing": ["check_input", "check_output"],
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


def public_names():
    public = {name: getattr(cqsa, name) for name in cqsa.__all__}
    for module, names in OTHER_NAMES.items():
        with suppress(ModuleNotFoundError):  # of a later release
            members = import_module(f"cqsa_arrays.{module}")
            public |= {f"{module}.{name}": getattr(members, name) for name in names if hasattr(members, name)}
    return public


def interface():
    """Map every public name to its parameters, and every command to its flags and their choices."""
    public = public_names()
    for name, value in list(public.items()):
        if inspect.isclass(value):
            members = {*dir(value), *getattr(value, "__dataclass_fields__", ())} - set(dir(OSError))
            public |= {f"{name}.{member}": getattr(value, member, None) for member in members if member[0] != "_"}
        elif hasattr(value, "plan"):
            public[f"{name}.plan"] = None  # it takes the arguments of its operation
    offered = {name: parameters(value) for name, value in public.items()}
    parser = import_module("cqsa_arrays.cli.parser").build_parser()
    [commands] = (action.choices for action in parser._actions if isinstance(action, argparse._SubParsersAction))
    for name, command in commands.items():
        flags = command._option_string_actions
        choices = (f"{flag} {choice}" for flag, action in flags.items() for choice in action.choices or ())
        offered[f"cqsa {name}"] = sorted([*flags, *choices])
    return dict(sorted(offered.items()))


def definitions():
    """Return the "module:name" by which pickles know the public functions, classes and their subclasses."""
    classes, pending = set(), [value for value in public_names().values() if inspect.isclass(value)]
    while pending:
        classes.add(one := pending.pop())
        pending += one.__subclasses__()
    values = [*classes, *filter(inspect.isfunction, public_names().values())]
    names = {f"{one.__module__}:{one.__name__}" for one in values}
    with suppress(ModuleNotFoundError):  # and the earlier modules that the release still offers
        names |= {f"cqsa_arrays.{old}" for old in import_module("cqsa_arrays.system.moved").MOVED}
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
    from cqsa_arrays.durable.checkpoint import LaneCheckpoint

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
    options = {**options, "checkpoint_s": 0}
    points = attend("out.h5", options, causal=True)
    os.rename("out.h5", "finished.h5")
    # In the second head; with three lanes, one is done, one is begun and one is not.
    attend("out.h5", options, points * 3 // 5, causal=True)


def main(commit):
    os.environ.update(PLAIN_AVX2)
    (STORED / f"{commit}.names").write_text("".join(f"{name}\n" for name in definitions()))
    lines = (f"{json.dumps(name)}: {json.dumps(value)}" for name, value in interface().items())
    (STORED / f"{commit}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")
    with tarfile.open(STORED / f"{commit}.tar.xz", "w:xz") as archive:
        archive.add(Path(cqsa.__file__).parents[1] / "examples", "examples")
        for name, options in JOBS.items():
            with TemporaryDirectory() as folder, chdir(folder):
                store_job(options)
                archive.add(".", name)
                archive.inodes.clear()  # or files of the next folder become links to these


if __name__ == "__main__":
    main(sys.argv[1])
