"""If verify fails, it first names the inputs that have changed. It also opens all inputs that a call has accepted."""

import json
import os
import shutil
from functools import partial

import h5py
import numpy as np
import pytest
from support.cases.edited_inputs import (
    FILES,
    in_npy,
    in_zarr,
    make_hashing_costly,
    make_newer,
    options,
    stop_early,
    unsampled_token,
    values,
)

import cqsa_arrays as cqsa
from cqsa_arrays.durable import InputWatch
from cqsa_arrays.verification.partial import verify_partial

TOKEN = unsampled_token()


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def attend(v, options, out="out.h5"):
    np.save("qk.npy", values())
    return cqsa.attention("qk.npy", "qk.npy", v, out=out, device="cpu", options=options)


def first_line(report):
    assert report.verdict == "failed"
    return str(report).splitlines()[0]


@pytest.mark.parametrize("store", FILES)
def test_an_input_with_another_hash(store):
    v = store(values())
    attend(v.argument, options())
    v.edit(TOKEN, 1000)
    make_newer("qk.npy")
    report = cqsa.verify("out.h5", rows=4)
    assert first_line(report).startswith("FAILED: an input has changed, and has another hash than out.h5 records: v (")
    assert "qk.npy" not in str(report)
    assert json.loads(report.to_json())["input_note"] == report.input_note


def test_another_hash_needs_no_newer_time_and_other_operations_say_it_too():
    x = in_npy(values())
    cqsa.log_sum_exp(x.argument, x.argument, out="out.h5", options=options())
    x.store(TOKEN, 10)
    os.utime(x.file, ns=(5, 5))
    assert "an input has changed" in first_line(cqsa.verify("out.h5", rows=16))


@pytest.mark.parametrize(("store", "out"), [(in_npy, "out.zarr"), (in_zarr, "out.h5")])
def test_a_newer_input_without_a_hash(store, out):
    v = store(values())
    attend(v.argument, cqsa.Options(), out)
    v.edit(TOKEN, 1000)
    line = first_line(cqsa.verify(out, rows=4))
    assert line.startswith(f"FAILED: an input is newer than {out}, so an edit may explain the errors: v (")
    assert "qk.npy" not in line


def test_a_wrong_output_is_not_blamed_on_its_inputs():
    v = in_npy(values())
    attend(v.argument, options())
    with h5py.File("out.h5", "r+") as file:
        file["out"][0] = 1000
    report = cqsa.verify("out.h5", rows=4)
    assert first_line(report).startswith("FAILED: relative Frobenius error")
    assert "input_note" not in report.to_json()
    make_newer(v.file)
    assert "has the same hash, so it is not the cause: v (" in first_line(cqsa.verify("out.h5", rows=4))


def test_a_pass_has_no_note():
    v = in_npy(values())
    attend(v.argument, cqsa.Options())
    make_newer(v.file)
    assert str(cqsa.verify("out.h5", rows=4)).startswith("PASSED: relative Frobenius error")


@pytest.mark.parametrize(("has_hash", "note"), [(True, "has changed"), (False, "is newer than the job of")])
def test_an_unfinished_job(has_hash, note, monkeypatch):
    if not has_hash:
        make_hashing_costly(monkeypatch)
    v = in_npy(values())
    stop_early(partial(attend, v.argument))
    v.edit(TOKEN, 1000)
    assert first_line(verify_partial("out.h5", rows=16)).startswith(f"FAILED: an input {note}")


def smooth(grid, options):
    rows = cqsa.patches(grid, 3, dtype="float32")
    cells = cqsa.patches(grid, 1, dtype="float32")
    window = cqsa.grid_window(rows.grid, 1)
    return cqsa.attention(rows, rows, cells, score=cqsa.gaussian(2), mask=window, out="out.h5", options=options)


@pytest.mark.parametrize("store", FILES)
def test_patches_of_booleans_are_resumed_and_verified(store):
    grid = store(values((60, 30)) > 0)
    stop_early(partial(smooth, grid.argument))
    assert verify_partial("out.h5", rows=16).passed
    cqsa.resume("out.h5")
    assert cqsa.verify("out.h5", rows=16, check_inputs="full").passed
    assert cqsa.verify("out.h5", rows=16, q=grid.argument, k=cqsa.patches(grid.argument, 3, dtype="float32")).passed


def test_a_copy_may_replace_a_file_of_booleans_while_it_is_read(monkeypatch):
    grid = in_npy(values((60, 30)) > 0)
    check = InputWatch.check

    def replace_and_check(watch):
        shutil.copyfile(grid.file, "copy.npy")
        os.replace("copy.npy", grid.file)
        check(watch)

    monkeypatch.setattr(InputWatch, "check", replace_and_check)
    assert cqsa.verify(smooth(grid.argument, options()), rows=16).passed
