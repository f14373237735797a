"""Store what a release offers and writes, for the tests of this folder.

    PYTHONPATH=CHECKOUT python tests/releases/store_release.py COMMIT

``stored/COMMIT.json`` gets its public names, arguments and flags. ``stored/COMMIT.tar.xz`` gets its examples, and a
folder for each of ``JOBS``: the inputs, the output ``finished.h5`` of a whole run, and the stopped job of ``out.h5``.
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
from pkgutil import iter_modules
from tempfile import TemporaryDirectory
from unittest.mock import patch

import h5py
import numpy as np

import cqsa_arrays as cqsa

STORED = Path(__file__).parent / "stored"
RELEASES = sorted(path.stem for path in STORED.glob("*.json"))
INPUTS = [f"qkv.h5:/{name}" for name in "qkv"]
JOBS = {
    "cqs-1": {"chunks": 7, "lanes": 1},
    "cqs-3": {"chunks": 7, "lanes": 3},
    "rectangular-1": {"cover": "rectangular", "lanes": 1},
    "rectangular-3": {"cover": "rectangular", "lanes": 3},
}
# What the documentation and the examples of releases use besides ``cqsa_arrays.__all__``.
OTHER_NAMES = {
    "demo": ["load_recording"],
    "distributed": ["attend"],
    "errors": ["CqsaError", "DeviceMemoryError"],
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


def interface():
    """Map every public name to its parameters, and every command to its flags and their choices."""
    public = {name: getattr(cqsa, name) for name in cqsa.__all__}
    for module in OTHER_NAMES.keys() & {module.name for module in iter_modules(cqsa.__path__)}:
        members = vars(import_module(f"cqsa_arrays.{module}"))
        public |= {f"{module}.{name}": members[name] for name in OTHER_NAMES[module] if name in members}
    for name, value in list(public.items()):
        if inspect.isclass(value):
            members = {*dir(value), *getattr(value, "__dataclass_fields__", ())} - set(dir(OSError))
            public |= {f"{name}.{member}": getattr(value, member, None) for member in members if member[0] != "_"}
    offered = {name: parameters(value) for name, value in public.items()}
    parser = import_module("cqsa_arrays.cli.parser").build_parser()
    [commands] = (action.choices for action in parser._actions if isinstance(action, argparse._SubParsersAction))
    for name, command in commands.items():
        flags = command._option_string_actions
        choices = (f"{flag} {choice}" for flag, action in flags.items() for choice in action.choices or ())
        offered[f"cqsa {name}"] = sorted([*flags, *choices])
    return dict(sorted(offered.items()))


def attend(out, options, stop_at=None, **arguments):
    """Run a job within the smallest budget, up to stopping point number ``stop_at``. Return how many it has reached."""
    from cqsa_arrays.durable.checkpoint import LaneCheckpoint

    arguments |= {"out": out, "device": "cpu", "options": cqsa.Options(durable=True, threads=1, **options)}
    reached, points = LaneCheckpoint.reached, count()

    def fits(memory):
        with suppress(cqsa.BudgetError):
            return bool(cqsa.plan(*INPUTS, memory=memory, **arguments))
        return False

    def counted(checkpoint, *position):
        if next(points) == stop_at:
            checkpoint._stop.ask("stored")
        reached(checkpoint, *position)

    memory = bisect_left(range(1 << 24), True, lo=1, key=fits)
    with patch.object(LaneCheckpoint, "reached", counted), suppress(cqsa.JobStopped):
        cqsa.attention(*INPUTS, memory=memory, **arguments)
    return next(points)


def store_job(options):
    with h5py.File("qkv.h5", "w") as file:
        file["q"], file["k"], file["v"] = np.random.default_rng(0).standard_normal((3, 2, 900, 4), "float32")
    options = {**options, "checkpoint_s": 0}
    points = attend("out.h5", options, causal=True)
    os.rename("out.h5", "finished.h5")
    # In the second head; with three lanes, one is done, one is begun and one is not.
    attend("out.h5", options, points * 3 // 5, causal=True)


def main(commit):
    os.environ.update(NUMBA_CPU_NAME="haswell", NUMBA_CPU_FEATURES="+avx,+avx2,+fma")  # as in conftest.py
    lines = (f"{json.dumps(name)}: {json.dumps(value)}" for name, value in interface().items())
    (STORED / f"{commit}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")
    with tarfile.open(STORED / f"{commit}.tar.xz", "w:xz") as archive:
        archive.add(Path(cqsa.__file__).parents[1] / "examples", "examples")
        for name, options in JOBS.items():
            with TemporaryDirectory() as folder, chdir(folder):
                store_job(options)
                archive.add(".", name)


if __name__ == "__main__":
    main(sys.argv[1])
