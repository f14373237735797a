"""Jobs on patches keep every promise of a job: resuming, lanes, clusters, changed inputs, checks and budgets."""

import json
import os
import re
from itertools import count
from pathlib import Path

import h5py
import numpy as np
import pytest
import xarray as xr
from support.cases.patch_cases import gaussian_scores, near_pairs, rows_by_numpy, weighted_means
from support.command_line import run_command
from support.fresh_process import in_fresh_process
from support.peak import added_by, cache_kernels

import cqsa_arrays as cqsa
from cqsa_arrays import distributed
from cqsa_arrays.durable.workers.checkpoint import LaneCheckpoint
from cqsa_arrays.storage.grids import source
from cqsa_arrays.storage.h5.boxes import Hdf5Boxes
from cqsa_arrays.verification.partial import verify_partial

SHAPE = (9, 12, 16)
VOLUME = np.random.default_rng(0).integers(0, 400, SHAPE, "u2")
SEA = np.random.default_rng(1).random(SHAPE) < 0.8
FLAGS = "--patch 3 --grid-window 2 --gaussian 300 --dtype float32 --quiet"


@pytest.fixture(autouse=True)
def scan(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with h5py.File("scan.h5", "w") as file:
        file["volume"] = VOLUME
        file["sea"] = SEA


def call(name="scan.h5:/volume", size=3):
    """Return the arrays and the other arguments of the usual call."""
    rows = cqsa.patches(name, size, dtype="float32")
    mask = cqsa.grid_window(rows.grid, 2) & cqsa.patches("scan.h5:/sea", 1)
    return (rows, rows, cqsa.patches(name, 1, dtype="float32")), {"score": cqsa.gaussian(300), "mask": mask}


def attend(out, name="scan.h5:/volume", size=3, **options):
    arrays, arguments = call(name, size)
    options = cqsa.Options(durable=True, threads=1, chunks=7, checkpoint=0, **options)
    return cqsa.attention(*arrays, **arguments, device="cpu", out=out, options=options)


def expected_volume(volume=VOLUME, shown=SEA, wraps=False):
    rows = rows_by_numpy(volume, 3, edges=np.where(wraps, "wrap", "reflect"))
    scores = gaussian_scores(rows, 300, near_pairs(volume.shape, 2, wraps) & np.ravel(shown))
    return weighted_means(scores, volume.reshape(-1, 1)).reshape(volume.shape)


def stop_job(monkeypatch, point, *arguments, **options):
    reached = LaneCheckpoint.reached
    points = count()

    def stop_at_point(checkpoint, *position):
        if next(points) == point:
            checkpoint._stop.ask("test")
        reached(checkpoint, *position)

    with monkeypatch.context() as patch, pytest.raises(cqsa.JobStopped):  # noqa: PT012
        patch.setattr(LaneCheckpoint, "reached", stop_at_point)
        attend(*arguments, **options)


@pytest.mark.parametrize(("suffix", "lanes"), [(".h5", 1), (".nc", 3), (".zarr", 1), (".npy", 2)])
def test_a_resumed_job_has_the_same_bits(monkeypatch, suffix, lanes):
    whole = attend(f"whole{suffix}", lanes=lanes)[...]
    np.testing.assert_allclose(whole, expected_volume(), rtol=2e-6)
    stop_job(monkeypatch, 5, f"out{suffix}", lanes=lanes)
    assert 0 < cqsa.status(f"out{suffix}").share < 1
    assert verify_partial(f"out{suffix}").passed
    np.testing.assert_array_equal(cqsa.resume(f"out{suffix}"), whole, strict=True)
    assert cqsa.verify(f"out{suffix}", rows=32).passed
    assert cqsa.compare(f"out{suffix}", f"whole{suffix}").passed


def test_a_job_over_parts_leaves_its_own_output_out(monkeypatch):
    for number, part in enumerate(np.split(VOLUME, 3)):
        np.save(f"slab-{number}.npy", part)
    stop_job(monkeypatch, 5, "slab-out.npy", "slab-*.npy")
    np.testing.assert_allclose(cqsa.resume("slab-out.npy"), expected_volume(), rtol=2e-6)
    assert cqsa.verify("slab-out.npy", rows=8).passed


def test_other_patches_or_cells_are_another_job(monkeypatch):
    stop_job(monkeypatch, 5, "out.h5")
    arrays, arguments = call()
    wrapped = cqsa.patches("scan.h5:/volume", 3, edges="wrap", dtype="float32")
    options = cqsa.Options(durable=True)
    with pytest.raises(cqsa.StorageError, match="differences: patches"):
        cqsa.attention(wrapped, wrapped, arrays[2], **arguments, device="cpu", out="out.h5", options=options)
    attend("out.h5")
    with pytest.raises(cqsa.ArgumentError, match="exists"):
        cqsa.attention(wrapped, wrapped, arrays[2], **arguments, device="cpu", out="out.h5", options=options)
    stop_job(monkeypatch, 5, "again.h5")
    with h5py.File("scan.h5", "r+") as file:
        file["volume"][4, 5, 6] += 1
    for check in (lambda: cqsa.resume("again.h5"), lambda: cqsa.verify("out.h5")):
        with pytest.raises(cqsa.StorageError, match="has changed"):
            check()


def test_a_moved_array_is_named_without_its_patches(monkeypatch):
    stop_job(monkeypatch, 5, "out.h5")
    os.rename("scan.h5", "moved.h5")
    places = {"q": "moved.h5", "k": "moved.h5:/volume", "v": cqsa.patches("moved.h5:/volume", 1), "mask": "moved.h5"}
    np.testing.assert_allclose(cqsa.resume("out.h5", **places), expected_volume(), rtol=2e-6)


def test_the_checks_notice_a_wrong_cell_and_wrong_patches(monkeypatch, capsys):
    attend("right.h5")
    assert run_command(capsys, "compare", "right.h5", "--against", "cpu").code == 0
    attend("cell.h5")
    with h5py.File("cell.h5", "r+") as file:
        file["out"][3, 4, 5] += 1
    assert not cqsa.verify("cell.h5", rows=None).passed
    assert not cqsa.compare("cell.h5", "right.h5").passed
    monkeypatch.setattr(source, "indices_inside", lambda wanted, length, edge: np.r_[wanted.slice].clip(0, length - 1))
    attend("edges.h5")
    assert not cqsa.verify("edges.h5").passed


def test_a_damaged_record_of_patches_is_refused():
    attend("out.h5")
    with h5py.File("out.h5", "r+") as file:
        text = file.attrs["inputs"]
    for field, value in [("size", [2, 3, 3]), ("axes", [0, 1, 3]), ("edges", "wrap"), ("shape", [9, 16, 12])]:
        inputs = json.loads(text)
        inputs["k"]["patches"][field] = value
        with h5py.File("out.h5", "r+") as file:
            file.attrs["inputs"] = json.dumps(inputs)
        with pytest.raises(cqsa.CqsaError, match="patches"):
            cqsa.verify("out.h5")


def test_a_job_and_its_check_each_decode_a_chunk_once(monkeypatch):
    with h5py.File("scan.h5", "a") as file:
        file.create_dataset("chunked", data=VOLUME, chunks=(4, 5, 8), compression="gzip")
    read = Hdf5Boxes.read
    decodes = np.zeros(SHAPE, int)

    def counted_read(cells, box):
        decodes[tuple(axis.slice for axis in box)] += 1
        return read(cells, box)

    monkeypatch.setattr(Hdf5Boxes, "read", counted_read)
    attend("out.h5", "scan.h5:/chunked")
    assert (decodes == 2).all()  # once for the hash in its record
    assert cqsa.verify("out.h5")
    assert (decodes == 4).all()


def test_the_command_computes_what_the_call_does(capsys):
    outcome = run_command(capsys, *f"attend scan.h5:/volume {FLAGS} --mask scan.h5:/sea -o out.h5 --prepare".split())
    assert outcome.code == 0, outcome.err
    while cqsa.run_lane("out.h5") is not None:
        pass
    result = cqsa.open("out.h5")["out"]
    assert result.dtype == "f4"
    np.testing.assert_allclose(result, expected_volume(), rtol=2e-6)
    assert run_command(capsys, "verify", "out.h5").code == 0
    assert "patches of 3 x 3 x 3" in run_command(capsys, "plan", "scan.h5:/volume", *FLAGS.split()[:-1]).out


def test_the_summary_shows_a_grid_without_a_layout(capsys):
    attend = ["attend", "scan.h5:/volume", *FLAGS.split()[:-1]]
    assert "/out (9, 12, 16) float32" in run_command(capsys, *attend, "-o", "whole.h5").out
    assert run_command(capsys, *attend, "-o", "out.h5", "--prepare").code == 0
    assert "/out (9, 12, 16) float32" in run_command(capsys, "resume", "out.h5").out


def test_the_command_takes_axes_by_name(capsys):
    field = xr.DataArray(VOLUME.astype("f4"), {"lon": np.arange(16) * 22.5}, ("time", "lat", "lon"), name="t")
    field.to_netcdf("field.nc")
    assert run_command(capsys, *f"attend field.nc:/t {FLAGS} --wrap lon --wrap 2 -o all.nc".split()).code == 0
    with xr.open_dataset("all.nc") as file:
        expected = field.copy(data=expected_volume(shown=True, wraps=[False, False, True]))
        xr.testing.assert_allclose(file["out"], expected, rtol=2e-6)
    flags = "--grid-axes lat,2 --patch 1,3 --grid-window 1:0,2 --wrap -1 --laplacian 900 --count 2"
    assert run_command(capsys, *f"top-k field.nc:/t {flags} -o best.h5".split()).code == 0
    rows = cqsa.patches(field.values, (1, 3), axes=(1, 2), edges=("reflect", "wrap"))
    near = cqsa.grid_window(rows.grid, [(1, 0), 2], edges=("clip", "wrap"))
    _, indices = cqsa.top_k(rows, rows, 2, score=cqsa.laplacian(900), mask=near)
    np.testing.assert_array_equal(cqsa.open("best.h5")["indices"], indices, strict=True)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--patch 4", "--patch: .*odd"),
        ("--patch 3 --grid-window 1,2", "--grid-window: found 2 values; .*each of the 3 axes.*--grid-axes"),
        ("--patch 3,3", "--patch: found 2 values; .*--grid-axes"),
        ("--patch 3 --mask plane.npy", "--mask: it has the grid 12 x 16, .* 9 x 12 x 16. Name an array"),
        ("--patch 3 --v plane.npy", "--v: it has the grid 12 x 16, .* 9 x 12 x 16. Name an array"),
        ("--patch 3 --q plane.npy", "--q: it has the grid 12 x 16"),
        ("--patch 3 --grid-axes lat", "--grid-axes: .*no names"),
        ("--patch 3 --grid-axes 1,2 --wrap 0", "--wrap: .*axes of the grid"),
        ("--wrap 0", "--wrap: .*--patch or --grid-window"),
        ("--patch 3 --layout hnd", "--layout: .*--grid-axes"),
    ],
)
def test_mistakes_name_the_option(capsys, flags, message):
    np.save("plane.npy", VOLUME[0])
    outcome = run_command(capsys, "attend", "scan.h5:/volume", "-o", "out.h5", *flags.split())
    assert outcome.code == 2
    assert re.search(message, outcome.err), outcome.err


@pytest.mark.slow
@pytest.mark.parametrize("is_labelled", [False, True])
def test_on_a_cluster(is_labelled):
    from distributed import Client

    array = xr.DataArray(VOLUME, {"z": np.arange(9.0)}, ("z", "y", "x")).chunk() if is_labelled else "scan.h5:/volume"
    arrays, arguments = call(array)
    local = {"processes": False, "n_workers": 2, "dashboard_address": None}
    with Client(**local, set_as_default=False) as client:
        result = distributed.attend(client, *arrays, **arguments, out="out.nc", memory="64MiB", lanes=3, device="cpu")
        np.testing.assert_allclose(result, expected_volume(), rtol=2e-6)
    assert cqsa.verify("out.nc", rows=8).passed
    with xr.open_dataset("out.nc") as file:
        assert ("z" in file.coords) == is_labelled


def peak_of_job(folder, name):
    os.chdir(folder)
    attend("warm-up.h5")
    rows = cqsa.patches(name, 3, dtype="float32")
    arrays = rows, rows, cqsa.patches(name, 1, dtype="float32")
    arguments = {"score": cqsa.gaussian(300), "mask": cqsa.grid_window(rows.grid, 1), "out": "large.h5"}
    return added_by(cqsa.attention, *arrays, **arguments, memory="40MiB", device="cpu")


@pytest.mark.slow
@pytest.mark.parametrize("storage", [{}, {"chunks": (16, 64, 64), "compression": "gzip"}])
def test_patches_of_many_times_the_budget(storage):
    with h5py.File("large-scan.h5", "w") as file:
        file.create_dataset("x", data=np.resize(VOLUME, (32, 256, 256)), **storage)  # 216 MiB of patches
    cache_kernels()
    attend("compiles.h5")
    assert in_fresh_process(peak_of_job, Path.cwd(), "large-scan.h5:/x", steady_heap=False) <= 40 << 20
    assert cqsa.verify("large.h5", rows=16).passed
