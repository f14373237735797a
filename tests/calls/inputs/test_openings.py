"""A call opens each input file at most twice with its library, sees its present state, and leaves it closed."""

import os
import shutil
from collections import Counter

import dask.array as da
import h5py
import netCDF4
import numpy as np
import pytest
import xarray as xr
import zarr

import cqsa_arrays as cqsa
from cqsa_arrays.calls import run
from cqsa_arrays.durable import running
from cqsa_arrays.storage import dataset, h5
from cqsa_arrays.storage.base.kept_files import MAX_ALIKE, keeps_files, stop_keeping_files
from cqsa_arrays.storage.h5 import slabs
from cqsa_arrays.verification.api import Finder
from cqsa_arrays.verification.comparing import arrays
from cqsa_arrays.verification.comparing.output_pair import OutputPair
from cqsa_arrays.verification.sampling.checks import Computation

TOKENS = 40
_RNG = np.random.default_rng(0)
DATA = xr.Dataset(
    {
        **{name: (("time", "feature"), _RNG.standard_normal((TOKENS, 4))) for name in "qkv"},
        "bias": ("time", _RNG.standard_normal(TOKENS)),
        "valid": ("time", np.arange(TOKENS) % 5 > 0),
        "ids": ("time", np.arange(TOKENS) // 10),
    },
    {"time": np.arange(TOKENS), "feature": np.arange(4), "height": ("time", _RNG.random(TOKENS))},
)
IN_CHUNKS = {name: {"zlib": True, "chunksizes": (5, 4)} for name in "qkv"}
DURABLE = cqsa.Options(durable=True)


def in_hdf5(path="in.h5", data=DATA, **settings):
    with h5py.File(path, "w") as file:
        for name, array in data.items():
            file.create_dataset(name, data=array.values, **settings)
    return f"{path}:/"


def in_netcdf(encoding=None):
    DATA.to_netcdf("in.nc", encoding=encoding)
    return "in.nc:/"


def in_parts(encoding=None, count=2):
    for number, tokens in enumerate(np.array_split(np.arange(TOKENS), count)):
        DATA.isel(time=tokens).to_netcdf(f"in-{number:02}.nc", encoding=encoding)
    return "in-*.nc:/"


def in_zarr(version=3):
    DATA.to_zarr("in.zarr", consolidated=False, zarr_format=version)
    return "in.zarr/"


def in_archive():
    shutil.make_archive("in", "zip", in_zarr())
    return "in.zip:"


FORMATS = {
    "hdf5": in_hdf5,
    "hdf5 chunks": lambda: in_hdf5(compression="gzip"),
    "netcdf": in_netcdf,
    "netcdf chunks": lambda: in_netcdf(IN_CHUNKS),
    "parts": in_parts,
    "parts in chunks": lambda: in_parts(IN_CHUNKS),
    "zarr": in_zarr,
    "zarr 2": lambda: in_zarr(2),
    "zipped zarr": in_archive,
}
# Each takes a function that returns an array by its name.
CALLS = {
    "attention": lambda x: cqsa.attention(*map(x, "qkv")),
    "bias and mask": lambda x: cqsa.attention(*map(x, "qkv"), bias=x("bias"), mask=x("valid"), out="out.nc"),
    "durable": lambda x: cqsa.attention(*map(x, "qkv"), out="out.h5", options=DURABLE),
    "no locks": lambda x: cqsa.top_k(*map(x, "qk"), 3, options=cqsa.Options(locking=False)),
    "passes": lambda x: cqsa.linear_attention(*map(x, "qkv"), out="out.h5"),
    "durable passes": lambda x: cqsa.linear_attention(*map(x, "qkv"), out="out.h5", options=DURABLE),
    "gradients": lambda x: cqsa.attention_backward(*map(x, "qkv"), grad_output=x("v"), out="out.h5"),
    "plan": lambda x: cqsa.plan(*map(x, "qkv"), bias=x("bias")),
    "segments": lambda x: cqsa.segments(x("ids")),
    "compare": lambda x: cqsa.compare(x("q"), x("k")),
    "function": lambda x: cqsa.map_rows(np.add, x("q"), x("k"), out="out.h5"),
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def openings(monkeypatch):
    """Counts by their paths the inputs that h5py and zarr open. An archive counts as one file."""
    counts = Counter()

    def count(module, name):
        real = getattr(module, name)

        def counted(path, /, *arguments, **keywords):
            if isinstance(path, (str, bytes)) and os.path.relpath(os.fsdecode(path)).startswith("in"):
                counts[os.path.relpath(os.fsdecode(path))] += 1
            return real(path, *arguments, **keywords)

        monkeypatch.setattr(module, name, counted)

    count(h5py.h5f, "open")
    count(zarr, "open_array")
    real_init = zarr.storage.ZipStore.__init__

    def counted_init(store, path, **keywords):
        counts[os.path.relpath(path)] += 1
        real_init(store, path, **keywords)

    monkeypatch.setattr(zarr.storage.ZipStore, "__init__", counted_init)
    return counts


def open_files():
    """The names of the files in this folder that h5py has open."""
    names = (os.fsdecode(file.name) for file in h5py.h5f.get_obj_ids(types=h5py.h5f.OBJ_FILE))
    return {os.path.relpath(name) for name in names if os.path.exists(name) and os.getcwd() in os.path.abspath(name)}


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("form", FORMATS)
def test_a_call_opens_each_file_at_most_twice_and_closes_it(form, call, openings):
    prefix = FORMATS[form]()
    openings.clear()
    CALLS[call](prefix.__add__)
    assert 1 <= max(openings.values()) <= 2, openings
    assert open_files() == set()


@pytest.mark.parametrize("call", ["bias and mask", "durable", "passes", "gradients"])
def test_the_file_of_open_netcdf_variables_is_opened_at_most_twice(call, openings):
    in_netcdf(IN_CHUNKS)
    with netCDF4.Dataset("in.nc") as file:
        CALLS[call](file.__getitem__)
        assert 1 <= openings["in.nc"] <= 2
        assert open_files() == set()


def test_verify_opens_an_input_at_most_twice(openings):
    CALLS["bias and mask"](in_netcdf(IN_CHUNKS).__add__)
    openings.clear()
    assert cqsa.verify("out.nc").passed
    assert 1 <= openings["in.nc"] <= 2
    assert open_files() == set()


def interrupt(*arguments):
    raise KeyboardInterrupt


@pytest.mark.parametrize("form", ["hdf5", "hdf5 chunks", "parts in chunks"])
def test_no_file_stays_open_after_an_error(form, monkeypatch):
    x = FORMATS[form]().__add__
    with pytest.raises(cqsa.ArgumentError) as missing:  # its traceback keeps all frames alive
        cqsa.attention(x("q"), x("k"), x("absent"))
    with pytest.raises(cqsa.BudgetError) as too_small:
        cqsa.attention(*map(x, "qkv"), memory=1000)
    monkeypatch.setattr(run, "run_lanes", interrupt)
    with pytest.raises(KeyboardInterrupt) as interrupted:
        cqsa.attention(*map(x, "qkv"), out="out.h5")
    assert open_files() == set(), (missing, too_small, interrupted)


@pytest.mark.parametrize("call", ["attention", "durable", "passes"])
def test_a_contiguous_input_is_not_locked_while_the_call_computes(call, monkeypatch):
    seen = []
    for module, name in ((run, "run_lanes"), (running, "claim_and_run_lanes")):
        compute = getattr(module, name)
        monkeypatch.setattr(module, name, lambda *given, compute=compute: seen.append(open_files()) or compute(*given))
    CALLS[call](in_netcdf().__add__)
    assert seen
    assert not any(seen)


def test_many_parts_are_not_all_kept_and_leave_room_for_another_file(openings, monkeypatch):
    bias = in_hdf5() + "bias"
    prefix = in_parts(count=2 * MAX_ALIKE + 4)
    counts = []
    real_open = h5py.h5f.open
    monkeypatch.setattr(h5py.h5f, "open", lambda *a, **k: counts.append(len(open_files())) or real_open(*a, **k))
    cqsa.attention(*map(prefix.__add__, "qkv"), bias=bias)
    assert max(counts) <= MAX_ALIKE + 1
    assert 1 <= openings["in.h5"] <= 2


@pytest.mark.parametrize("write", [in_hdf5, lambda path, data: data.to_zarr(path, consolidated=False) and f"{path}/"])
@pytest.mark.parametrize("is_one_call", [False, True])
def test_a_file_that_was_replaced_is_read_anew(write, is_one_call):
    def read_both():
        first = dataset(write("in", DATA) + "q")[...].copy()
        write("new", DATA.isel(time=slice(7)))
        os.rename("in", "old")
        os.rename("new", "in")
        return first, dataset("in:/q" if write is in_hdf5 else "in/q")[...]

    first, second = keeps_files(read_both)() if is_one_call else read_both()
    np.testing.assert_array_equal(first, DATA.q)
    np.testing.assert_array_equal(second, DATA.q[:7])


@pytest.mark.parametrize("form", ["hdf5", "hdf5 chunks"])
def test_an_input_can_be_rewritten_between_calls(form):
    x = FORMATS[form]().__add__
    before = CALLS["attention"](x)
    with h5py.File("in.h5", "r+") as file:
        file["v"][...] *= 2
    np.testing.assert_array_equal(CALLS["attention"](x), 2 * before)


@pytest.mark.parametrize("form", ["hdf5", "hdf5 chunks"])
def test_a_result_is_written_into_the_file_of_its_named_inputs(form):
    x = FORMATS[form]().__add__
    expected = CALLS["attention"](x)
    with h5py.File("in.h5", "r+") as file:
        cqsa.attention(*map(x, "qkv"), out=file.create_dataset("out", expected.shape, expected.dtype))
    assert open_files() == set()
    np.testing.assert_allclose(cqsa.open("in.h5:/out")[...], expected, atol=1e-12)


def test_verify_and_compare_do_not_lock_contiguous_files_while_they_read(monkeypatch):
    x = in_hdf5().__add__
    for out in ("out.h5", "other.h5"):
        cqsa.attention(*map(x, "qkv"), out=out)
    seen = {}

    def watch(owner, name):
        real = getattr(owner, name)
        seen[name] = []
        monkeypatch.setattr(owner, name, lambda *a, **k: seen[name].append(open_files()) or real(*a, **k))

    watch(Computation, "_sample")  # of either reference
    watch(OutputPair, "differences")
    watch(arrays, "_compare_blocks")
    assert cqsa.verify("out.h5").passed
    assert cqsa.compare("out.h5", "other.h5").passed
    assert not cqsa.compare(x("q"), x("k")).passed
    assert all(files and not any(files) for files in seen.values()), seen


def test_a_full_check_does_not_lock_the_inputs_that_it_hashes(monkeypatch):
    CALLS["durable"](in_hdf5().__add__)
    seen = []
    find = Finder.find
    monkeypatch.setattr(Finder, "find", lambda *given: seen.append(open_files()) or find(*given))
    assert cqsa.verify("out.h5", check_inputs="full").passed
    assert seen == [set()] * 3


class OpensForEachSlice:
    shape, dtype, ndim = DATA.k.shape, DATA.k.dtype, 2

    def __getitem__(self, key):
        with h5py.File("in.h5", "r", swmr=True) as file:
            return file["k"][key]


@pytest.mark.parametrize("wrap", [lambda array: array, da.from_array, lambda array: xr.DataArray(da.from_array(array))])
@pytest.mark.parametrize(
    "call",
    [
        cqsa.compare,
        lambda q, k: cqsa.attention(q, k, k, score=cqsa.gaussian(1.0), out="out.h5"),
        lambda q, k: cqsa.kernel_matrix(q, k, score=cqsa.gaussian(1.0)),
    ],
)
def test_a_lazy_array_may_open_the_file_of_another_input_in_its_own_mode(call, wrap):
    call(in_hdf5() + "q", wrap(OpensForEachSlice()))


class OpensWhenConverted:
    def __array__(self, dtype=None, copy=None):
        return OpensForEachSlice()[...]


def test_an_array_without_slices_may_open_the_file_of_another_input_in_its_own_mode():
    assert cqsa.compare(in_hdf5() + "k", OpensWhenConverted()).passed


def test_the_function_of_map_rows_may_open_the_file_of_its_input_in_its_own_mode():
    def scaled(rows):
        return rows * OpensForEachSlice()[0]

    q = in_hdf5() + "q"
    out = cqsa.map_rows(scaled, q)
    np.testing.assert_array_equal(out, scaled(DATA.q.values))
    assert cqsa.verify(out, cqsa.map_rows, scaled, q).passed


def test_a_shared_file_stays_usable_when_its_call_lets_go_of_it(monkeypatch):
    """Threads share the files of a call, which may end at any time."""
    kept_file = slabs.kept_file

    def taken_away(*arguments):
        file = kept_file(*arguments)
        stop_keeping_files()
        return file

    monkeypatch.setattr(slabs, "kept_file", taken_away)
    assert cqsa.open(in_hdf5() + "q").shape == DATA.q.shape
    assert open_files() == set()


def test_the_lazy_package_of_hdf5_code_can_be_probed():
    """To find the module of a ufunc, pickle asks all modules for its name."""
    assert not hasattr(h5, "erf")
