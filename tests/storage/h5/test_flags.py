"""Flags that R, Julia and netCDF store as an enum or a bit field are masks, and nothing else."""

from __future__ import annotations

import pickle
from contextlib import ExitStack

import h5py
import numpy as np
import pytest
from h5py import h5d, h5p, h5s, h5t
from support.cases.key_vector_calls import choose_paging

import cqsa_arrays as cqsa
from cqsa_arrays import ArgumentError
from cqsa_arrays.cli.main import main

RNG = np.random.default_rng(0)
Q, K, V = RNG.normal(size=(3, 40, 4))
KEEP = RNG.random(40) < 0.7
FALSE_TRUE = {"false": 0, "true": 1}
WITH_NA = {"FALSE": 0, "TRUE": 1, "NA": 2}


def enum(members, base):
    """Return the HDF5 type of an enum, and the NumPy type that has its bytes."""
    return h5t.py_create(h5py.enum_dtype(members, base), logical=True), base


def bit_field_of_julia():
    """Return a bit field of one byte with a precision of one bit, which h5py has no method to set."""
    return h5t.decode(h5t.STD_B8LE.encode()[:-2] + b"\x01\x00"), "u1"


TYPES = {
    "two members": enum({"FALSE": 0, "TRUE": 1}, "u1"),
    "R": enum(WITH_NA, "u1"),
    "R with NA as an int": enum({"FALSE": 0, "TRUE": 1, "NA": -(2**31)}, "<i4"),
    "lower case": enum(FALSE_TRUE, "i1"),
    "mixed case": enum({"True": 1, "False": 0}, ">i2"),
    "wide": enum({"FALSE": 0, "TRUE": 1}, "<i4"),
    "wide and big-endian": enum({"FALSE": 0, "TRUE": 1}, ">u8"),
    "Julia": bit_field_of_julia(),
    "8 bits": (h5t.STD_B8LE, "u1"),
    "8 bits, big-endian": (h5t.STD_B8BE, "u1"),
    "16 bits, big-endian": (h5t.STD_B16BE, ">u2"),
    "32 bits": (h5t.STD_B32LE, "<u4"),
    "64 bits, big-endian": (h5t.STD_B64BE, ">u8"),
}
STORAGES = ("contiguous", "chunked", "compressed")
WAYS = ("name", "cqsa.open", "attribute", "pickled", "h5py", "writable")


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


def write(flags, kind, storage="contiguous", path="flags.h5"):
    stored_type, dtype = TYPES[kind] if isinstance(kind, str) else kind
    properties = h5p.create(h5p.DATASET_CREATE)
    if storage != "contiguous":
        properties.set_chunk(tuple(length // 3 + 1 for length in flags.shape))
    if storage == "compressed":
        properties.set_shuffle()
        properties.set_deflate(1)
    with h5py.File(path, "w") as file:
        dataset = h5d.create(file.id, b"keep", stored_type, h5s.create_simple(flags.shape), properties)
        dataset.write(h5s.ALL, h5s.ALL, flags.astype(dtype), mtype=stored_type)
    return f"{path}:/keep"


def given_as(way, stack, path="flags.h5"):
    if way == "name":
        return f"{path}:/keep"
    if way == "cqsa.open":
        return cqsa.open(f"{path}:/keep")
    if way == "attribute":
        return cqsa.open(path).keep
    if way == "pickled":
        return pickle.loads(pickle.dumps(cqsa.open(path).keep))
    if way == "netCDF4":
        return stack.enter_context(pytest.importorskip(way).Dataset(path))["keep"]
    if way == "h5netcdf":
        return stack.enter_context(pytest.importorskip(way).File(path, "r"))["keep"]
    return stack.enter_context(h5py.File(path, "r+" if way == "writable" else "r"))["keep"]


def assert_masks_like(mask, booleans):
    expected = cqsa.attention(Q, K, V, mask=booleans)
    np.testing.assert_allclose(cqsa.attention(Q, K, V, mask=mask), expected, atol=1e-12)


@pytest.mark.parametrize("storage", STORAGES)
@pytest.mark.parametrize("kind", TYPES)
def test_flags_are_a_mask(kind, storage):
    write(KEEP, kind, storage)
    for way in WAYS:
        with ExitStack() as stack:
            assert_masks_like(given_as(way, stack), KEEP)
    np.testing.assert_array_equal(cqsa.open("flags.h5:/keep")[3::2], KEEP[3::2])


@pytest.mark.parametrize("seed", range(30))
def test_random_flags_give_the_values_of_booleans(seed, stack):
    rng = np.random.default_rng(seed)
    q, k, v = rng.normal(size=(3, 2, 3, 20, 4))
    shape = [rng.choice([1, length]) for length in (2, 3, 20)] + [20]
    flags = rng.random(shape[rng.integers(4) :]) < 0.7
    write(flags, str(rng.choice(list(TYPES))), rng.choice(STORAGES))
    mask = given_as(rng.choice(WAYS), stack)
    if rng.random() < 0.5:
        mask = cqsa.causal() & mask
        flags = cqsa.causal() & flags
    result = cqsa.attention(q, k, v, mask=mask)
    np.testing.assert_allclose(result, cqsa.attention(q, k, v, mask=flags), atol=1e-12)
    assert cqsa.verify(result, q, k, v, mask=mask).passed


def write_netcdf(members, base, *, written=40, **settings):
    netcdf = pytest.importorskip("netCDF4")
    with netcdf.Dataset("flags.nc", "w") as file:
        file.createDimension("token", None if written < 40 else 40)
        file.createVariable("token", "i4", ("token",))[:] = np.arange(40)
        boolean = file.createEnumType(base, "boolean", members)
        file.createVariable("keep", boolean, ("token",), **settings)[:written] = KEEP[:written].astype(base)


@pytest.mark.parametrize("way", ["name", "cqsa.open", "h5py", "netCDF4", "h5netcdf"])
@pytest.mark.parametrize(
    ("members", "base", "settings"),
    [
        (FALSE_TRUE, "u1", {}),
        (FALSE_TRUE, "i2", {"zlib": True}),
        ({"FALSE": 0, "TRUE": 1}, "i4", {}),
        (WITH_NA, "u1", {"fill_value": 2}),
    ],
)
def test_an_enum_of_netcdf_is_a_mask(members, base, settings, way, stack):
    write_netcdf(members, base, **settings)
    assert_masks_like(given_as(way, stack, "flags.nc"), KEEP)


@pytest.mark.parametrize("base", ["u1", "i4"])
@pytest.mark.parametrize("members", [FALSE_TRUE, {"FALSE": 0, "TRUE": 1}])
def test_unwritten_flags_of_netcdf_are_refused(members, base):
    write_netcdf(members, base, written=30)
    with pytest.raises(ArgumentError, match=r"^mask: .*(missing|only 0 and 1)"):
        cqsa.attention(Q, K, V, mask="flags.nc:/keep")


@pytest.mark.parametrize("way", ["netCDF4", "h5netcdf"])
def test_the_open_variable_of_an_enum_is_refused_as_a_bias_and_works_as_a_mask(way, stack):
    write_netcdf(FALSE_TRUE, "u1")
    flags = given_as(way, stack, "flags.nc")
    with pytest.raises(ArgumentError, match="pass it as the mask"):
        cqsa.attention(Q, K, V, bias=flags)
    np.testing.assert_allclose(cqsa.attention(Q, K, V, mask=flags), cqsa.attention(Q, K, V, mask=KEEP))


@pytest.mark.parametrize("kind", ["R", "wide", "8 bits", "16 bits, big-endian"])
@pytest.mark.parametrize("storage", STORAGES)
def test_another_value_than_0_and_1_is_refused(kind, storage):
    flags = KEEP.astype(int)
    flags[17] = 2
    with pytest.raises(ArgumentError, match="mask: found the integer 2; expected only 0 and 1"):
        cqsa.attention(Q, K, V, mask=write(flags, kind, storage))


@pytest.mark.parametrize("storage", STORAGES)
@pytest.mark.parametrize("kind", ["R", "16 bits, big-endian"])
def test_a_long_vector_is_paged_and_checked_before_the_work(kind, storage, monkeypatch):
    rng = np.random.default_rng(1)
    x = rng.standard_normal((1500, 2))
    np.save("x.npy", x)
    flags = rng.integers(2, size=1500)
    expected = cqsa.attention(x, x, x, mask=flags == 1)
    runs = choose_paging(monkeypatch, is_paged=True)
    result = cqsa.attention("x.npy", "x.npy", "x.npy", mask=write(flags, kind, storage), device="cpu")
    np.testing.assert_allclose(result, expected, atol=1e-12)
    assert runs[0].problem.paged_names
    runs.clear()
    flags[-1] = 2
    with pytest.raises(ArgumentError, match="the integer 2"):
        cqsa.attention("x.npy", "x.npy", "x.npy", mask=write(flags, kind, storage, "na.h5"), device="cpu")
    assert not runs


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("kind", ["two members", "R", "8 bits, big-endian"])
def test_flags_are_no_other_input(kind, way, stack):
    flags = np.random.default_rng(2).integers(2, size=(40, 40))
    name = write(flags, kind, "chunked")
    x = np.eye(40)
    given = given_as(way, stack)
    for argument in ("q", "k", "v", "bias"):
        inputs = {"q": x, "k": x, "v": x}
        with pytest.raises(ArgumentError, match=rf"^{argument}: .* holds flags.*as the mask.*open\(name\)\[\.\.\.\]"):
            cqsa.attention(**inputs | {argument: given})
    with pytest.raises(ArgumentError, match="holds flags"):
        cqsa.linear(x, given)
    stack.close()
    np.testing.assert_array_equal(cqsa.open(name)[...], flags)


@pytest.mark.parametrize("way", ["name", "h5py"])
def test_patches_of_flags_are_only_a_mask(way, stack):
    write(KEEP.reshape(5, 8), "R", "compressed")
    patches = cqsa.patches(given_as(way, stack), 1)
    assert_masks_like(patches, KEEP)
    with pytest.raises(ArgumentError, match=r"^bias: .* holds flags"):
        cqsa.attention(Q, K, V, bias=patches)
    with pytest.raises(ArgumentError, match=r"^v: .* holds flags"):
        cqsa.attention(Q, K, patches)


def test_parts_with_flags_are_opened_and_are_no_values():
    column = KEEP[:, None]
    with h5py.File("day0.h5", "w") as file:
        file["keep"] = column[:10].astype("u1")
    write(column[10:25], "R", path="day1.h5")
    write(column[25:], "R", path="day2.h5")
    parts = cqsa.open("day*.h5:/keep")
    np.testing.assert_array_equal(parts[...], column)
    assert [file.holds_flags for file in parts.stored.files] == [False, True, True]
    with pytest.raises(ArgumentError, match=r"^v: day1.h5:/keep holds flags"):
        cqsa.attention(Q, K, parts)


@pytest.mark.parametrize("way", ["name", "h5py"])
@pytest.mark.parametrize("kind", ["R", "wide", "Julia", "16 bits, big-endian"])
def test_a_virtual_dataset_of_flags_is_only_a_mask(kind, way, stack):
    write(KEEP, kind, path="source.h5")
    properties = h5p.create(h5p.DATASET_CREATE)
    space = h5s.create_simple(KEEP.shape)
    properties.set_virtual(space, b"source.h5", b"keep", space)
    with h5py.File("flags.h5", "w") as file:
        h5d.create(file.id, b"keep", TYPES[kind][0], space, properties)
    flags = given_as(way, stack)
    assert_masks_like(flags, KEEP)
    with pytest.raises(ArgumentError, match="holds flags"):
        cqsa.attention(Q, K, V, bias=flags)


@pytest.mark.parametrize("members", [{"land": 0, "sea": 1}, {"true": 0, "false": 1}, {"false": 0, "yes": 1, "true": 2}])
def test_other_enums_are_refused_with_advice_that_works(members, stack):
    name = write(KEEP, enum(members, "u1"))
    listed = ", ".join(f"{value} for '{member}'" for member, value in members.items())
    with pytest.raises(ArgumentError, match="enumerated values") as refusal:
        cqsa.attention(Q, K, V, mask=name)
    assert refusal.value.remedy.startswith("Open it with h5py as mask. As a mask, pass mask[...] == value")
    assert listed in refusal.value.remedy
    with pytest.raises(ArgumentError, match=r"As a mask, pass path\[\.\.\.\] == value"):
        cqsa.open(name)
    dataset = given_as("h5py", stack)
    assert_masks_like(dataset[...] == 1, KEEP)
    with pytest.raises(ArgumentError, match=r"enumerated values.*bias.astype\('float64'\)"):
        cqsa.attention(Q, K, V, bias=name)
    result = cqsa.attention(Q, K, V, bias=dataset.astype("float64"))
    np.testing.assert_allclose(result, cqsa.attention(Q, K, V, bias=1.0 * KEEP))


def test_flags_are_still_ids():
    assert_masks_like(cqsa.segments(write(KEEP, "R")), KEEP[:, None] == KEEP)


@pytest.mark.parametrize("way", ["name", "h5py", "writable"])
@pytest.mark.parametrize(("kind", "storage"), [("wide", "contiguous"), ("8 bits, big-endian", "compressed")])
def test_a_job_resumes_and_verifies(kind, storage, way, stack):
    q = np.tile(Q, (150, 1))  # enough for several tasks
    for name, array in {"q": q, "k": K, "v": V}.items():
        np.save(name, array)
    write(KEEP, kind, storage)
    mask = given_as(way, stack)
    options = cqsa.Options(durable=True, lanes=2, max_time=1e-9)
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention("q.npy", "k.npy", "v.npy", mask=mask, out="out.h5", options=options)
    stack.close()
    np.testing.assert_allclose(cqsa.resume("out.h5"), cqsa.attention(q, K, V, mask=KEEP), atol=1e-12)
    assert cqsa.verify("out.h5").passed


def test_the_command_line_takes_flags(capsys):
    name = write(KEEP, "R", "compressed")
    np.savez("qkv.npz", q=Q, k=K, v=V)
    assert main(["info", "flags.h5"]) == 0
    assert "uint8" in capsys.readouterr().out
    assert main(["attend", "qkv.npz", "--mask", name, "--out", "out.h5"]) == 0
    assert main(["verify", "out.h5"]) == 0
    np.testing.assert_allclose(cqsa.open("out.h5").out, cqsa.attention(Q, K, V, mask=KEEP), atol=1e-12)
    assert main(["attend", "qkv.npz", "--bias", name, "--out", "other.h5"]) != 0
    assert "holds flags" in capsys.readouterr().err
