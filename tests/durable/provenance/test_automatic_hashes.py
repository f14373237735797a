"""A new job hashes its inputs in full if that is cheap, so that it never resumes with an edited one."""

import json
import os
import shutil
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import dask.array
import h5py
import numpy as np
import pytest
import zarr
from support.cases.edited_inputs import (
    FILES,
    OPEN_ARRAYS,
    TOKENS,
    attend,
    backward,
    in_chunks,
    in_hdf5,
    in_memory,
    in_npy,
    in_parts,
    in_zarr,
    make_newer,
    options,
    stop_early,
    unsampled_token,
    values,
)
from support.requests import attention_request

import cqsa_arrays as cqsa
from cqsa_arrays.calls.prepare import prepared
from cqsa_arrays.durable import InputWatch, describe_inputs
from cqsa_arrays.durable.provenance import watch
from cqsa_arrays.durable.provenance.hash_cost import cheap_to_hash
from cqsa_arrays.durable.provenance.inputs import describe_input, with_full_hashes

pytestmark = pytest.mark.usefixtures("here")
TOKEN = unsampled_token()
REFUSAL = r"is not the input that the unfinished job of .*out.h5 began with \(differences: (values|the part x-1.h5)\)"


def recorded_inputs(out="out.h5"):
    with h5py.File(out) as file:
        return json.loads(file.attrs["inputs"])


@pytest.mark.parametrize("store", FILES + OPEN_ARRAYS)
def test_an_edit_is_refused_until_it_is_undone(store, caplog):
    x = store(values())
    call = partial(attend, x.argument)
    stop_early(call)
    caplog.clear()  # the hash of an array in memory takes longer than that run's limit
    x.edit(TOKEN, 1000)
    with pytest.raises(cqsa.StorageError, match=REFUSAL):
        call(options())
    if store in FILES:
        with pytest.raises(cqsa.StorageError, match=REFUSAL):
            cqsa.resume("out.h5")
    x.edit(TOKEN, values()[TOKEN])
    np.testing.assert_allclose(call(options()), cqsa.attention(values(), values(), values()), atol=1e-5)
    assert not caplog.messages


@pytest.mark.parametrize("store", [in_npy, in_memory])
def test_a_call_of_several_passes_refuses_an_edit(store):
    x = store(values())
    call = partial(backward, x.argument)
    stop_early(call)
    x.edit(TOKEN, 1000)
    with pytest.raises(cqsa.StorageError, match=REFUSAL):
        call(options())


@pytest.mark.parametrize(
    ("store", "shape"),
    [(store, (TOKENS, 2)) for store in (in_npy, in_zarr)]
    + [(store, (3, 2, 2, 300, 2)) for store in (in_chunks, in_memory)],
)
def test_an_edit_of_a_grid_is_refused(store, shape):
    grid = values(shape)
    x = store(grid.copy())

    def smooth(options):
        cells = cqsa.patches(x.argument, 1, axes=range(len(shape) - 1))
        window = cqsa.grid_window(cells.grid, 1)
        return cqsa.attention(cells, cells, cells, mask=window, out="out.h5", device="cpu", options=options)

    stop_early(smooth)
    index = np.unravel_index(unsampled_element(grid), shape)
    x.edit(index, 1000)
    with pytest.raises(cqsa.StorageError, match=REFUSAL):
        smooth(options())
    x.edit(index, grid[index])
    assert smooth(options()).shape[: len(shape) - 1] == shape[:-1]


@pytest.mark.parametrize("shape", [(30, 20), (2, 3, 2, 5, 2)])
def test_a_packed_grid_has_the_same_hash_with_and_without_its_temporary_copy(shape):
    name = in_chunks((100 * values(shape)).astype(">i2")).argument
    with h5py.File("x.h5", "r+") as file:
        file["x"].attrs.update(scale_factor=0.5, _FillValue=np.int16(7))
    with closing(cqsa.patches(name, 1, axes=[0, 1]).source()) as source:
        hashed = with_full_hashes({"q": describe_input(source)}, {"q": source})
        assert hashed["q"] == describe_input(source, full=True)


def unsampled_element(grid):
    def samples(array):
        known = describe_input(cqsa.patches(array, 1, axes=range(grid.ndim - 1)).source())
        return known.sample, known.spread

    for element in np.random.default_rng(0).permutation(grid.size):
        edited = grid.copy()
        edited.flat[element] = 1000
        if samples(edited) == samples(grid):
            return element
    pytest.fail("all elements are sampled")


@pytest.mark.parametrize(("argument", "dtype"), [("mask", bool), ("bias", "f4")])
def test_an_edit_of_a_mask_or_bias_is_refused(argument, dtype):
    pairs = in_npy(np.ones((TOKENS, 50), dtype))
    keys = values((50, 4))

    def call(options):
        return cqsa.attention(values(), keys, keys, **{argument: pairs.argument}, out="out.h5", options=options)

    stop_early(call)
    pairs.edit((unsampled_token(dim=50), 7), 0)
    with pytest.raises(cqsa.StorageError, match=REFUSAL):
        call(options())


@pytest.mark.parametrize("call", [attend, backward])
@pytest.mark.parametrize(("store", "file_count"), [(in_hdf5, 1), (in_zarr, 1), (in_parts, 2)])
def test_files_are_hashed_once_in_each_run(call, store, file_count, hashed):
    x = store(values())
    stop_early(partial(call, x.argument))
    assert len(hashed) == file_count
    stop_early(partial(call, x.argument))
    assert len(hashed) == 2 * file_count
    make_newer(x.file)
    call(x.argument, options())
    assert len(hashed) == 3 * file_count


@pytest.mark.parametrize("call", [attend, backward])
def test_an_edit_is_refused_although_its_time_is_set_back(call):
    x = in_npy(values())
    stop_early(partial(call, x.argument))
    before = os.stat(x.file)
    x.store(TOKEN, 1000)
    os.utime(x.file, ns=(before.st_atime_ns, before.st_mtime_ns))
    with pytest.raises(cqsa.StorageError, match=REFUSAL):
        cqsa.resume("out.h5")


@pytest.mark.parametrize("call", [attend, backward])
def test_an_array_in_memory_is_hashed_once_in_each_run(call, hashed):
    stop_early(partial(call, values()))
    assert len(hashed) == 1
    call(values(), options())
    assert len(hashed) == 2


def test_neither_further_lanes_nor_a_repeated_call_nor_a_plain_call_hash(hashed):
    x = in_npy(values())
    stop_early(partial(attend, x.argument), lanes=3)
    for lane in range(3):
        cqsa.run_lane("out.h5", lane)
    attend(x.argument, options(lanes=3))
    attend(x.argument, cqsa.Options(), out="plain.h5")
    assert len(hashed) == 1


def test_a_lane_refuses_an_edit():
    x = in_npy(values())
    stop_early(partial(attend, x.argument), lanes=3)
    x.edit(TOKEN, 1000)
    with pytest.raises(cqsa.StorageError, match=REFUSAL):
        cqsa.run_lane("out.h5", 2)


@pytest.mark.parametrize("call", [attend, backward])
def test_a_copy_of_the_folder_ends_with_the_same_bytes(call, monkeypatch, caplog):
    os.mkdir("first")
    monkeypatch.chdir("first")
    x = in_npy(values())
    call(x.argument, options())
    expected = Path("out.h5").read_bytes()
    os.remove("out.h5")
    stop_early(partial(call, x.argument))
    shutil.copytree(".", "../second")
    make_newer("../second/x.npy")
    cqsa.resume("../second/out.h5")
    assert Path("../second/out.h5").read_bytes() == expected
    assert not caplog.messages


def test_a_job_whose_first_beginning_was_killed_has_the_hashes():
    os.mkdir("out.h5.job")
    attend(in_npy(values()).argument, options())
    assert all("full" in record for record in recorded_inputs().values())


@pytest.mark.parametrize("call", [attend, backward])
def test_a_full_check_may_use_the_hashes(call):
    x = in_npy(values())
    stop_early(partial(call, x.argument))
    cqsa.resume("out.h5", check_inputs="full")
    assert cqsa.verify("out.h5", rows=4, check_inputs="full").passed
    x.store(TOKEN, 1000)
    with pytest.raises(cqsa.StorageError, match="differences: values"):
        cqsa.verify("out.h5", rows=4, check_inputs="full")


@pytest.mark.parametrize(("limit_bytes", "expected"), [(1000, {"k", "v"}), (4000, {"q", "k", "v"})])
def test_a_file_behind_dask_is_hashed_only_if_it_is_small(monkeypatch, limit_bytes, expected):
    monkeypatch.setattr("cqsa_arrays.durable.provenance.hash_cost.MAX_COMPUTED_BYTES", limit_bytes)
    lazy = dask.array.from_zarr(in_zarr(values((100, 4))).argument)
    cqsa.attention(lazy, values(), values(), out="out.h5", options=options())
    assert {name for name, record in recorded_inputs().items() if "full" in record} == expected


def test_a_store_whose_chunks_no_commit_lists_is_compared_at_the_end(monkeypatch, hashed):
    array = zarr.create_array("x.zarr", data=values(), chunks=(1000, 4))
    monkeypatch.setattr(watch, "is_cheaper_to_sample", lambda _: True)
    attend("x.zarr", options(), out="untouched.h5")
    assert len(hashed) == 1
    check = InputWatch.check

    def edit_and_check(input_watch):
        array[TOKEN] = 1000
        make_newer("x.zarr/c")
        check(input_watch)

    monkeypatch.setattr(InputWatch, "check", edit_and_check)
    with pytest.raises(cqsa.StorageError, match="changed while it was being read"):
        attend("x.zarr", options())


@pytest.mark.parametrize(
    ("shape", "window", "device", "is_cheap"),
    [
        ((1, 10**6, 64), 8, "cpu", True),  # half a second
        ((1, 10**7, 64), 8, "cpu", False),
        ((1, 10**7, 64), None, "cpu", True),  # five seconds of hours
        ((1, 2 * 10**6, 128), None, "cpu", True),
        ((1, 2 * 10**6, 128), None, "cuda:0", False),  # two seconds of half a minute
        ((10**6, 2, 2), None, "cpu", False),  # few bytes, but many reads
    ],
)
def test_what_is_cheap(shape, window, device, is_cheap):
    # It takes little memory, but is no broadcast view, whose hash would be cheap.
    x = np.lib.stride_tricks.as_strided(np.zeros(sum(shape), "f4"), shape, (4, 4, 4), writeable=False)
    mask = None if window is None else cqsa.window(window, window)
    request = attention_request(q=x, k=x, v=x, mask=mask, out="out.h5", device="cpu", dry_run=True)
    with prepared(request) as job:
        known = describe_inputs(job.inputs, "out.h5", given={})
        names = cheap_to_hash(known, job.inputs.named, [replace(job.plan, device=device)])
    assert names == (["q", "k", "v"] if is_cheap else [])
