"""Inputs of every format pass through every command, and give the bytes of the same arrays in HDF5."""

from __future__ import annotations

import numpy as np
import pytest
from support.cases.input_formats import INPUTS
from support.cases.storage_files import normal
from support.command_line import run_command

import cqsa_arrays as cqsa

SHAPE = (2, 700, 16)
# Those that are named by text; the others are arrays in memory.
NAMED = [name for name in INPUTS if name not in ("NumPy", "memory map", "zarr", "xarray")]


def _in_zarr(array) -> str:
    import zarr

    path = f"{abs(hash(array.tobytes()))}.zarr"
    zarr.create_array(path, shape=array.shape, chunks=(1, 200, 16), dtype=array.dtype)[:] = array
    return path


@pytest.mark.parametrize(
    "form", [pytest.param(form, marks=() if form == "npy" else pytest.mark.slow) for form in [*NAMED, "zarr"]]
)
def test_every_command(form, tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    save = _in_zarr if form == "zarr" else INPUTS[form][0]

    def run(*line: str) -> str:
        done = run_command(capsys, *line)
        assert (done.code, done.err) == (0, ""), line
        return done.out

    arrays = [normal(SHAPE, seed=seed) for seed in range(3)]
    given = [f"--{name}={save(array)}" for name, array in zip("qkv", arrays, strict=True)]
    expected = [f"--{name}={INPUTS['HDF5'][0](array)}" for name, array in zip("qkv", arrays, strict=True)]
    options = ("--chunks", "7", "--cover", "cqs", "--lanes", "2", "--quiet")
    assert "cqs: 7 tasks" in run("plan", *given, *options[:-1])
    stopped = run_command(capsys, "attend", *given, *options, "-o", "out.h5", "--max-time", "0.000001s")
    assert stopped.code == 3
    assert "not running" in run("status", "out.h5")
    run("resume", "out.h5", "--quiet")
    run("verify", "out.h5")
    run("compare", "out.h5", "--against", "cpu")
    run("attend", *expected, *options, "-o", "expected.h5")
    assert np.array_equal(cqsa.open("out.h5")["out"], cqsa.open("expected.h5")["out"])
    run("convert", *given, "-o", "copy.h5")
    assert " 2 x 700 x 16 " in run("info", "copy.h5")
    assert " 2 x 700 x 16 " in run("info", given[0].partition("=")[2].removesuffix(":/x").removesuffix(":x"))
