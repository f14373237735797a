"""Virtual datasets give what HDF5 reads, but never a fill value for a missing source. Files are found as by HDF5."""

import os
import shutil

import dask.array
import h5py
import netCDF4
import numpy as np
import pytest
import xarray
from h5py import VirtualSource, h5d, h5p, h5s, h5t
from support.cases.part_files import join_virtually, save, save_parts, save_virtual
from support.command_line import run_command

import cqsa_arrays as cqsa
from cqsa_arrays import Options, StorageError

X = np.random.default_rng(0).standard_normal((120, 8), "f4")
S = np.s_


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    (tmp_path / "home").mkdir()
    monkeypatch.chdir(tmp_path / "home")


def source(stem, array, form="h5"):
    save(stem, array, form)
    return VirtualSource(f"{stem}.h5", "x", array.shape, array.dtype)


def low_level(shape, file_name, target, origin):
    """A virtual dataset that grows. Both selections are the arguments of ``select_hyperslab``."""
    spaces = [h5s.create_simple(shape, (h5s.UNLIMITED, 8)) for _ in range(2)]
    for space, slab in zip(spaces, (target, origin), strict=True):
        space.select_hyperslab(*slab)
    properties = h5p.create(h5p.DATASET_CREATE)
    properties.set_virtual(spaces[0], file_name, b"x", spaces[1])
    with h5py.File("all.h5", "w") as file:
        h5d.create(file.id, b"x", h5t.NATIVE_FLOAT, spaces[0], properties)


def numbered():
    save_parts(X, (40, 40, 40))
    low_level((40, 8), b"part-%b.h5", ((0, 0), (h5s.UNLIMITED, 1), (40, 1), (40, 8)), ((0, 0), (1, 1), None, (40, 8)))


def growing():
    save("a", X[:31])
    target = (0, 0), (h5s.UNLIMITED, 1), (3, 1), (2, 8)
    low_level((3, 8), b"a.h5", target, ((0, 0), (1, 1), None, (h5s.UNLIMITED, 8)))


def nested():
    save_parts(X, (50, 70))
    join_virtually("inner.h5", X, (50, 70))
    return (130, 8), "f4", [(S[:120], VirtualSource("inner.h5", "x", X.shape)), (S[120:], source("a", X[:10]))]


# Each case returns the arguments of ``save_virtual``, or writes all.h5 itself. The first ones are joined by tokens.
JOINED = {
    "whole sources": lambda: (X.shape, "f4", [(S[50:], source("b", X[50:], "gzip")), (S[:50], source("a", X[:50]))]),
    "slices of one": lambda: ((70, 8), "f4", [(S[:40], source("a", X)[80:]), (S[40:], source("a", X)[5:35])]),
    "a wider type": lambda: (X.shape, "f8", [(S[...], source("a", X))]),
    "nested": nested,
    "numbered": numbered,
}
GATHERED = {
    "columns": lambda: (X.shape, "f4", [(S[:, :3], source("a", X[:, :3])), (S[:, 3:], source("b", X[:, 3:], "gzip"))]),
    "heads": lambda: ((2, 120, 8), "f4", [(0, source("a", X)), (1, source("b", -X))]),
    "interleaved": lambda: (X.shape, "f4", [(S[::2], source("a", X)[60:]), (S[1::2], source("b", X)[::2])]),
    "a gap": lambda: (X.shape, "f4", [(S[:50], source("a", X[:50])), (S[60:], source("b", X[60:]))], 0.5),
    "overlapping": lambda: (X.shape, "f4", [(S[:80], source("a", X[:80])), (S[40:], source("b", -X[40:]))]),
    "reshaped": lambda: (X.shape, "f4", [(S[...], source("a", X.reshape(3, 320)))]),
    "irregular": lambda: (X.shape, "f4", [(S[[1, 2, 7, 50]], source("a", X)[[0, 9, 10, 11]])]),
    "a narrower type": lambda: (X.shape, "i1", [(S[...], source("a", 90 * X))]),
    "growing": growing,
}


@pytest.mark.parametrize("case", [*JOINED, *GATHERED])
def test_mappings_give_the_elements_that_hdf5_reads(case):
    arguments = (JOINED | GATHERED)[case]()
    if arguments:
        save_virtual("all.h5", *arguments)
    name = "all.h5:/x"
    with h5py.File("all.h5") as file:
        x = file["x"][...]
        expected = pytest.approx(cqsa.attention(x, x, x, scale=0.01), abs=1e-4)
        assert cqsa.attention(*[file["x"]] * 3, scale=0.01) == expected
    array = cqsa.open(name)
    for key in (..., S[::-3], S[..., [1, 0]], -1):
        assert np.array_equal(array[key], x[key])
        assert np.array_equal(array.T[key], x.T[key])
    assert np.array_equal(cqsa.map_rows(lambda rows: rows, array.T), x.T)
    assert ("gathered" in str(cqsa.plan(name, name, name))) == (case in GATHERED)
    assert cqsa.attention(name, name, name, scale=0.01, out="out.h5", options=Options(durable=True))[...] == expected
    assert cqsa.verify("out.h5").passed


def test_a_file_that_is_open_for_writing_may_hold_the_sources():
    with h5py.File("all.h5", "w") as file:
        file["a"] = X[:50]
        layout = h5py.VirtualLayout(X.shape, "f4")
        layout[:50] = VirtualSource(".", "a", (50, 8))
        layout[50:] = source("b", X[50:])
        x = file.create_virtual_dataset("x", layout)
        assert cqsa.attention(x, x, x) == pytest.approx(cqsa.attention(X, X, X), abs=1e-5)
        assert np.array_equal(x, X)


@pytest.mark.parametrize("fault", ["no file", "no dataset", "too short"])
def test_a_missing_source_is_named_on_every_way(fault, capsys):
    save_parts(X, (50, 70))
    name = join_virtually("all.h5", X, (50, 70))
    os.remove("part-1.h5")
    if fault != "no file":
        with h5py.File("part-1.h5", "w") as file:
            file["x" if fault == "too short" else "y"] = X[:60]
    with h5py.File("all.h5") as file:
        arrays = [name, file["x"], file["x"].astype("f8")]
        calls = [lambda x=x: cqsa.attention(X, x, X) for x in arrays]
        calls.append(lambda: cqsa.attention(X, dask.array.from_array(file["x"]), X))
        calls += [lambda x=x: cqsa.compare(x, X) for x in arrays] + [lambda x=x: cqsa.alibi(x) for x in arrays]
        for call in (*calls, lambda: cqsa.open(name)):
            with pytest.raises(cqsa.CqsaError, match=r"part-1\.h5"):
                call()
    outcome = run_command(capsys, "info", "all.h5")
    assert "/x has 2 parts, from part-0.h5:/x to part-1.h5:/x" in outcome.out
    assert "no: " in outcome.out


@pytest.mark.parametrize("reader", ["netCDF4", "xarray over netcdf4", "xarray over h5netcdf"])
def test_a_missing_source_is_named_behind_the_readers_of_netcdf(reader):
    def attend():
        if reader == "netCDF4":
            file = netCDF4.Dataset("all.h5")
        elif reader == "xarray over netcdf4":
            file = xarray.open_dataset("all.h5", engine="netcdf4")
        else:
            file = xarray.open_dataset("all.h5", engine="h5netcdf", phony_dims="sort")
        with file:
            return cqsa.attention(X, file["x"], X)

    save_parts(X, (50, 70))
    join_virtually("all.h5", X, (50, 70))
    np.testing.assert_allclose(attend(), cqsa.attention(X, X, X), atol=1e-6)
    os.remove("part-1.h5")
    with pytest.raises(StorageError, match=r"part-1\.h5"):
        attend()


def test_parts_without_an_order_are_refused(tmp_path):
    for paths in tmp_path.glob("*.h5"), {"a.h5", "b.h5"}:
        with pytest.raises(cqsa.ArgumentError, match="in their order"):
            cqsa.open(paths)


def test_a_virtual_data_set_of_itself_is_refused():
    name = save_virtual("all.h5", X.shape, "f4", [(..., VirtualSource("all.h5", "x", X.shape))])
    with pytest.raises(StorageError, match="probably in a cycle"):
        cqsa.open(name)


def write_master(kind, target):
    if kind == "virtual":
        return save_virtual("master/all.h5", X.shape, "f4", [(..., VirtualSource(target, "x", X.shape))])
    with h5py.File("master/all.h5", "w") as file:
        file["x"] = h5py.ExternalLink(target, "/x")
    return "master/all.h5:/x"


@pytest.mark.parametrize("kind", ["virtual", "link"])
@pytest.mark.parametrize("is_absolute", [False, True])
def test_files_are_found_where_hdf5_finds_them(kind, is_absolute, monkeypatch):
    """Each place has other numbers, and the one that was found is then removed."""
    places = ["written", "prefix", "master", "."][0 if is_absolute else 1 :]
    for number, place in enumerate(places):
        os.makedirs(place, exist_ok=True)
        save(f"{place}/a", X + number)
    name = write_master(kind, os.path.abspath("written/a.h5") if is_absolute else "a.h5")
    monkeypatch.setenv("HDF5_VDS_PREFIX" if kind == "virtual" else "HDF5_EXT_PREFIX", os.path.abspath("prefix"))
    for number, place in enumerate(places):
        assert np.array_equal(cqsa.open(name, follow_links=True), X + number)
        if os.name != "nt":  # there, HDF5 has its own copy of the environment
            with h5py.File("master/all.h5") as file:
                assert np.array_equal(file["x"], X + number)
        if place == "master":
            assert np.array_equal(cqsa.open(name), X + number)
        else:
            with pytest.raises(StorageError, match=r"a\.h5:/x, which is outside .*follow_links=True"):
                cqsa.open(name)
        os.remove(f"{place}/a.h5")


def test_sources_that_were_followed_are_found_again_and_may_move(capsys):
    save_parts(X, (50, 70), stem="../part")
    name = join_virtually("all.h5", X, (50, 70), "../part")
    cqsa.attention(name, name, name, out="out.h5", options=Options(follow_links=True))
    assert cqsa.verify("out.h5").passed
    assert run_command(capsys, "convert", name, "-o", "x.npy", "--follow-links").code == 0
    assert np.array_equal(np.load("x.npy"), X)
    for number in range(2):
        shutil.move(f"../part-{number}.h5", f"moved-{number}.h5")
    with pytest.raises(StorageError, match=r"part-0\.h5"):
        cqsa.verify("out.h5")
    assert cqsa.verify("out.h5", **dict.fromkeys("qkv", "moved-*.h5")).passed


def test_other_mappings_of_the_same_sources_are_another_input():
    sources = source("a", X[:60]), source("b", X[60:])
    name = save_virtual("all.h5", X.shape, "f4", zip((S[::2], S[1::2]), sources, strict=True))
    cqsa.attention(name, name, name, out="out.h5")
    save_virtual("all.h5", X.shape, "f4", zip((S[1::2], S[::2]), sources, strict=True))
    with pytest.raises(StorageError, match="has changed"):
        cqsa.verify("out.h5")


def test_a_virtual_bias_weight_or_table_is_read():
    bias = X @ X.T
    halves = S[:, :60], S[:, 60:]
    name = save_virtual(
        "bias.h5", bias.shape, "f4", [(key, source(f"b{i}", bias[key])) for i, key in enumerate(halves)]
    )
    assert cqsa.attention(X, X, X, bias=name) == pytest.approx(cqsa.attention(X, X, X, bias=bias), abs=1e-5)
    assert cqsa.linear(bias, name) == pytest.approx(cqsa.linear(bias, bias), rel=1e-4, abs=1e-2)
    ids = np.arange(120) // 50
    save_parts(ids, (20, 100), stem="ids")
    masks = [cqsa.segments(one) for one in (ids, join_virtually("ids.h5", ids, (20, 100), "ids"))]
    assert np.array_equal(*(cqsa.attention(X, X, X, mask=mask) for mask in masks))


def test_a_lost_numbered_source_is_refused(caplog):
    save_parts(X, (40, 40, 40))
    low_level(X.shape, b"part-%b.h5", ((0, 0), (h5s.UNLIMITED, 1), (40, 1), (40, 8)), ((0, 0), (1, 1), None, (40, 8)))
    cqsa.layer_norm("all.h5:/x")
    assert not caplog.text
    os.remove("part-2.h5")
    with pytest.raises(cqsa.ArgumentError, match=r"part-2\.h5:/x is short or missing.* a pattern of the sources"):
        cqsa.layer_norm("all.h5:/x")
    assert np.array_equal(cqsa.layer_norm("part-*.h5:/x"), cqsa.layer_norm(X[:80]))
