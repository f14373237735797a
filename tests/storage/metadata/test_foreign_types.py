"""Booleans, signs, objects and nullable columns as xarray, PyTables, MATLAB and AnnData store them."""

from __future__ import annotations

import re
from contextlib import ExitStack

import anndata
import dask.array as da
import h5netcdf
import h5py
import ml_dtypes
import netCDF4
import numpy as np
import pandas as pd
import pytest
import tables
import xarray as xr
import zarr
from support.command_line import run_command

import cqsa_arrays as cqsa
from cqsa_arrays import ArgumentError
from cqsa_arrays.calls.checks import unapplied_types
from cqsa_arrays.storage.libraries.sliced import read_slice

RNG = np.random.default_rng(0)
X = RNG.standard_normal((60, 8))
KEEP = RNG.random(60) < 0.5
PAIRS = RNG.random((60, 60)) < 0.5
SIGNED = RNG.integers(-100, -2, (60, 4)).astype("int8")


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


def reference(v=X, *, q=X, mask=True, bias=0.0):
    weights = np.exp(q @ X.T / np.sqrt(8) + bias) * mask
    return weights @ v.astype("f8") / weights.sum(axis=1, keepdims=True)


def assert_close(result, expected):
    np.testing.assert_allclose(result, expected, rtol=1e-10, atol=1e-12)


def given_as(way, path, name, stack):
    if way == "name":
        return f"{path}:/{name}"
    if way == "cqsa.open":
        return cqsa.open(f"{path}:/{name}")
    opener = {"h5py": h5py.File, "netCDF4": netCDF4.Dataset, "h5netcdf": h5netcdf.File}[way]
    return stack.enter_context(opener(path, "r"))[name]


WAYS = ("name", "cqsa.open", "h5py", "netCDF4", "h5netcdf")


# ---- the booleans of xarray


def write_booleans(**encoding):
    xr.Dataset({"keep": ("key", KEEP)}).to_netcdf("keep.nc", encoding={"keep": encoding})


@pytest.mark.parametrize("compressed", [False, True])
@pytest.mark.parametrize("way", WAYS)
def test_booleans_of_xarray_are_refused_as_a_bias_and_work_as_a_mask(way, compressed, stack):
    write_booleans(zlib=compressed)
    keep = given_as(way, "keep.nc", "keep", stack)
    with pytest.raises(ArgumentError, match="pass it as the mask") as refusal:
        cqsa.attention(X, X, X, bias=keep)
    assert refusal.value.argument == "bias"
    assert_close(cqsa.attention(X, X, X, mask=keep), reference(mask=KEEP))


def test_booleans_as_integers_in_zarr_are_refused_as_a_bias():
    array = zarr.create_array("keep.zarr", shape=KEEP.shape, dtype="int8", attributes={"dtype": "bool"})
    array[:] = KEEP
    for keep in ("keep.zarr", array):
        with pytest.raises(ArgumentError, match="pass it as the mask"):
            cqsa.plan(X, X, X, bias=keep)


def write_matlab(array, matlab_class, **storage):
    with h5py.File("keep.mat", "w", userblock_size=512) as file:  # as save -v7.3 does
        file.create_dataset("keep", data=array.T.astype("u1"), **storage)
        file["keep"].attrs["MATLAB_class"] = np.bytes_(matlab_class)


@pytest.mark.parametrize("compression", [None, "gzip"])
@pytest.mark.parametrize("way", ["name", "cqsa.open", "netCDF4"])
def test_a_logical_array_of_matlab_is_refused_as_a_bias_and_works_as_a_mask(way, compression, stack):
    write_matlab(PAIRS, "logical", compression=compression)
    keep = given_as(way, "keep.mat", "keep" if way == "netCDF4" else "keep.T", stack)
    with pytest.raises(ArgumentError, match=r"MATLAB_class = 'logical'.*pass it as the mask"):
        cqsa.attention(X, X, X, bias=keep)
    assert_close(cqsa.attention(X, X, X, mask=keep), reference(mask=PAIRS.T if way == "netCDF4" else PAIRS))


def test_integers_of_matlab_are_still_added():
    write_matlab(PAIRS, "uint8")
    assert_close(cqsa.attention(X, X, X, bias="keep.mat:/keep.T"), reference(bias=PAIRS))


def test_other_integers_and_the_bias_of_a_layer_are_still_added():
    write_booleans()
    xr.Dataset({"bias": ("key", KEEP.astype("int8"))}).to_netcdf("bias.nc")
    assert_close(cqsa.attention(X, X, X, bias="bias.nc:/bias"), reference(bias=KEEP))
    assert_close(cqsa.linear(X, X, bias="keep.nc:/keep"), X @ X.T + KEEP)


@pytest.mark.parametrize("continued_by", ["resume", "the call"])
@pytest.mark.parametrize("bias", ["keep.nc:/keep", "keep.mat:/keep.T"])
def test_a_job_that_adds_booleans_is_not_continued(bias, continued_by, monkeypatch):
    write_booleans()
    write_matlab(KEEP[None], "logical")
    q = np.tile(X, (100, 1))  # enough for several tasks
    np.save("q.npy", q)
    np.save("x.npy", X)

    def call(**settings):
        options = cqsa.Options(durable=True, lanes=2, **settings)
        names = "q.npy", "x.npy", "x.npy"
        return cqsa.attention(*names, bias=bias, out="out.h5", options=options)

    with monkeypatch.context() as as_released:
        as_released.setattr(unapplied_types, "refuse_added_booleans", lambda _: None)
        with pytest.raises(cqsa.JobStopped):
            call(max_time=1e-9)
    with pytest.raises(ArgumentError, match="pass it as the mask"):
        call(restart=True)
    with pytest.raises(ArgumentError, match="pass it as the mask"):
        cqsa.resume("out.h5") if continued_by == "resume" else call()


def test_booleans_of_xarray_are_refused_as_a_bias_behind_dask_unless_they_are_computed_with(stack):
    write_booleans()
    keep = da.from_array(given_as("h5py", "keep.nc", "keep", stack))
    with pytest.raises(ArgumentError, match="pass it as the mask"):
        cqsa.attention(X, X, X, bias=keep)
    assert_close(cqsa.attention(X, X, X, bias=2 * keep), reference(bias=2 * KEEP))


@pytest.mark.parametrize("out", ["copy.npy", "copy.h5"])
def test_a_copy_of_the_booleans_of_xarray_has_booleans(out, capsys):
    write_booleans()
    assert "--dtype same" in run_command(capsys, "convert", "keep.nc:/keep", "-o", out).err
    assert run_command(capsys, "convert", "keep.nc:/keep", "-o", out, "--dtype", "same").code == 0
    assert_close(cqsa.attention(X, X, X, bias=out.replace(".h5", ".h5:/keep")), reference(mask=KEEP))


# ---- the enums of netCDF


def write_enum(written=60, *, is_unlimited=False):
    with netCDF4.Dataset("enum.nc", "w") as file:
        file.createDimension("key", None if is_unlimited else 60)
        file.createVariable("other", "f4", "key")[:60] = 0
        flags = file.createVariable("keep", file.createEnumType("i1", "flag", {"FALSE": 0, "TRUE": 1}), "key")
        flags[:written] = KEEP[:written].astype("i1")


def test_an_enum_of_booleans_is_never_added(stack):
    write_enum()
    for keep in ("enum.nc:/keep", cqsa.open("enum.nc:/keep")):
        assert_close(cqsa.attention(X, X, X, bias=keep), reference(mask=KEEP))
        assert_close(cqsa.attention(X, X, keep).ravel(), reference(KEEP[:, None]).ravel())
    for keep in (xr.load_dataset("enum.nc").keep, given_as("netCDF4", "enum.nc", "keep", stack)):
        with pytest.raises(ArgumentError, match="pass it as the mask"):
            cqsa.attention(X, X, X, bias=keep)
        assert_close(cqsa.attention(X, X, X, mask=keep), reference(mask=KEEP))


@pytest.mark.parametrize("is_unlimited", [False, True])
@pytest.mark.parametrize("argument", ["mask", "bias"])
@pytest.mark.parametrize("way", ["name", "cqsa.open", "h5py", "h5netcdf"])
def test_unwritten_flags_are_refused(way, argument, is_unlimited):
    write_enum(40, is_unlimited=is_unlimited)
    with ExitStack() as stack, pytest.raises(ArgumentError, match="never written"):
        cqsa.attention(X, X, X, **{argument: given_as(way, "enum.nc", "keep", stack)})
    with netCDF4.Dataset("enum.nc") as file:
        advised = np.ma.filled(file["keep"][...] == 1, False)
    assert_close(cqsa.attention(X, X, X, mask=advised), reference(mask=KEEP & (np.arange(60) < 40)))


# ---- the booleans of PyTables


@pytest.mark.parametrize("compressed", [False, True])
@pytest.mark.parametrize("way", ["name", "cqsa.open", "h5py"])
def test_booleans_of_pytables_work_like_other_booleans(way, compressed, stack):
    blocks = np.eye(2, dtype=bool)
    with tables.open_file("flags.h5", "w") as file:
        for name, array in {"pairs": PAIRS, "blocks": blocks}.items():
            if compressed:
                file.create_carray("/", name, obj=array, filters=tables.Filters(3))
            else:
                file.create_array("/", name, array)
    pairs = given_as(way, "flags.h5", "pairs", stack)
    assert_close(cqsa.attention(X, X, X, mask=pairs), reference(mask=PAIRS))
    assert_close(cqsa.attention(X, X, X, bias=pairs), reference(mask=PAIRS))
    assert_close(cqsa.attention(X, X, pairs), reference(PAIRS))
    mask = cqsa.block_sparse(given_as(way, "flags.h5", "blocks", stack), 30)
    assert_close(cqsa.attention(X, X, X, mask=mask), reference(mask=np.kron(blocks, np.ones((30, 30)))))
    with pytest.raises(ArgumentError, match="bool"):
        cqsa.attention(pairs, pairs, X)


def test_an_output_with_parts_of_pytables_booleans_verifies():
    for number, part in enumerate((PAIRS[:25], PAIRS[25:])):
        with tables.open_file(f"part{number}.h5", "w") as file:
            file.create_earray("/", "v", obj=part)
    np.save("x.npy", X)
    assert_close(cqsa.attention("x.npy", "x.npy", "part*.h5:/v", out="out.h5"), reference(PAIRS))
    assert cqsa.verify("out.h5").passed


@pytest.mark.parametrize("way", ["name", "cqsa.open", "h5py"])
def test_booleans_of_one_bit_are_read_as_pytables_3_12_writes_them(way, stack):
    blocks = np.eye(2, dtype=bool)
    one_bit = h5py.h5t.STD_B8LE.copy().encode()
    one_bit = h5py.h5t.decode(one_bit[:-2] + b"\1\0")  # the type ends with its precision, which h5py cannot set
    with h5py.File("flags.h5", "w") as file:
        for name, array in {"pairs": PAIRS, "blocks": blocks, "ids": KEEP}.items():
            dataset = h5py.h5d.create(file.id, name.encode(), one_bit, h5py.h5s.create_simple(array.shape))
            dataset.write(h5py.h5s.ALL, h5py.h5s.ALL, array.view("u1"), one_bit)
            file[name].attrs["CLASS"] = np.bytes_("ARRAY")
    mask = cqsa.block_sparse(given_as(way, "flags.h5", "blocks", stack), 30)
    assert_close(cqsa.attention(X, X, X, mask=mask), reference(mask=np.kron(blocks, np.ones((30, 30)))))
    assert_close(cqsa.attention(X, X, X, mask=given_as(way, "flags.h5", "pairs", stack)), reference(mask=PAIRS))
    assert cqsa.compare(given_as(way, "flags.h5", "pairs", stack), PAIRS).passed
    assert not cqsa.compare(given_as(way, "flags.h5", "pairs", stack), ~PAIRS).passed
    if way != "cqsa.open":  # which gives booleans, and no ids
        mask = cqsa.segments(given_as(way, "flags.h5", "ids", stack))
        assert_close(cqsa.attention(X, X, X, mask=mask), reference(mask=KEEP[:, None] == KEEP))


def test_slices_of_pytables_booleans_are_those_of_numpy(stack):
    flags = PAIRS.reshape(6, 10, 60)
    with tables.open_file("flags.h5", "w") as file:
        file.create_carray("/", "flags", obj=flags, chunkshape=(2, 3, 7))
    dataset = given_as("h5py", "flags.h5", "flags", stack)
    for key in [(), np.s_[2, 1:9], np.s_[1:, 4, ::7], np.s_[5, 9, 50:99], np.s_[:, 3:3]]:
        np.testing.assert_array_equal(read_slice(dataset, key, "out"), flags[key].view("u1"), strict=True)


def test_bit_fields_of_other_programs_are_no_booleans():
    with h5py.File("flags.h5", "w") as file:
        h5py.h5d.create(file.id, b"flags", h5py.h5t.STD_B8LE, h5py.h5s.create_simple((60,)))
    with pytest.raises(ArgumentError, match="a bit field"):
        cqsa.attention(X, X, X, bias="flags.h5:/flags")


# ---- signs


def write_unsigned(path, signed, flag="false", **settings):
    with netCDF4.Dataset(path, "w") as file:
        file.createDimension("time", len(signed))
        file.createDimension("station", 4)
        variable = file.createVariable("v", f"u{signed.itemsize}", ("time", "station"), **settings)
        variable[:] = signed.view(variable.dtype)
        variable._Unsigned = flag


@pytest.mark.parametrize(("dtype", "compressed"), [("int8", False), ("int16", True)])
@pytest.mark.parametrize("way", WAYS)
def test_unsigned_integers_that_xarray_reads_as_signed_are_refused(way, dtype, compressed, stack):
    signed = SIGNED.astype(dtype)
    write_unsigned("v.nc", signed, zlib=compressed)
    by_xarray = xr.load_dataset("v.nc")["v"]
    with pytest.raises(ArgumentError, match=r"v: .*_Unsigned.* open the file with xarray"):
        cqsa.attention(X, X, given_as(way, "v.nc", "v", stack))
    assert_close(cqsa.attention(X, X, by_xarray), reference(signed))


def test_parts_patches_points_and_copies_refuse_that_sign(capsys):
    write_unsigned("v0.nc", SIGNED[:25])
    write_unsigned("v1.nc", SIGNED[25:])
    with pytest.raises(ArgumentError, match=r"v: .*_Unsigned"):
        cqsa.attention(X, X, "v*.nc:/v")
    with pytest.raises(ArgumentError, match=r"k: .*_Unsigned"):
        cqsa.plan(X[:, :1], cqsa.patches("v0.nc:/v", 1), np.ones((100, 2)))
    with pytest.raises(ArgumentError, match=r"y: .*_Unsigned"):
        cqsa.kernel_matrix(X[:, :4], "v0.nc:/v", score=cqsa.gaussian(1))
    with pytest.raises(ArgumentError, match=r"v: .*_Unsigned"):
        cqsa.kernel_matrix(X[:25], score=cqsa.gaussian(1)) @ cqsa.open("v0.nc:/v")
    done = run_command(capsys, "convert", "v0.nc:/v", "-o", "copy.h5")
    assert (done.code, "_Unsigned" in done.err) == (2, True)


@pytest.mark.parametrize("way", ["name", "h5py"])
def test_a_sign_beside_a_fill_value_is_applied(way, stack):
    write_unsigned("v.nc", SIGNED, fill_value=7)
    assert_close(cqsa.attention(X, X, given_as(way, "v.nc", "v", stack)), reference(SIGNED))


@pytest.mark.parametrize("fill_value", [None, 7])
def test_a_capital_false_changes_no_sign_as_in_xarray_and_netcdf4(fill_value):
    write_unsigned("v.nc", SIGNED, "False", fill_value=fill_value)
    assert_close(cqsa.attention(X, X, "v.nc:/v"), reference(SIGNED.view("u1")))


# ---- the bits of bfloat16


@pytest.mark.parametrize("bits", ["u2", "i2"])
@pytest.mark.parametrize("text", ["torch.bfloat16", "BF16", str(ml_dtypes.bfloat16)])
def test_bfloat16_is_known_by_its_name_in_any_library(text, bits):
    values = X.astype(ml_dtypes.bfloat16)
    with h5py.File("v.h5", "w") as file:
        file.create_dataset("v", data=values.view(bits)).attrs["dtype"] = text
    opened = zarr.create_array("v.zarr", data=values.view(bits), attributes={"dtype": text})
    for name in ("v.h5:/v", "v.zarr"):
        np.testing.assert_array_equal(cqsa.open(name)[...], values, strict=True)
    with pytest.raises(ArgumentError, match="bits of bfloat16"):
        cqsa.attention(X, X, opened)


# ---- MATLAB and Octave


@pytest.mark.parametrize("way", ["name", "cqsa.open", "h5py", "netCDF4"])
def test_matlab_objects_are_refused(way, stack):
    with h5py.File("data.mat", "w", userblock_size=512) as file:
        file["times"] = np.array([[0xDD000000, 2, 1, 1, 1, 1]], "uint32")
        file["times"].attrs["MATLAB_class"] = np.bytes_("datetime")
        file["times"].attrs["MATLAB_object_decode"] = np.int32(3)
    for use in (lambda times: cqsa.attention(X[:, :6], times, X[:1], layout="nd"), cqsa.segments):
        with pytest.raises(ArgumentError, match="MATLAB object of the class 'datetime'"):
            use(given_as(way, "data.mat", "times", stack))


def test_a_matlab_object_that_is_open_in_pytables_is_refused():
    with h5py.File("data.mat", "w", userblock_size=512) as file:
        file["times"] = np.array([[0xDD000000, 2, 1, 1, 1, 1]], "uint32")
        file["times"].attrs["MATLAB_class"] = np.bytes_("datetime")
        file["times"].attrs["MATLAB_object_decode"] = np.int32(3)
    with tables.open_file("data.mat") as file, pytest.raises(ArgumentError, match="of the class 'datetime'"):
        cqsa.attention(X[:, :6], file.root.times, X[:1])


def test_a_column_of_pytables_is_not_asked_for_the_attributes_of_matlab():
    with tables.open_file("table.h5", "w") as file:
        column = file.create_table("/", "table", np.rec.fromarrays([np.arange(60)], names="count")).cols.count
        assert cqsa.compare(column, np.arange(60), tolerance=0).passed
        assert_close(cqsa.attention(X, X, column), cqsa.attention(X, X, np.arange(60.0)))


def write_reversed(program, array):
    """Return the name of a dataset in which ``program`` has stored ``array``, which it shows transposed."""
    with h5py.File("data.mat", "w") as file:
        file["x/value"] = array
        if program == "MATLAB":
            file["x/value"].attrs["MATLAB_class"] = np.bytes_("double")
        else:
            file["x"].attrs["OCTAVE_NEW_FORMAT"] = np.uint8(1)
    return "data.mat:/x/value"


def advised_array(message):
    path, layout = re.search(r"pass cqsa\.open\('(.+?)', layout='(\w+)'\)", message).groups()
    return cqsa.open(path, layout=layout)


def refusal_of(call, array):
    with pytest.raises(ArgumentError) as refusal:
        call(array)
    return str(refusal.value)


@pytest.mark.parametrize(("program", "way"), [("MATLAB", "name"), ("Octave", "cqsa.open")])
@pytest.mark.parametrize(
    ("array", "call", "expected"),
    [
        (KEEP[None].astype("u1"), lambda x: cqsa.attention(X, X, X, mask=x, layout="nd"), reference(mask=KEEP)),
        (PAIRS * 2.0, lambda x: cqsa.attention(X, X, X, bias=x), reference(bias=PAIRS * 2.0)),
        (X[:5], lambda x: cqsa.linear(X, x), X @ X[:5].T),
    ],
    ids=["mask", "bias", "weight"],
)
def test_the_advised_layout_of_a_mask_bias_or_weight_works(array, call, expected, program, way, stack):
    write_reversed(program, array)
    message = refusal_of(call, given_as(way, "data.mat", "x/value", stack))
    assert "pass layout" not in message
    assert_close(call(advised_array(message)), expected)


@pytest.mark.parametrize(
    "call",
    [
        lambda x: cqsa.linear(x, X[:8], split_heads=2),
        lambda x: cqsa.kernel_matrix(x, score=cqsa.gaussian(1.0)) @ X[:, 0],
        lambda x: cqsa.compare(x, X.copy()).passed,
    ],
    ids=["split_heads", "kernel_matrix", "compare"],
)
def test_a_call_without_a_layout_for_its_array_is_sent_to_open(call):
    message = refusal_of(call, write_reversed("MATLAB", X))
    np.testing.assert_allclose(call(advised_array(message)), call(X), rtol=1e-5)


def test_the_advice_for_a_vector_of_a_layer_works():
    message = refusal_of(lambda bias: cqsa.linear(X, X[:8], bias=bias), write_reversed("MATLAB", X[:1]))
    assert "np.ravel" in message
    assert_close(cqsa.linear(X, X[:8], bias=np.ravel(advised_array(message))), X @ X[:8].T + X[0])


def test_a_command_does_not_advise_its_own_layout_for_a_mask(capsys):
    np.savez("qkv.npz", q=X, k=X, v=X)
    name = write_reversed("MATLAB", KEEP[None].astype("u1"))
    message = run_command(capsys, "attend", "qkv.npz", "--mask", name, "-o", "out.h5").err
    assert "--layout" not in message
    assert "np.save" in message
    np.save("keep.npy", advised_array(message))
    assert run_command(capsys, "attend", "qkv.npz", "--mask", "keep.npy", "-o", "out.h5").code == 0
    assert_close(cqsa.open("out.h5:/out"), reference(mask=KEEP))


def test_a_mask_with_a_wrong_attribute_layout_is_sent_to_open():
    with h5py.File("mask.h5", "w") as file:
        file["mask"] = PAIRS
        file["mask"].attrs["layout"] = "rows"
    with pytest.raises(ArgumentError, match=r"Pass cqsa\.open\('.*mask\.h5:/mask', layout=\.\.\.\)"):
        cqsa.attention(X, X, X, mask="mask.h5:/mask", layout="nd")
    assert_close(cqsa.attention(X, X, X, mask=cqsa.open("mask.h5:/mask", layout="nd")), reference(mask=PAIRS))


# ---- AnnData


@pytest.mark.filterwarnings("ignore:zarr v3 autosharding")
@pytest.mark.parametrize("zarr_format", [None, 2, 3])
def test_the_refusal_of_a_nullable_column_says_how_to_load_it(zarr_format, stack):
    if zarr_format is None:
        root = stack.enter_context(h5py.File("cells.h5ad", "w"))
        name = "cells.h5ad:/keep"
    else:
        root = zarr.open_group("cells.zarr", mode="w", zarr_format=zarr_format)
        name = "cells.zarr/keep"
    anndata.io.write_elem(root, "keep", pd.arrays.BooleanArray(np.ones(60, bool), mask=~KEEP))
    for column in (name, root["keep"]):
        message = refusal_of(lambda v: cqsa.attention(X, X, v), column)
        assert "values" not in message
        assert re.search(r"missing.* anndata\.io\.read_elem\(group\).* column\.to_numpy\(bool, na_value=False", message)
    loaded = anndata.io.read_elem(root["keep"]).to_numpy(bool, na_value=False)
    assert_close(cqsa.attention(X, X, X, mask=loaded), reference(mask=KEEP))
