"""Jobs and outputs only name a long table in their JSON, and hold its numbers as bytes."""

import gc
import json
import os
import pickle
import shutil
import tracemalloc
import weakref
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path

import h5py
import numpy as np
import pytest
from support.dask_cluster import local_client

import cqsa_arrays as cqsa
from cqsa_arrays import distributed
from cqsa_arrays.cli import main
from cqsa_arrays.durable import ending
from cqsa_arrays.durable.records import call_record
from cqsa_arrays.durable.records.call_record import PassesRecord, read_passes, record_path
from cqsa_arrays.durable.records.record_file import exists_now, read_record
from cqsa_arrays.durable.workers.checkpoint import LaneCheckpoint
from cqsa_arrays.scoring.expressions.records import from_json, json_record
from cqsa_arrays.scoring.expressions.tree import Table
from cqsa_arrays.storage import Layout, Output, OutputFile, describe
from cqsa_arrays.storage.lookup.output_tables import read_output_table
from cqsa_arrays.storage.writing.amend import attribute_patch
from cqsa_arrays.system import binary_tables
from cqsa_arrays.system.binary_tables import BinaryTable, attach_tables, names_a_table
from cqsa_arrays.system.caches import clear_plan_caches
from cqsa_arrays.system.json_text import tables_in

QUERIES = 96
KEYS = 5000
RNG = np.random.default_rng(0)
Q = RNG.random((QUERIES, 2))
K = RNG.random((KEYS, 2))
WIDTHS = RNG.uniform(0.5, 2, KEYS)
RESIDUES = RNG.integers(0, 11, KEYS)
FORMATS = ["out.h5", "out.nc", "out.npy", "out.safetensors", "out.zarr"]
DURABLE = cqsa.Options(durable=True, threads=1, chunks=3, checkpoint=0)


@pytest.fixture(autouse=True)
def _inputs(tmp_path, monkeypatch):
    monkeypatch.setattr(binary_tables, "MAX_TEXT_BYTES", 32 << 10)  # so that short inputs have long tables
    monkeypatch.chdir(tmp_path)
    np.save("q.npy", Q)
    np.save("k.npy", K)


def keywords(widths=WIDTHS):
    width = cqsa.table(widths)
    residue = cqsa.table(RESIDUES)
    return {
        "score": lambda squared_distance, key: -squared_distance / width[key],
        "mask": cqsa.visible(lambda query, key: (residue[key] + query) % 3 > 0),
        "device": "cpu",
    }


def attend(out, widths=WIDTHS, **options):
    return cqsa.attention("q.npy", "k.npy", "k.npy", **keywords(widths), out=out, **options)


def backward(widths=WIDTHS, **options):
    return cqsa.attention_backward("q.npy", "k.npy", "k.npy", "q.npy", **keywords(widths), **options)


def assert_attention(out):
    weights = np.exp(-((Q[:, None] - K) ** 2).sum(-1) / WIDTHS) * ((RESIDUES + np.arange(QUERIES)[:, None]) % 3 > 0)
    np.testing.assert_allclose(np.asarray(out), weights @ K / weights.sum(1, keepdims=True), rtol=1e-12)


def stop_early(call, chance=1):
    """Stop a durable call at a chance to commit. At chance 0, it has computed nothing."""
    chances = count()
    reached = LaneCheckpoint.reached

    def stopping(checkpoint, *position):
        if next(chances) == chance:
            checkpoint._stop.ask("test")
        reached(checkpoint, *position)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LaneCheckpoint, "reached", stopping)
        with pytest.raises(cqsa.JobStopped):
            call(options=DURABLE)


def files_of(path):
    return [path] if path.is_file() else [file for file in path.rglob("*") if file.is_file()]


def damage_widths(path):
    """Change one bit of WIDTHS in the first file at or below ``path`` that holds them."""
    file = next(file for file in files_of(Path(path)) if WIDTHS.tobytes() in file.read_bytes())
    content = bytearray(file.read_bytes())
    content[content.index(WIDTHS.tobytes()) + 800] ^= 1
    file.write_bytes(content)


def remove_tables(out):
    if out.endswith(".zarr"):
        shutil.rmtree(f"{out}/cqsa_tables")
    else:
        with h5py.File(out, "r+") as file:
            del file["cqsa_tables"]


# ---- outputs


@pytest.mark.parametrize("out", FORMATS)
def test_an_output_holds_each_table_once_and_lists_only_its_results(out):
    assert_attention(attend(out))
    content = b"".join(file.read_bytes() for file in files_of(Path(out)))
    assert (content.count(WIDTHS.tobytes()), content.count(RESIDUES.astype("<f8").tobytes())) == (1, 1)
    assert len(content) < 2 * 8 * KEYS + 50_000
    assert sorted(dataset.name.strip("/") for dataset in describe(out).datasets) == ["lse", "out"]
    assert cqsa.verify(out, rows=8).passed
    assert_attention(attend(out, options=cqsa.Options(overwrite=True)))


@pytest.mark.parametrize("out", FORMATS)
def test_a_damaged_table_of_an_output_is_refused(out):
    attend(out)
    damage_widths(out)
    with pytest.raises(cqsa.StorageError, match=r"its array cqsa_tables/\w{32} is missing or damaged"):
        cqsa.verify(out)
    assert_attention(cqsa.open(f"{out}:/out"))


@pytest.mark.parametrize("out", ["out.h5", "out.zarr"])
def test_a_missing_table_of_an_output_is_refused(out):
    attend(out)
    remove_tables(out)
    with pytest.raises(cqsa.StorageError, match="is missing or damaged"):
        cqsa.verify(out)


def test_outputs_are_compared_without_their_tables():
    for out in ("first.h5", "second.h5"):
        attend(out)
    remove_tables("first.h5")
    assert cqsa.compare("first.h5", "second.h5").passed

    with h5py.File("first.h5", "r+") as file:
        file["out"][3] += 1
    for paths in (("first.h5", "second.h5"), ("second.h5", "first.h5")):  # one file's tables serve both
        checks = cqsa.compare(*paths).checks
        assert (checks["first.h5"].passed, checks["second.h5"].passed) == (False, True)

    remove_tables("second.h5")
    report = cqsa.compare("first.h5", "second.h5")
    assert not report.passed
    assert "the inputs cannot be checked: first.h5: its array cqsa_tables/" in report.note


@pytest.mark.parametrize(("out", "engine"), [("out.nc", "netcdf4"), ("out.nc", "h5netcdf"), ("out.zarr", "zarr")])
def test_xarray_sees_only_the_results(out, engine):
    xarray = pytest.importorskip("xarray")
    pytest.importorskip(engine.replace("netcdf4", "netCDF4"))
    attend(out)
    with xarray.open_dataset(out, engine=engine) as dataset:
        assert sorted(dataset.variables) == ["lse", "out"]
        assert_attention(dataset["out"])


def test_other_libraries_read_the_results_and_the_tables():
    netcdf4, zarr, safetensors = map(pytest.importorskip, ("netCDF4", "zarr", "safetensors.numpy"))
    for out in FORMATS:
        attend(out)
    *_, table = json.loads(describe("out.h5").attributes["formula"])["node"][-1]
    name = f"cqsa_tables/{table['binary']}"
    with netcdf4.Dataset("out.nc", "a") as netcdf, h5py.File("out.h5") as hdf5:
        netcdf.createDimension("added", 3)
        netcdf.createVariable("more", "f4", ["added"])[:] = 1
        for file in (netcdf, hdf5, zarr.open_group("out.zarr"), safetensors.load_file("out.safetensors")):
            assert_attention(file["out"][...])
            numbers = hdf5["cqsa_tables"].attrs[f"{table['binary']}_0"] if file is hdf5 else file[name][...]
            np.testing.assert_array_equal(numbers, WIDTHS)
    assert cqsa.verify("out.nc", rows=4).passed
    assert_attention(np.load("out.npy"))


@pytest.mark.parametrize("out", ["out.npy", "out.safetensors"])
def test_a_flat_file_keeps_many_tables_when_it_gets_an_attribute(out):
    tables = [BinaryTable.of(np.arange(number, 50.0), "int8") for number in range(20)]
    outputs = [Output("out", (1, 1, 3, 1), np.dtype("f4"), Layout("nd"))]
    OutputFile.create(out, outputs, attributes={"plan": "{}"}, tables=tables).finish()
    with open(out, "r+b") as file:
        for position, data in attribute_patch(out, {"added": "text"}):
            file.seek(position)
            file.write(data)
    assert describe(out).attributes["added"] == "text"
    assert [read_output_table(out, None, table)[0] for table in tables] == list(range(20))


def test_an_output_serves_as_the_forward_pass_of_the_same_table_only():
    attend("out.h5")
    with pytest.raises(cqsa.ArgumentError, match="another formula"):
        backward(WIDTHS[::-1], forward="out.h5")
    remove_tables("out.h5")  # their names suffice
    for gradient, expected in zip(backward(forward="out.h5"), backward(), strict=True):
        np.testing.assert_allclose(gradient, expected, rtol=1e-9, atol=1e-13)


def test_the_free_space_must_hold_the_tables_of_a_job_twice(monkeypatch):
    monkeypatch.setattr("cqsa_arrays.system.disks.free_disk_bytes", lambda folder: 3 * 8 * KEYS)
    with pytest.raises(cqsa.StorageError, match=r"needs 15\d(\.\d)? KiB"):
        attend("out.h5", options=DURABLE)


# ---- jobs


@pytest.mark.parametrize("out", FORMATS)
def test_a_job_resumes_from_its_folder_alone(out):
    stop_early(partial(attend, out))
    assert 0 < cqsa.status(out).share < 1
    assert os.path.getsize(f"{out}.job/job") < 5000
    assert read_record(f"{out}.job/job").integer("format") == 7  # earlier releases refuse it
    assert main(["verify", out, "--partial", "--rows", "4"]) == 0
    assert_attention(cqsa.resume(out))
    assert cqsa.verify(out, rows=8).passed
    assert sorted(os.listdir()) == sorted(["q.npy", "k.npy", out])


def test_the_command_resumes_a_job_to_the_same_bits():
    stop_early(partial(attend, "stopped.nc"))
    assert main(["resume", "stopped.nc"]) == 0
    np.testing.assert_array_equal(cqsa.open("stopped.nc:/out")[...], attend("whole.nc", options=DURABLE)[...])


def test_a_call_of_several_passes_resumes_from_its_folder_alone():
    stop_early(partial(backward, out="out.h5"))
    assert read_record(record_path("out.h5")).integer("format") == 7
    for gradient, expected in zip(cqsa.resume("out.h5"), backward(), strict=True):
        np.testing.assert_allclose(gradient, expected, rtol=1e-9, atol=1e-13)
    assert cqsa.verify("out.h5", rows=4).passed
    assert sorted(os.listdir()) == ["k.npy", "out.h5", "q.npy"]


def test_a_call_that_ends_right_after_its_record_has_its_tables(monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(PassesRecord, "join", interrupt)
        with pytest.raises(KeyboardInterrupt):
            backward(out="out.h5", options=DURABLE)
    np.testing.assert_allclose(cqsa.resume("out.h5")[0], backward()[0], rtol=1e-9, atol=1e-13)


def test_a_delayed_cleanup_spares_a_call_that_has_begun_since(monkeypatch):
    """A rival sees the tables of a call but not yet its record, and goes on only when the call has committed work."""
    call = partial(backward, out="out.h5")

    def interrupt(*_):
        raise KeyboardInterrupt

    def begin_after_the_answer(path):
        monkeypatch.setattr(ending, "exists_now", exists_now)
        answer = exists_now(path)
        with monkeypatch.context() as patch:
            patch.setattr(PassesRecord, "begin", lambda _: begin(records[0]))
            patch.setattr("cqsa_arrays.calls.resumable.work.remove_ended_passes", lambda _: None)  # it is past that
            stop_early(call)
        return answer

    records = []
    begin = PassesRecord.begin
    with monkeypatch.context() as patch:
        patch.setattr(PassesRecord, "begin", lambda record: records.append(record) or begin(record))
        patch.setattr(call_record, "write_record_once", interrupt)
        with pytest.raises(KeyboardInterrupt):
            call(options=DURABLE)
    monkeypatch.setattr(ending, "exists_now", begin_after_the_answer)
    ending.remove_ended_passes("out.h5")

    assert cqsa.status("out.h5").share > 0
    np.testing.assert_allclose(cqsa.resume("out.h5")[0], backward()[0], rtol=1e-9, atol=1e-13)


def test_rivals_share_the_tables_of_a_call_and_a_restart_removes_them():
    def table_files():
        return sorted(path for path in Path("out.h5.passes").rglob("table-*") if ".job" not in str(path))

    stop_early(partial(backward, out="out.h5"))
    before = table_files()
    replace(read_passes("out.h5"), key="0" * 16).begin()
    assert table_files() == before
    assert len(before) == 2

    stop_early(lambda options: backward(WIDTHS[::-1], out="out.h5", options=replace(options, restart=True)))
    after = table_files()
    assert (len(after), len({*before, *after})) == (2, 3)


def test_a_call_names_each_table_once(monkeypatch):
    lengths = []
    name_of = binary_tables._name_of
    monkeypatch.setattr(binary_tables, "_name_of", lambda numbers: lengths.append(len(numbers)) or name_of(numbers))
    backward(WIDTHS + 1, out="out.h5", options=DURABLE)
    assert 1 <= len(lengths) <= 2  # a plan cache may have the mask


def test_a_named_table_is_freed_at_once_and_pickled_without_its_name():
    table = cqsa.table(WIDTHS)
    size_bytes = len(pickle.dumps(table))
    assert tables_in(json_record(("table", "key", table)))
    assert len(pickle.dumps(table)) == size_bytes
    numbers = weakref.ref(table.numbers)
    del table
    assert numbers() is None


def test_workers_of_a_cluster_read_the_tables_of_the_job():
    with local_client(processes=False) as client:
        out = distributed.attend(client, "q.npy", "k.npy", "k.npy", **keywords(), out="out.h5", memory="16MiB", lanes=2)
        assert_attention(out[...])


@pytest.mark.parametrize("call", [attend, backward])
def test_one_other_bit_of_a_table_makes_another_job(call):
    widths = WIDTHS.copy()
    widths[1234] = np.nextafter(widths[1234], 3)
    stop_early(partial(call, out="out.h5"))
    with pytest.raises(cqsa.ArgumentError, match=r"^formula.*has another one \(a table has other numbers\)"):
        call(out="out.h5", widths=widths, options=DURABLE)
    call(out="out.h5", options=DURABLE)
    call(out="out.h5", options=DURABLE)  # it finds its result
    with pytest.raises(cqsa.ArgumentError, match="already exists"):
        call(out="out.h5", widths=widths, options=DURABLE)


@pytest.mark.parametrize("lose", [os.remove, damage_widths, partial(os.truncate, length=80)])
@pytest.mark.parametrize(("call", "files"), [(attend, "out.h5.job/*/table-*"), (backward, "out.h5.passes/table-*")])
def test_a_lost_table_stops_resume_until_the_call_is_repeated(call, files, lose):
    stop_early(partial(call, out="out.h5"))
    [path] = (path for path in Path().glob(files) if path.read_bytes() == WIDTHS.tobytes())
    lose(path)
    assert 0 < cqsa.status("out.h5").share < 1
    with pytest.raises(cqsa.StorageError, match="table of 5,000 numbers is missing or damaged"):
        cqsa.resume("out.h5")
    stop_early(partial(call, out="out.h5"), chance=0)
    cqsa.resume("out.h5")
    assert cqsa.verify("out.h5", rows=4).passed


def test_a_short_table_with_nan_and_infinity_resumes():
    widths = np.linspace(1, 2, QUERIES)
    widths[[3, 5]] = np.nan, np.inf
    width = cqsa.table(widths)
    call = partial(cqsa.log_sum_exp, "q.npy", "k.npy", device="cpu", out="out.h5")
    call = partial(call, score=lambda squared_distance, query: -squared_distance / width[query])
    stop_early(call)
    stop_early(call, chance=0)  # NaN does not make it another job
    expected = np.log(np.exp(-((Q[:, None] - K) ** 2).sum(-1) / widths[:, None]).sum(1))
    np.testing.assert_allclose(cqsa.resume("out.h5")[...], expected, rtol=1e-12, equal_nan=True)
    assert "NaN" not in describe("out.h5").attributes["formula"]


def test_a_window_over_many_sorted_positions_is_stored_in_binary():
    positions = np.cumsum(np.random.default_rng(1).integers(0, 9, 100_000))
    values = np.random.default_rng(2).random((len(positions), 1))
    np.save("values.npy", values)
    np.save("zeros.npy", 0 * values)
    position = cqsa.table(positions)
    mask = cqsa.visible(lambda query, key: abs(position[query] - position[key]) <= 40)
    stop_early(partial(cqsa.attention, "zeros.npy", "zeros.npy", "values.npy", mask=mask, device="cpu", out="out.npy"))
    assert os.path.getsize("out.npy.job/job") < 5000
    expected = values[abs(positions - positions[77_777]) <= 40].mean()
    assert cqsa.resume("out.npy")[77_777, 0] == pytest.approx(expected, rel=1e-12)
    assert cqsa.verify("out.npy", rows=8).passed


def test_a_job_makes_no_copy_of_a_table():
    def peak_bytes(keys):
        residue = cqsa.table(np.arange(keys) % 11)
        np.save("long.npy", np.zeros((keys, 2)))
        call = partial(cqsa.log_sum_exp, Q[:2], "long.npy", memory="2MiB", device="cpu")
        call = partial(call, mask=cqsa.visible(lambda query, key: (residue[key] + query) % 3 > 0))
        peaks = []
        for options in ({}, {"out": f"{keys}.h5", "options": cqsa.Options(durable=True)}):
            tracemalloc.start()
            call(**options)
            peaks.append(tracemalloc.get_traced_memory()[1])
            tracemalloc.stop()
        return peaks

    peak_bytes(KEYS)  # imports and compiles
    in_memory, durable = peak_bytes(300_000)
    assert durable < in_memory + 6 * 300_000


# ---- records and plans


@pytest.mark.parametrize("field", [{"binary": "../job"}, {"dtype": "object"}, {"length": 0}, {"dtype": []}])
def test_an_invalid_name_of_a_table_is_never_read(field):
    stored = ["table", "key", {**BinaryTable.of(WIDTHS, "float64"), **field}]
    attach_tables(stored, pytest.fail)
    with pytest.raises(ValueError, match="not a formula"):
        from_json(stored, ["key"], [])


def test_a_plan_names_its_tables_and_can_be_drawn():
    pytest.importorskip("matplotlib")
    plans = [cqsa.plan(Q, K, K, **keywords(widths)) for widths in (WIDTHS, WIDTHS.copy(), WIDTHS[::-1])]
    assert plans[0].identity == plans[1].identity != plans[2].identity
    text = plans[0].to_json()
    assert len(text) < 20_000
    assert names_a_table(json.loads(text)["problem"]["mask"])
    Path("plan.json").write_text(text)
    assert main(["plot", "plan.json", "-o", "plan.svg"]) == 0
    assert "not in the plan" in Path("plan.svg").read_text()


@pytest.mark.parametrize("condition", [None, lambda query, key: (query + key) % 3 > 0])
def test_the_plan_of_an_output_can_be_drawn_without_the_pieces_of_its_mask(condition):
    pytest.importorskip("matplotlib")
    ids = np.sort(np.random.default_rng(0).integers(0, 25_000, 100_000))
    mask = cqsa.segments(ids) if condition is None else cqsa.segments(ids) & condition
    x = np.zeros((len(ids), 1), "float32")
    cqsa.attention(x, x, x, mask=mask, out="out.h5", device="cpu")
    text = describe("out.h5").attributes["plan"]
    assert names_a_table(json.loads(text))
    Path("plan.json").write_text(text)
    assert main(["plot", "plan.json", "-o", "plan.svg"]) == 0
    assert "not in the plan" in Path("plan.svg").read_text()


def test_a_resumed_job_keeps_no_table_of_its_mask():
    np.save("k.npy", np.ones((70_000, 2)))
    ids = cqsa.table(np.arange(70_000) % 13)
    mask = cqsa.visible(lambda query, key: (ids[key] + query) % 3 > 0)
    stop_early(partial(cqsa.attention, "q.npy", "k.npy", "k.npy", mask=mask, out="out.h5", device="cpu"))
    clear_plan_caches()
    cqsa.resume("out.h5")
    gc.collect()
    equal_tables = [held for held in gc.get_objects() if type(held) is Table and held == ids]
    assert all(held.numbers is ids.numbers for held in equal_tables)
