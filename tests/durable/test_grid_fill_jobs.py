"""Jobs on a field with land, from packed files in several parts."""

import json
import logging
import os
from itertools import count

import netCDF4
import numpy as np
import pytest
import xarray as xr
from support.cases.patch_cases import filled_means
from support.command_line import run_command

import cqsa_arrays as cqsa
from cqsa_arrays.durable.workers.checkpoint import LaneCheckpoint
from cqsa_arrays.engine.schedule import Schedule
from cqsa_arrays.verification.partial import verify_partial
from cqsa_arrays.verification.recomputation import compare_with_device

FLAGS = "--patch 3 --grid-window 2 --gaussian 5 --wrap lon"
WRAPS = [False, False, True]


@pytest.fixture(autouse=True)
def sst(tmp_path, monkeypatch, caplog):
    """Write three parts, each packed in its own way, and return their values."""
    monkeypatch.chdir(tmp_path)
    caplog.set_level(logging.WARNING)
    field = np.random.default_rng(0).normal(290, 1, (6, 12, 16))
    field[:, 2:9, :7] = np.nan
    field[4, 10, 12] = np.nan
    os.mkdir("parts")
    for number in range(3):
        times = np.arange(2) + 2 * number
        part = xr.DataArray(field[times], {"time": times, "lon": np.arange(16) * 22.5}, ("time", "lat", "lon"))
        packing = {
            "dtype": "i2",
            "scale_factor": 0.001 * (number + 1),
            "add_offset": 290.0,
            "_FillValue": -32000 - number,
        }
        part.rename("sst").to_netcdf(f"parts/sst-{number}.nc", encoding={"sst": packing | {"zlib": True}})
    return np.concatenate([xr.load_dataarray(f"parts/sst-{number}.nc") for number in range(3)])


def start(operation, out, fill=288, **options):
    rows = cqsa.patches("parts/sst-*.nc:/sst", 3, fill=fill)
    last = {cqsa.attention: [cqsa.patches("parts/sst-*.nc:/sst", 1)], cqsa.top_k: [2], cqsa.log_sum_exp: []}[operation]
    options = cqsa.Options(durable=True, threads=1, chunks=7, checkpoint=0, **options)
    arguments = {"score": cqsa.gaussian(5), "mask": cqsa.grid_window(rows.grid, 2), "device": "cpu"}
    return operation(rows, rows, *last, **arguments, out=out, options=options)


def finishes_rows(plan, work):
    cover = Schedule.of(plan).cover_of(work.group.index)
    return work.ends_task is not None and any(cover.finished_by(work.ends_task))


def stop_job(monkeypatch, *arguments, **options):
    """Stop after the first chunk is finished. Lanes finish their rows only at the end, so count their steps."""
    done = LaneCheckpoint.done
    calls = count(1)

    def stop_half_way(checkpoint, work):
        done(checkpoint, work)
        is_far_enough = next(calls) == 3 if "lanes" in options else finishes_rows(checkpoint._plan, work)
        if is_far_enough:
            checkpoint._stop.ask("test")

    with monkeypatch.context() as patch, pytest.raises(cqsa.JobStopped):  # noqa: PT012
        patch.setattr(LaneCheckpoint, "done", stop_half_way)
        start(*arguments, **options)


def test_the_command_keeps_the_land_missing(sst, capsys, caplog):
    outcome = run_command(capsys, *f"attend parts/sst-*.nc:/sst {FLAGS} --fill 288 -o smooth.nc".split())
    assert outcome.code == 0, outcome.err
    assert "read 0 B" not in outcome.out
    with netCDF4.Dataset("smooth.nc") as file:
        np.testing.assert_allclose(file["out"][...].filled(np.nan), filled_means(sst, 288, 3, 2, 5, WRAPS), rtol=1e-12)
        for name in ("out", "lse"):
            np.testing.assert_array_equal(file[name][...].mask, np.isnan(sst))
    assert run_command(capsys, "verify", "smooth.nc").code == 0
    assert not caplog.messages
    assert "filled with 288" in run_command(capsys, *f"plan parts/sst-*.nc:/sst {FLAGS} --fill 288".split()).out
    assert run_command(capsys, *f"attend parts/sst-*.nc:/sst {FLAGS} -o spoiled.nc".split()).code == 0
    assert "--fill NUMBER" in caplog.text


@pytest.mark.parametrize(
    ("flags", "message"), [("--fill 288", "--patch or --grid-window"), ("--patch 3 --fill nan", "finite")]
)
def test_mistakes_name_the_option(capsys, flags, message):
    outcome = run_command(capsys, "attend", "parts/sst-0.nc:/sst", "-o", "out.nc", *flags.split())
    assert outcome.code == 2
    assert "--fill: " in outcome.err
    assert message in outcome.err


@pytest.mark.parametrize(
    ("operation", "suffix", "options"),
    [
        (cqsa.attention, ".nc", {}),
        (cqsa.attention, ".zarr", {"lanes": 3}),
        (cqsa.top_k, ".h5", {}),
        (cqsa.log_sum_exp, ".npy", {}),
    ],
)
def test_a_resumed_job_has_the_same_bits(sst, monkeypatch, caplog, operation, suffix, options):
    out = f"out{suffix}"
    whole = np.asarray(start(operation, f"whole{suffix}", **options))
    stop_job(monkeypatch, operation, out, **options)
    assert not os.path.exists(out)
    assert verify_partial(out).passed
    np.testing.assert_array_equal(cqsa.resume(out), whole, strict=True)
    np.testing.assert_array_equal(np.isnan(whole[0, ..., 1] if operation is cqsa.top_k else whole), np.isnan(sst))
    assert cqsa.verify(out, rows=32).passed
    assert cqsa.compare(out, f"whole{suffix}").passed
    assert compare_with_device(out, "cpu", rows=64).passed
    assert not caplog.messages


def test_moved_keys_bring_their_mask(sst, monkeypatch):
    stop_job(monkeypatch, cqsa.attention, "out.nc")
    with pytest.raises(cqsa.StorageError, match="differences: patches"):
        start(cqsa.attention, "out.nc", fill=289)
    os.rename("parts", "moved")
    places = dict.fromkeys("qkv", "moved/sst-*.nc:/sst")
    np.testing.assert_allclose(cqsa.resume("out.nc", **places), filled_means(sst, 288, 3, 2, 5), rtol=1e-12)
    assert cqsa.verify("out.nc", rows=8, **places).passed


def test_records_name_a_fill_only_if_there_is_one():
    start(cqsa.log_sum_exp, "out.nc", fill=None)
    with netCDF4.Dataset("out.nc") as file:
        records = json.loads(file.inputs)
    assert records.keys() == {"q", "k"}
    assert records["k"]["patches"].keys() == {"shape", "axes", "size", "edges", "dtype"}
