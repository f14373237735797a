"""Packed and missing values in files that netCDF4 and xarray write, against what these libraries read."""

import logging
from collections import Counter

import h5py
import netCDF4
import numpy as np
import pytest
import xarray
import zarr
from support.cases.dense import assert_close, dense, stop_job
from support.command_line import run_command
from support.fresh_process import in_fresh_process
from support.peak import added_by, cache_kernels

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage import describe_argument

pytestmark = pytest.mark.filterwarnings("ignore::xarray.SerializationWarning")
RNG = np.random.default_rng(0)
Q = RNG.standard_normal((40, 3), dtype="float32")
STORED = RNG.integers(-900, 900, (40, 3)).astype("i2")
PACKED = {"scale_factor": np.float32(0.01), "add_offset": np.float32(3), "_FillValue": np.int16(-999)}
WITH_GAP = np.where(np.arange(40)[:, None] == 17, -999, STORED).astype("i2")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(path, stored, attributes, **storage):
    """Write ``stored`` numbers as they are, and return their name."""
    dims = ("time", "station")[: stored.ndim]
    if path.endswith(".zarr"):
        plain = xarray.Dataset({"x": (dims, stored.astype(stored.dtype.name), attributes)})
        plain.to_zarr(path, consolidated=False, **storage)
        return f"{path}/x"
    attributes = dict(attributes)
    with netCDF4.Dataset(path, "w") as file:
        for dim, length in zip(dims, stored.shape, strict=True):
            file.createDimension(dim, length)
        endian = "big" if stored.dtype.byteorder == ">" else "native"
        fill = attributes.pop("_FillValue", None)
        variable = file.createVariable("x", stored.dtype, dims, fill_value=fill, endian=endian, **storage)
        variable.set_auto_maskandscale(False)
        variable[...] = stored
        variable.setncatts(attributes)
    return f"{path}:/x"


def by_xarray(path):
    if path.endswith(".zarr"):
        return xarray.open_zarr(path, consolidated=False).x.values
    return xarray.load_dataset(path).x.values


def by_source(array, dtype):
    source = describe_argument(array, "v").tokens()
    block = np.empty(source.shape, dtype)
    source.read(*(Range(0, length) for length in source.shape[:3]), block)
    source.close()
    return block[0, 0]


def draw_file(rng, stem, reached):
    """Write an array with a random type, encoding and storage. Return its path and its name."""
    dtype = np.dtype(rng.choice(["i1", "u1", "i2", ">i2", "u2", "i4", "i8", "f4", ">f4", "f8"]))
    stored = rng.integers(0 if dtype.kind == "u" else -100, 100, (rng.integers(5, 30), 3)).astype(dtype)
    attributes = {}
    for name in ("_FillValue", "missing_value"):
        if rng.random() < 0.5 and not attributes:
            # xarray would miss 1e20 in float64 that it unpacks to float32.
            attributes[name] = dtype.type(1e20 if dtype.name == "float32" else 101)
            stored[rng.random(stored.shape) < rng.choice([0, 0.1])] = attributes[name]
    for name in ("scale_factor", "add_offset"):
        if rng.random() < 0.6:
            attributes[name] = rng.choice([np.float32, np.float32, np.float64])(rng.uniform(-3, 3))
    if dtype.kind == "i" and dtype.itemsize < 8 and rng.random() < 0.25:
        attributes["_Unsigned"] = "true"
    extension, storage = [
        (".nc", {}), (".nc", {"zlib": True, "chunksizes": (4, 2)}), (".zarr", {}), (".zarr", {"zarr_format": 2}),
    ][rng.integers(4)]  # fmt: skip
    reached.update([*attributes, dtype.str, f"{extension} {storage}"])
    return stem + extension, write(stem + extension, stored, attributes, **storage)


def test_random_files_have_the_bits_of_xarray():
    rng = np.random.default_rng(1)
    reached = Counter()
    for number in range(120):
        path, name = draw_file(rng, str(number), reached)
        expected = by_xarray(path)
        array = cqsa.open(name)
        for values in (array[...], array.T[...].T, by_source(array, "f8")):
            np.testing.assert_array_equal(values, expected, err_msg=name)
        np.testing.assert_array_equal(array[3, 1], expected[3, 1])
        if not (path.endswith(".zarr") and array.dtype.kind in "iu"):  # see the test of integers
            assert array.dtype.name == expected.dtype.name, name
        reached["gaps"] += np.isnan(expected).any()
    assert len(reached) == 20
    assert min(reached.values()) >= 5


@pytest.mark.parametrize("seed", range(6))
def test_random_parts_are_each_unpacked_in_their_own_way(seed):
    rng = np.random.default_rng(seed)
    paths, names = zip(*(draw_file(rng, str(number), Counter()) for number in range(4)), strict=True)
    expected = np.concatenate([by_xarray(path) for path in paths]).astype("f8")
    parts = cqsa.open(list(names))
    np.testing.assert_array_equal(parts[...], expected)
    np.testing.assert_array_equal(by_source(parts, "f8"), expected)
    np.save("q.npy", Q)
    np.save("k.npy", rng.standard_normal(expected.shape))
    np.save("seen.npy", ~np.isnan(expected).any(axis=1))
    result = cqsa.attention("q.npy", "k.npy", parts, mask="seen.npy", out="out.h5")
    assert_close(result[...], cqsa.attention(Q, np.load("k.npy"), expected, mask=np.load("seen.npy")))
    assert cqsa.verify("out.h5").passed


@pytest.mark.parametrize("attributes", [{}, {"scale_factor": 0.5}, {"missing_value": np.int16(5)}], ids=str)
def test_the_default_fill_value_is_missing_as_for_netcdf4(attributes):
    name = write("x.nc", np.where(WITH_GAP == -999, -32767, STORED).astype("i2"), attributes)
    with netCDF4.Dataset("x.nc") as file:
        expected = file["x"][...].astype("f8").filled(np.nan)
    assert np.isnan(expected[17]).all()
    np.testing.assert_array_equal(cqsa.open(name)[...], expected)
    np.testing.assert_array_equal(by_source(cqsa.open(name), "f8"), expected)


def test_values_without_missing_elements_can_be_viewed():
    array = cqsa.open(write("x.nc", Q, {}))
    assert np.shares_memory(np.asarray(array, copy=False), np.asarray(array, copy=False))


def test_integers_that_were_accepted_keep_their_type():
    for name in (write("x.zarr", STORED, {"_FillValue": -999}), write("x.nc", STORED, {"scale_factor": 1.0})):
        assert cqsa.open(name).dtype == cqsa.open(name)[...].dtype == np.int16
        assert cqsa.attention(name, name, name).dtype == np.float64


@pytest.mark.parametrize("extension", [".nc", ".zarr"])
def test_ids_and_masks_with_a_fill_value_stay_exact(extension):
    ids = 2**60 + np.arange(40) // 9  # float64 would merge them
    names = [write(f"{i}{extension}", part, {"_FillValue": -1}) for i, part in enumerate((ids, ids[:20], ids[20:]))]
    for given in (names[0], cqsa.open(names[0]), cqsa.open(names[1:])):
        assert_close(cqsa.attention(Q, Q, Q, mask=cqsa.segments(given)), dense(Q, Q, Q, ids[:, None] == ids))
    seen = (np.arange(40) % 3).astype("i1") % 2
    np.save("q.npy", Q)
    mask = write(f"mask{extension}", seen, {"_FillValue": np.int8(-1)})
    assert_close(cqsa.attention(*["q.npy"] * 3, mask=mask, out="out.h5")[...], dense(Q, Q[seen > 0], Q[seen > 0]))
    assert cqsa.verify("out.h5").passed
    gaps = write(f"gaps{extension}", seen - 1, {"_FillValue": np.int8(-1)})
    with pytest.raises(cqsa.ArgumentError, match="mask: it has missing elements"):
        cqsa.attention(Q, Q, Q, mask=gaps)
    for given in (gaps, cqsa.open(gaps)):
        with pytest.raises(cqsa.ArgumentError, match=r"missing integers \(_FillValue = -1\)"):
            cqsa.segments(given)


def test_a_function_gets_the_values():
    name = write("x.nc", WITH_GAP, PACKED)
    np.testing.assert_array_equal(cqsa.map_rows(np.negative, name), -by_xarray("x.nc"))
    with pytest.raises(cqsa.ArgumentError, match="missing integers"):
        cqsa.map_rows(np.negative, write("x.zarr", WITH_GAP, {"_FillValue": -999}))


@pytest.mark.parametrize(
    ("wide", "narrow"),
    [(np.int16([-900, 900]), np.int16([-900, 800])), (np.float32([-6, 12]), np.float32([-6, 11]))],
    ids=["packed units", "unpacked units"],
)
def test_only_values_outside_the_valid_range_are_refused(wide, narrow):
    array = cqsa.open(write("wide.nc", WITH_GAP, PACKED | {"valid_range": wide}))
    np.testing.assert_array_equal(array[...], by_xarray("wide.nc"))
    with pytest.raises(
        cqsa.ArgumentError, match=r"stores the number 8\d\d, which is outside its attribute valid_range"
    ):
        cqsa.attention(Q, Q, write("narrow.nc", WITH_GAP, PACKED | {"valid_range": narrow}))


@pytest.mark.parametrize(
    "mark",
    [
        lambda file: file.create_group("HDFEOS INFORMATION"),
        lambda file: file.attrs.create("HDFEOSVersion", "HDFEOS_V2.19"),
        lambda file: file["x"].attrs.create("calibrated_nt", 5),
        lambda file: file["x"].attrs.create("Offset", 2.0),
    ],
)
def test_the_packing_of_hdf_eos_is_refused_also_in_a_part(mark):
    for number in range(2):
        with h5py.File(f"part-{number}.h5", "w") as file:
            file.create_dataset("x", data=STORED).attrs.update(PACKED)
            if number:
                mark(file)
    with pytest.raises(cqsa.ArgumentError, match=r"part-1\.h5.*HDF-EOS"):
        cqsa.open("part-*.h5:/x")


@pytest.mark.parametrize(("own", "of_source"), [(PACKED, PACKED), (PACKED, {}), ({}, PACKED)])
def test_a_virtual_data_set_is_unpacked_once(own, of_source):
    layout = h5py.VirtualLayout((41, 3), "i2")
    with h5py.File("source.h5", "w") as file:
        file.create_dataset("x", data=STORED).attrs.update(of_source)
        layout[:40] = h5py.VirtualSource(file["x"])
    with h5py.File("virtual.h5", "w") as file:
        file.create_virtual_dataset("x", layout, fillvalue=-999).attrs.update(own)
    if not own:
        with pytest.raises(cqsa.ArgumentError, match=r"another encoding .* than its source .*source\.h5:/x"):
            cqsa.open("virtual.h5:/x")
        return
    write("x.nc", np.vstack([STORED, WITH_GAP[17:18]]), PACKED)
    np.testing.assert_array_equal(cqsa.open("virtual.h5:/x")[...], by_xarray("x.nc"))
    np.testing.assert_array_equal(by_source(cqsa.open("virtual.h5:/x"), "f4"), by_xarray("x.nc"))


def test_open_arrays_and_the_plan():
    write("x.zarr", STORED, PACKED)
    name = write("x.nc", STORED, PACKED)
    with h5py.File("x.nc") as file:
        for array, path in ((file["x"], "x.nc"), (zarr.open_array("x.zarr/x"), "x.zarr")):
            np.testing.assert_array_equal(by_source(array, "f8"), by_xarray(path))
    conversion = "int16 unpacked to float32 with scale_factor = 0.01 and add_offset = 3, _FillValue = -999 read as NaN"
    for v in (name, "x*.nc:/x"):
        assert conversion in " ".join(str(cqsa.plan(Q, Q, v)).split())


@pytest.mark.parametrize("v", ["part-1.nc:/x", "part-*.nc:/x"])
def test_a_job_resumes_and_notices_another_scale(v):
    write("part-1.nc", np.tile(STORED, (20, 1)), PACKED)
    np.save("q.npy", np.tile(Q, (20, 1)))
    stop_job("q.npy", "q.npy", v)

    def set_scale(scale):
        with h5py.File("part-1.nc", "r+") as file:
            file["x"].attrs.modify("scale_factor", [scale])

    set_scale(0.02)
    with pytest.raises(cqsa.StorageError, match="has changed"):
        cqsa.resume("out.h5")
    set_scale(0.01)
    assert_close(cqsa.resume("out.h5")[...], dense(np.load("q.npy"), np.load("q.npy"), by_xarray("part-1.nc")))
    assert cqsa.verify("out.h5").passed


@pytest.mark.parametrize("name", ["x.nc", "x.zarr"])
def test_convert_copies_the_values(name, capsys):
    source = write(name, WITH_GAP, PACKED if name == "x.nc" else {"_FillValue": -999})
    assert run_command(capsys, "convert", source, "-o", "copy.h5").code == 0
    np.testing.assert_array_equal(cqsa.open("copy.h5:/x")[...], by_xarray(name))
    assert cqsa.compare("copy.h5:/x", source).mismatches == 0


@pytest.mark.parametrize("keywords", [{}, {"out": "out.h5"}, {"out": "out.h5", "options": cqsa.Options(durable=True)}])
def test_a_result_with_nan_names_the_missing_value(caplog, keywords):
    write("part-0.nc", STORED[:10], PACKED)
    write("part-1.nc", WITH_GAP[10:], PACKED)
    with caplog.at_level(logging.WARNING):
        cqsa.attention(Q, Q, "part-*.nc:/x", mask=np.arange(40) != 17)
        assert not caplog.text
        cqsa.attention(Q, "part-*.nc:/x", "part-*.nc:/x", **keywords)
    [record] = caplog.records
    assert "k, v: part-1.nc:/x has _FillValue = -999 in token 7" in record.message


def test_the_token_of_a_missing_value_counts_from_the_start_of_a_long_file(caplog):
    values = np.ones((100_000, 16), "f4")
    values[99_990, 3] = -999
    cqsa.rms_norm(write("x.nc", values, {"_FillValue": -999}))
    assert "in token 99990" in caplog.text


def test_several_passes_and_the_command_explain_nan_once(caplog, capsys):
    name = write("x.nc", WITH_GAP, PACKED)
    cqsa.linear_attention(Q, Q, name, causal=True)
    assert caplog.text.count("v: x.nc:/x has _FillValue = -999 in token 17") == 1
    caplog.clear()
    done = run_command(capsys, "attend", "--q", name, "--k", name, "--v", name, "-o", "out.h5")
    assert "q, k, v: x.nc:/x has _FillValue" in done.err + caplog.text


def test_other_nan_is_not_blamed_on_a_fill_value(caplog):
    cqsa.attention(Q * np.nan, Q, write("x.nc", STORED, PACKED))
    assert not caplog.text


def test_a_kernel_matrix_warns_once_of_missing_points(caplog):
    cqsa.kernel_matrix(write("whole.nc", STORED, PACKED), score=cqsa.gaussian(1))
    matrix = cqsa.kernel_matrix(Q, write("x.nc", WITH_GAP, PACKED), score=cqsa.gaussian(1))
    assert np.isnan(matrix @ np.ones(40)).all()
    [message] = caplog.messages
    assert "(y: x.nc:/x has _FillValue = -999 in token 17)" in message


@pytest.mark.parametrize(
    "call",
    [
        lambda x, weight, **out: cqsa.linear(x, weight, residual=x, **out),
        lambda x, weight, **out: cqsa.top_k(x, x, 2, **out)[0],
        lambda x, weight, **out: cqsa.column_sums(x, x, **out),
        lambda x, weight, **out: cqsa.attention_backward(x, x, x, x, **out)[0],
    ],
    ids=["linear", "top_k", "column_sums", "attention_backward"],
)
def test_other_operations_get_the_values(call):
    names = write("x.nc", STORED // 9, PACKED), write("weight.nc", STORED[:3], PACKED)
    expected = call(by_xarray("x.nc"), by_xarray("weight.nc"))
    np.testing.assert_allclose(call(*names, out="out.nc")[...], expected, 1e-4, 1e-4, strict=True)
    assert cqsa.verify("out.nc").passed


def peak_of_call(short, long):
    q = np.ones((8, 64), "f4")
    cqsa.attention(q, short, short, device="cpu")
    return added_by(cqsa.attention, q, long, long, memory="8MiB", device="cpu")


@pytest.mark.slow
@pytest.mark.parametrize("storage", [{}, {"zlib": True, "chunksizes": (1000, 64)}], ids=["contiguous", "compressed"])
def test_unpacking_and_the_search_for_missing_values_stay_in_the_budget(storage, tmp_path):
    stored = np.zeros((100_000, 64), "i2")  # 24 MiB of values
    stored[-1] = -999
    short = write(str(tmp_path / "short.nc"), stored[-1000:], PACKED, **storage)
    long = write(str(tmp_path / "long.nc"), stored, PACKED, **storage)
    cache_kernels()
    assert in_fresh_process(peak_of_call, short, long, steady_heap=False) <= 8 << 20
