"""Each Dask array of a call on a cluster has a copy of its own, which a stopped job uses only while it is right."""

import os

import dask.array as da
import h5py
import ml_dtypes
import numpy as np
import pytest
import xarray as xr
import zarr
from support.cases.dense import assert_close
from support.cases.edited_inputs import make_hashing_costly, unsampled_token, values
from support.ray_stand_in import Ray

import cqsa_arrays as cqsa
from cqsa_arrays.distributed import attend, copies

ARRAYS = np.random.default_rng(0).standard_normal((3, 30, 4))
X = ARRAYS[0]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def interrupt():
    raise KeyboardInterrupt


def on_cluster(arrays, *, stops=False, **keywords):
    ray = Ray(after_task=interrupt) if stops else Ray()
    return attend(ray, *arrays, out="out.h5", memory="1GiB", lanes=2, **keywords)[...]


def stop(arrays):
    with pytest.raises(KeyboardInterrupt):
        on_cluster(arrays, stops=True)


ONE_NAME = {
    "Dask": lambda array: da.from_array(array, (10, 4), name="x"),
    "derived": lambda array: da.from_array(array, (10, 4), name="x") + 0,
    "xarray": lambda array: xr.DataArray(array, dims=("token", "feature")).chunk(token=10),
}


@pytest.mark.parametrize("is_stopped", [False, True])
@pytest.mark.parametrize("make", ONE_NAME.values(), ids=ONE_NAME)
def test_arrays_of_one_name_stay_apart(make, is_stopped):
    if is_stopped:
        stop(map(make, ARRAYS))
    assert_close(on_cluster(map(make, ARRAYS)), cqsa.attention(*ARRAYS))


def test_so_do_names_that_give_one_file_name():
    arrays = [da.from_array(array, name=name) for array, name in zip(ARRAYS, ("x y", "x.y", "x_y"), strict=True)]
    assert_close(on_cluster(arrays), cqsa.attention(*ARRAYS))


def test_equal_arrays_share_a_copy():
    lazy = da.from_array(X, (10, 4))
    on_cluster([lazy[:20] + 1 for _ in range(3)])
    assert len(os.listdir("out.h5.inputs")) == 1


@pytest.mark.skipif(os.name == "nt", reason="permissions of POSIX")
@pytest.mark.parametrize(("before", "after"), [(None, 0o700), (0o755, 0o700), (0o775, 0o770)])
def test_copies_are_private_from_their_first_block(before, after):
    if before is not None:
        os.mkdir("out.h5.inputs")
        os.chmod("out.h5.inputs", before)
    modes = set()

    def noted(block):
        if os.path.isdir("out.h5.inputs") and os.listdir("out.h5.inputs"):
            modes.add(os.stat("out.h5.inputs").st_mode & 0o777)
        return block

    x = da.from_array(X, (10, 4)).map_blocks(noted, dtype=float, name="x")
    assert_close(on_cluster([x] * 3), cqsa.attention(X, X, X))
    assert modes == {after}


def from_store():
    return [da.from_zarr("x.zarr")] * 3


@pytest.mark.parametrize("restarts", [False, True])
def test_a_stopped_job_refuses_a_store_that_was_rewritten(restarts):
    store = zarr.create_array("x.zarr", data=X, chunks=(10, 4))
    stop(from_store())
    store[:] = 2 * X
    with pytest.raises(cqsa.StorageError, match=r"^q: its values have changed.*cqsa\.resume.*restart=True"):
        on_cluster(from_store())
    if restarts:
        assert_close(on_cluster(from_store(), options=cqsa.Options(restart=True)), cqsa.attention(*[2 * X] * 3))
    else:
        assert_close(cqsa.resume("out.h5")[...], cqsa.attention(X, X, X))


def test_it_goes_on_if_the_store_has_the_same_values():
    store = zarr.create_array("x.zarr", data=X, chunks=(10, 4))
    stop(from_store())
    store[:] = X
    assert_close(on_cluster(from_store()), cqsa.attention(X, X, X))


def named(array, name, *, labels=None):
    lazy = da.from_array(array, (1000, 4), name=name) * 2
    if labels is None:
        return [lazy] * 3
    return [xr.DataArray(lazy, {"token": labels}, ("token", "feature"))] * 3


@pytest.mark.parametrize("labels", [None, np.arange(3000)], ids=["Dask", "xarray"])
@pytest.mark.parametrize("name", ["x", "y"])
def test_a_large_expression_goes_on_by_its_values_whatever_its_name(name, labels, monkeypatch):
    make_hashing_costly(monkeypatch)
    x = values()
    edited = values()
    edited[unsampled_token()] = 9
    stop(named(x, "x", labels=labels))
    with pytest.raises(cqsa.StorageError, match="restart=True"):
        on_cluster(named(edited, name, labels=labels))
    result = on_cluster(named(x, 2 * name if name == "y" else name, labels=labels))
    np.testing.assert_allclose(result, cqsa.attention(*[2 * x] * 3), atol=1e-4)


def test_a_full_check_refuses_the_same_values_with_other_labels():
    with pytest.raises(KeyboardInterrupt):
        on_cluster(named(X, "x", labels=np.arange(30)), stops=True, options=cqsa.Options(check_inputs="full"))
    with pytest.raises(cqsa.StorageError, match="other coordinates"):
        on_cluster(named(X, "y", labels=np.arange(30) + 1))


def test_a_large_open_dataset_goes_on_although_dask_names_it_anew(monkeypatch):
    make_hashing_costly(monkeypatch)
    with h5py.File("x.h5", "w") as file:
        file["x"] = X
    with h5py.File("x.h5") as file:
        stop([da.from_array(file["x"], name=False)] * 3)
        assert_close(on_cluster([da.from_array(file["x"], name=False)] * 3), cqsa.attention(X, X, X))
    assert len(os.listdir("out.h5.inputs")) == 1


@pytest.mark.parametrize(("expression", "mode"), [(lambda x: x, "sampled"), (abs, "trust")])
def test_unchanged_reads_and_trusted_expressions_are_not_compared(expression, mode, monkeypatch):
    zarr.create_array("x.zarr", data=abs(X), chunks=(10, 4))
    monkeypatch.setattr(copies, "_has_newer_files", lambda array, store: False)  # the times may be equal
    stop(map(expression, from_store()))
    monkeypatch.setattr(copies, "_write_block", None)
    result = on_cluster(map(expression, from_store()), options=cqsa.Options(check_inputs=mode))
    assert_close(result, cqsa.attention(*[abs(X)] * 3))


EXPRESSIONS = {
    "masked": lambda x: da.ma.masked_greater(x, 2),
    "bfloat16": lambda x: x.astype(ml_dtypes.bfloat16),
    "integers": lambda x: xr.DataArray((9 * x).astype("i2"), attrs={"_FillValue": 3}),
    "uneven chunks": lambda x: x[np.arange(30)[::-1]].rechunk(((7, 20, 3), (4,))),
}


@pytest.mark.parametrize("expression", EXPRESSIONS.values(), ids=EXPRESSIONS)
def test_an_expression_equals_its_copy(expression):
    v = expression(da.from_array(X, (10, 4)))
    np.save("x.npy", X)
    stop(["x.npy", "x.npy", v])
    np.testing.assert_allclose(on_cluster(["x.npy", "x.npy", v]), cqsa.attention(X, X, v), atol=1e-5)
