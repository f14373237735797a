"""Samples reach all axes of any shape, and calls and jobs notice a changing file by one rule."""

import os

import numpy as np
import pytest
from support.cases.edited_inputs import make_hashing_costly
from support.file_times import freeze_times

import cqsa_arrays as cqsa
from cqsa_arrays import Options, StorageError
from cqsa_arrays.calls import run as plain_run
from cqsa_arrays.durable.provenance.inputs import describe_input, differences, read_inputs
from cqsa_arrays.durable.workers import free_lanes
from cqsa_arrays.storage import describe_argument
from cqsa_arrays.storage.integrity import byte_samples
from cqsa_arrays.storage.integrity.byte_samples import SAMPLE_BYTES, SAMPLES, spread_offsets


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_bytes_are_sampled_in_every_quarter_of_the_rows_and_of_the_columns():
    row_bytes = 1 << 20
    for rows in (*range(1, 300), 63 * 64, 4096):
        row, column = np.divmod(spread_offsets(rows * row_bytes, SAMPLE_BYTES, SAMPLES), row_bytes)
        assert set(4 * column // row_bytes) == {0, 1, 2, 3}, rows
        assert len(set(4 * row // rows)) == min(4, rows), rows


def record_of(source):
    try:
        return read_inputs({"q": describe_input(source).attributes})["q"]
    finally:
        source.close()


@pytest.mark.parametrize("channels", [3, 21, 63, 64])
def test_an_edit_in_the_middle_of_all_rows_changes_the_record_of_a_part(channels):
    x = np.zeros((channels, 300_000 // channels * 4), "f4")
    np.save("part-0.npy", x)
    before = record_of(cqsa.open("part-*.npy.T").source())
    x[:, x.shape[1] * 4 // 10 : x.shape[1] * 6 // 10] = 1
    np.save("part-0.npy", x)
    assert differences(before, record_of(cqsa.open("part-*.npy.T").source())) == ["the part part-0.npy"]


def test_an_edit_of_some_of_many_heads_changes_the_record():
    x = np.zeros((500, 1000, 1, 1), "f4")
    before = record_of(describe_argument(x, "q").tokens())
    x[:, 700:900] = 1
    after = record_of(describe_argument(x, "q").tokens())
    assert after.sample == before.sample
    assert differences(before, after) == ["sample"]


@pytest.fixture
def run_with(monkeypatch):
    """Run a call during which ``change`` happens. All inputs are large enough to be sampled."""
    monkeypatch.setattr(byte_samples, "MAX_WHOLE_BYTES", 1 << 18)

    def run(name, durable, change):
        module, function = (free_lanes, "run") if durable else (plain_run, "run_lanes")
        original = getattr(module, function)
        monkeypatch.setattr(module, function, lambda *given: (original(*given), change())[0])
        cqsa.layer_norm(name, out="out.h5", options=Options(durable=durable))

    for number in range(2):
        np.save(f"part-{number}.npy", np.ones((63, 8000), "f4"))
    return run


by_kind_of_input = pytest.mark.parametrize("name", ["part-0.npy.T", "part-*.npy.T"])


@by_kind_of_input
@pytest.mark.parametrize("durable", [False, True])
def test_a_write_that_leaves_the_times_is_noticed(name, durable, run_with, monkeypatch):
    freeze_times(monkeypatch)
    with pytest.raises(StorageError, match=r"part-0\.npy"):
        run_with(name, durable, lambda: np.load("part-0.npy", mmap_mode="r+")[:, 3000:5000].fill(2))


@by_kind_of_input
def test_a_job_is_refused_if_only_samples_speak_against_a_write(name, run_with, monkeypatch):
    make_hashing_costly(monkeypatch)
    with pytest.raises(cqsa.StorageError, match=r"modification time of .*part-0\.npy has changed during the job"):
        run_with(name, True, lambda: os.utime("part-0.npy", (1, 1)))
