"""``out=`` takes the caller's own array on disk: an h5py dataset, a netCDF4 variable, a Zarr array or a memory map."""

import os
from collections import Counter

import h5py
import ml_dtypes
import netCDF4
import numpy as np
import pandas as pd
import pytest
import xarray
import zarr
from support.cases.disk_targets import CHUNKED, KINDS, Targets, assert_holds
from support.cases.storage_files import normal
from support.fresh_process import in_fresh_process
from support.peak import added_by
from support.systems import needs_linux

import cqsa_arrays as cqsa
from cqsa_arrays.skipping.sort.restoring import Order
from cqsa_arrays.storage.writing import target_sink
from cqsa_arrays.storage.writing.targets import Hdf5Target, NetcdfTarget

Q, K, V = (normal((2, 2, 300, 8), seed=seed) for seed in range(3))
X = Q[0, 0]
EXPECTED = cqsa.attention(X, X, X)
WEIGHT = normal((12, 8), seed=3)
OPERATIONS = {
    "attention": (cqsa.attention, (Q, K, V), {"causal": True}),
    "tokens first": (cqsa.attention, (Q.swapaxes(1, 2),) * 3, {"layout": "bnhd"}),
    "batch axes": (cqsa.attention, (np.stack([Q, K, V]),) * 3, {}),
    "batch axes of scalars": (cqsa.log_sum_exp, (np.stack([Q, K, V]),) * 2, {}),
    "lanes": (cqsa.attention, (Q, K, V), {"options": cqsa.Options(lanes=3, chunks=7, cover="cqs")}),
    "log_sum_exp": (cqsa.log_sum_exp, (Q, K), {}),
    "top_k": (cqsa.top_k, (Q, K, 5), {}),
    "column_sums": (cqsa.column_sums, (Q, K), {}),
    "fused gradients": (cqsa.attention_backward, (Q, K, V, Q), {}),
    "gradients in passes": (cqsa.attention_backward, (Q, K, V, Q), {"options": cqsa.Options(lanes=2)}),
    "linear_attention": (cqsa.linear_attention, (Q, K, V), {"causal": True}),
    "linear": (cqsa.linear, (X, WEIGHT), {"split_heads": 3}),
    "feed_forward": (cqsa.feed_forward, (Q, WEIGHT, WEIGHT.T), {}),
    "layer_norm": (cqsa.layer_norm, (Q,), {}),
    "rms_norm": (cqsa.rms_norm, (X,), {}),
    "rotary": (cqsa.rotary, (Q,), {}),
    "map_rows": (cqsa.map_rows, (lambda x: x.argmax(axis=1), Q), {}),
}


@pytest.fixture
def targets(tmp_path):
    with Targets(tmp_path) as targets:
        yield targets


@pytest.mark.parametrize("name", OPERATIONS)
def test_every_operation_fills_arrays_on_disk(name, targets):
    operation, arguments, keywords = OPERATIONS[name]
    expected = operation(*arguments, **keywords)
    # Every operation writes through the same sink, so each takes the chunked kinds in turn.
    turn = list(OPERATIONS).index(name)
    for kind in KINDS if name.startswith(("tokens", "batch")) else (CHUNKED[turn % 4], KINDS[4 + turn % 4]):
        out = targets.like(kind, expected)
        returned = operation(*arguments, **keywords, out=out)
        assert all(a is b for a, b in zip(returned, out, strict=True)) if isinstance(out, tuple) else returned is out
        assert_holds(out, expected)
        if kind != "Fortran map":  # verify merges the batch axes of a map without a copy
            assert cqsa.verify(out, operation, *arguments, **keywords, rows=8).passed
    assert all(name.startswith("target") for name in os.listdir(targets.folder))


def test_verify_finds_a_wrong_row(targets):
    out = cqsa.attention(X, X, X, out=targets.like("netCDF", EXPECTED))
    out[-1] = 0
    assert not cqsa.verify(out, X, X, X).passed


def test_arrays_on_disk_and_in_memory_in_one_tuple(targets):
    expected = cqsa.attention_backward(Q, K, V, Q)
    for options in (cqsa.Options(), cqsa.Options(lanes=2)):
        out = targets.new("Zarr", Q.shape), np.empty_like(Q), targets.new("map", Q.shape)
        cqsa.attention_backward(Q, K, V, Q, out=out, options=options)
        assert_holds(out, expected)


@pytest.mark.parametrize("seed", range(12))
def test_each_chunk_is_written_once(seed, targets, monkeypatch):
    """Random layouts, chunks and covers, with boxes so small that there are many."""
    rng = np.random.default_rng(seed)
    monkeypatch.setattr(target_sink, "BOX_BYTES", int(rng.choice([64, 2000, 1 << 18])))
    monkeypatch.setattr(target_sink, "JOINED_BYTES", target_sink.BOX_BYTES // 4)
    layout = str(rng.choice(["bhnd", "bnhd", "hnd", "nhd", "nd"]))
    lengths = {"b": 2, "h": 3, "n": int(rng.integers(400, 900)), "d": 6}
    x = normal(tuple(lengths[axis] for axis in layout), seed=seed)
    chunks = tuple(int(rng.integers(max(1, length // 8), length + 1)) for length in x.shape)
    kind = CHUNKED[seed % len(CHUNKED)]
    out = targets.new(kind, x.shape, rng.choice(["f4", "f8"]), chunks)
    stored_chunks = getattr(out, "shards", None) or chunks
    writes = Counter()

    def counting(write):
        def counted(self, key, block):
            for part, chunk, length in zip(key, stored_chunks, x.shape, strict=True):
                assert part.start % chunk == 0
                assert part.stop % chunk == 0 or part.stop == length
            touched = [range(part.start, part.stop, chunk) for part, chunk in zip(key, stored_chunks, strict=True)]
            writes.update(map(tuple, np.stack(np.meshgrid(*touched), -1).reshape(-1, x.ndim).tolist()))
            write(self, key, block)

        return counted

    for owner, method in ((Hdf5Target, "write"), (NetcdfTarget, "write"), (zarr.Array, "__setitem__")):
        monkeypatch.setattr(owner, method, counting(getattr(owner, method)))
    options = cqsa.Options(chunks=[None, 3, 7][seed % 3], lanes=int(rng.integers(1, 3)))
    cqsa.attention(x, x, x, layout=layout, out=out, options=options)
    assert_holds(out, cqsa.attention(x, x, x, layout=layout))
    assert set(writes.values()) == {1}
    assert len(writes) == np.prod(np.ceil(np.divide(x.shape, stored_chunks)))


@pytest.mark.parametrize(
    "settings",
    [{"compression": "gzip", "fletcher32": True}, {"compression": "lzf", "shuffle": True}, {"scaleoffset": 6}, {}],
    ids=str,
)
def test_hdf5_filters_byte_order_and_fill_value(settings, tmp_path):
    with h5py.File(tmp_path / "run.h5", "w") as file:
        settings = {"chunks": (128, 5), "maxshape": (None, 8), "fillvalue": 7, **settings}
        out = file.create_dataset("out", X.shape, ">f4", **settings)
        out[:200] = 1  # in its cache, and not yet in the file
        cqsa.attention(X, X, X, out=out)
    with h5py.File(tmp_path / "run.h5", "r+") as file:
        assert_holds(file["out"], EXPECTED)
        file["out"].resize(310, axis=0)
        assert (file["out"][300:] == 7).all()


@pytest.mark.parametrize("compression", [None, "gzip", "lzf", "szip", "Blosc", "Zstd"])
@pytest.mark.parametrize("chunks", [(300, 8), (128, 8)])
def test_a_result_reads_back_at_once_with_any_filter(compression, chunks, tmp_path):
    """HDF5 skips a filter that cannot shrink a chunk, and notes that for each. Zeros shrink; noise does not."""
    if compression in ("Blosc", "Zstd"):
        compression = getattr(pytest.importorskip("hdf5plugin"), compression)()
    elif compression and compression not in h5py.filters.encode:
        pytest.skip("h5py lacks this filter")
    with h5py.File(tmp_path / "run.h5", "w") as file:
        out = file.create_dataset("out", X.shape, "f4", chunks=chunks, compression=compression)
        for x in (X, 0 * X, X):
            cqsa.map_rows(np.negative, x, out=out)
            assert np.array_equal(out[-1], -x[-1])
            assert np.array_equal(out, -x)
    with h5py.File(tmp_path / "run.h5") as file:
        assert np.array_equal(file["out"], -X)


def test_16_bit_floats(targets, tmp_path):
    for kind in ("gzip", "Zarr", "map"):
        assert_holds(cqsa.attention(X, X, X, out=targets.new(kind, X.shape, "f2")), EXPECTED, 2e-3)
    bits = targets.new("gzip", X.shape, "u2")
    bits.attrs["dtype"] = "bfloat16"
    cqsa.attention(X, X, X, out=bits)
    assert_holds(bits[...].view(ml_dtypes.bfloat16), EXPECTED, 1e-2)
    assert cqsa.verify(bits, X, X, X).passed


@pytest.mark.parametrize("file_format", ["NETCDF4", "NETCDF3_64BIT_OFFSET"])
def test_an_empty_unlimited_dimension_grows(file_format, tmp_path):
    with netCDF4.Dataset(tmp_path / "run.nc", "w", format=file_format) as file:
        file.createDimension("time", None)
        file.createDimension("channel", 8)
        out = file.createVariable("smooth", "f4", ("time", "channel"))
        cache = out.get_var_chunk_cache() if file_format == "NETCDF4" else None
        cqsa.attention(X, X, X, out=out, options=cqsa.Options(cover="cqs", chunks=3))
        assert cache is None or out.get_var_chunk_cache() == cache
    with netCDF4.Dataset(tmp_path / "run.nc") as file:
        assert_holds(file["smooth"], EXPECTED)
        with pytest.raises(cqsa.ArgumentError, match="read-only"):
            cqsa.attention(X, X, X, out=file["smooth"])


@pytest.mark.parametrize("file_format", ["NETCDF4", "NETCDF3_64BIT_OFFSET"])
def test_a_call_that_failed_while_a_dimension_grew_can_be_repeated(file_format, tmp_path, monkeypatch):
    monkeypatch.setattr(target_sink, "BOX_BYTES", 64)
    monkeypatch.setattr(target_sink, "JOINED_BYTES", 64)
    x = Q[0].swapaxes(0, 1)
    write = NetcdfTarget.write
    count = Counter()

    def interrupt_once(self, key, block):
        count["writes"] += 1
        if count["writes"] == 3:
            raise KeyboardInterrupt
        write(self, key, block)

    monkeypatch.setattr(NetcdfTarget, "write", interrupt_once)
    with netCDF4.Dataset(tmp_path / "run.nc", "w", format=file_format) as file:
        lengths = {"time": None, "site": None if file_format == "NETCDF4" else 2, "channel": 8}
        out = file.createVariable("smooth", "f4", [file.createDimension(*item) for item in lengths.items()])
        keywords = {"layout": "nhd", "options": cqsa.Options(cover="cqs", chunks=7, threads=1)}
        with pytest.raises(KeyboardInterrupt):
            cqsa.attention(x, x, x, out=out, **keywords)
        assert out[...].mask.any()
        assert_holds(cqsa.attention(x, x, x, out=out, **keywords), cqsa.attention(x, x, x, layout="nhd"))
        with pytest.raises(cqsa.ArgumentError, match="shape"):
            cqsa.attention(np.concatenate([x, x]), x, x, layout="nhd", out=out)


@pytest.mark.parametrize("length", [None, 300])
def test_a_netcdf_variable_that_has_the_name_of_a_dimension(length, tmp_path):
    with netCDF4.Dataset(tmp_path / "run.nc", "w") as file:
        dimensions = file.createDimension("time", length), file.createDimension("x", 8)
        out = file.createVariable("x", "f4", dimensions, zlib=True)
        assert_holds(cqsa.attention(X, X, X, out=out), EXPECTED)
    with netCDF4.Dataset(tmp_path / "run.nc") as file:
        assert_holds(file["x"], EXPECTED)


def test_sorted_points_return_to_their_order(targets, monkeypatch):
    points = np.random.default_rng(0).random((20_000, 2), dtype="f4")
    keywords = {"score": cqsa.gaussian(0.002)}
    out = targets.new("gzip", points.shape)
    restored = []
    restore = Order.restore
    monkeypatch.setattr(Order, "restore", lambda *arguments: restored.append(restore(*arguments)))
    cqsa.attention(points, points, points, **keywords, out=out)
    assert restored
    assert cqsa.verify(out, points, points, points, **keywords, rows=32).passed
    assert os.listdir(targets.folder) == ["target1.h5"]


# ---- Inputs in the same file


@pytest.fixture
def run_file(tmp_path):
    """An HDF5 file, open for writing, with the input /x, a link to it, and /y for the result."""
    with h5py.File(tmp_path / "run.h5", "w") as file:
        file["x"] = X
        file["link"] = file["x"]
        file.create_dataset("packed", data=X, chunks=(50, 8), compression="gzip")
        file.create_dataset("y", X.shape, "f4", chunks=(64, 8), compression="gzip")
        layout = h5py.VirtualLayout(X.shape, "f4")
        layout[:] = h5py.VirtualSource(".", "x", X.shape)
        file.create_virtual_dataset("virtual", layout)
    with h5py.File(tmp_path / "run.h5", "r+") as file:
        yield file


def lazy(dataset):
    return pytest.importorskip("dask.array").from_array(dataset, chunks=100)


WAYS_TO_READ = {
    "dataset": lambda file: file["x"],
    "link": lambda file: file["link"],
    "view": lambda file: file["x"].astype("f4"),
    "name": lambda file: f"{file.filename}:/x",
    "opened": lambda file: cqsa.open(f"{file.filename}:/x"),
    "pattern": lambda file: f"{file.filename[:-4]}*.h5:/x",
    "virtual": lambda file: file["virtual"],
    "dask": lambda file: lazy(file["x"]),
}


@pytest.mark.parametrize("way", WAYS_TO_READ)
def test_another_data_set_in_the_file_of_an_input(way, run_file):
    x = WAYS_TO_READ[way](run_file)
    with pytest.raises(cqsa.ArgumentError, match="holds the input q"):
        cqsa.attention(x, x, x, out=run_file["x"])
    assert np.array_equal(run_file["x"], X)
    assert_holds(cqsa.attention(x, x, x, out=run_file["y"]), EXPECTED)


@pytest.mark.parametrize("way", ["name", "opened", "pattern"])
def test_the_file_of_an_input_need_not_be_flushed(way, run_file):
    out = run_file.create_dataset("new", X.shape, "f4")
    written = run_file["x"]
    written[...] = -X  # HDF5 holds this back while the dataset is open
    os.utime(run_file.filename, (1, 1))  # any later write shows, however coarse the clock is
    x = WAYS_TO_READ[way](run_file)
    assert_holds(cqsa.attention(x, x, x, out=out), -EXPECTED)


@pytest.mark.parametrize("way", ["dataset", "name"])
def test_gradients_in_the_file_of_their_inputs(way, run_file):
    x = WAYS_TO_READ[way](run_file)
    out = tuple(run_file.create_dataset(name, X.shape, "f4") for name in ("dq", "dk", "dv"))
    cqsa.attention_backward(x, x, x, x, out=out, options=cqsa.Options(lanes=2))
    assert_holds(out, cqsa.attention_backward(X, X, X, X))


def test_the_plan_says_whether_there_is_a_temporary_copy(run_file):
    direct = str(cqsa.plan(*[run_file["packed"]] * 3, out=run_file["y"]))
    assert "run.h5:/y, given as out=" in direct
    assert "temporary" not in direct
    assert "temporary file" in str(cqsa.plan(*[f"{run_file.filename}:/x"] * 3, out=run_file["y"]))
    assert not run_file["y"].id.get_storage_size()


def test_another_variable_of_a_netcdf_file(targets):
    x = targets.like("netCDF", X)
    x[...] = X
    out = x.group().createVariable("y", "f4", x.dimensions, zlib=True)
    assert_holds(cqsa.attention(x, x, x, out=out), EXPECTED)
    with pytest.raises(cqsa.ArgumentError, match="holds the input"):
        cqsa.attention(x, x, x, out=x)


@needs_linux("the locks of two copies of HDF5")
def test_the_name_of_a_file_that_netcdf4_has_locked(targets):
    out = targets.like("netCDF", X)
    out.group().createVariable("x", "f4", out.dimensions)[...] = X
    out.group().sync()
    try:
        assert_holds(cqsa.attention(*[f"{out.group().filepath()}:/x"] * 3, out=out), EXPECTED)
    except cqsa.StorageError as error:  # netCDF4 has its own copy of HDF5, as its wheels do
        assert "pass the open variable" in str(error)  # noqa: PT017


def test_netcdf_is_not_written_while_xarray_reads_it(targets, tmp_path):
    """The library crashes if two threads use it, and xarray has a lock of its own."""
    xarray.DataArray(X, name="x").to_netcdf(tmp_path / "x.nc")
    out = targets.like("netCDF", X)
    with xarray.open_dataarray(tmp_path / "x.nc") as x:
        assert "temporary file" in str(cqsa.plan(x, x, x, out=out))
        assert_holds(cqsa.attention(x, x, x, out=out), EXPECTED)
    assert "temporary file" not in str(cqsa.plan(*[xarray.DataArray(X)] * 3, out=out))


def test_another_array_of_a_zarr_store(tmp_path):
    path = tmp_path / "run.zarr"
    xarray.Dataset({"x": (("time", "channel"), X)}).to_zarr(path, consolidated=False)
    group = zarr.open_group(path, mode="r+")
    out = group.create_array("y", shape=X.shape, dtype="f4", dimension_names=("time", "channel"))
    for x in (group["x"], f"{path}:/x", xarray.open_zarr(path, consolidated=False)["x"]):
        out[...] = 0
        assert_holds(cqsa.attention(x, x, x, out=out), EXPECTED)
        with pytest.raises(cqsa.ArgumentError, match="holds the input"):
            cqsa.attention(x, x, x, out=zarr.open_array(path / "x", mode="r+"))
    assert sorted(os.listdir(path)) == ["x", "y", "zarr.json"]


@pytest.mark.parametrize("inline", [False, True])
def test_a_zarr_array_is_recognised_by_its_url(inline, tmp_path):
    """Dask opens even a local store by its URL."""
    pytest.importorskip("dask", minversion="2025.1")  # earlier versions cannot open a store with zarr 3
    path = tmp_path / "x.zarr"
    x = zarr.create_array(path, data=X)
    lazy_x = 2 * pytest.importorskip("dask.array").from_zarr(str(path), inline_array=inline)
    for array, out in ((lazy_x, x), (str(path), zarr.open_array(path.as_uri(), mode="r+"))):
        with pytest.raises(cqsa.ArgumentError, match=r"x\.zarr holds the input q, and inputs are never overwritten"):
            cqsa.attention(array, array, array, out=out)
    assert np.array_equal(x, X)


def test_a_zarr_array_is_recognised_behind_tensorstore(tmp_path):
    tensorstore = pytest.importorskip("tensorstore")
    out = zarr.create_array(tmp_path / "x.zarr", data=X)
    x = tensorstore.open({"driver": "zarr3", "kvstore": {"driver": "file", "path": str(tmp_path / "x.zarr")}}).result()
    with pytest.raises(cqsa.ArgumentError, match="holds the input"):
        cqsa.attention(x, x, x, out=out)


@needs_linux("the path of an open file")
def test_open_files_are_recognised_after_a_change_of_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    os.mkdir("results")
    by_name = [f"{tmp_path}/run.h5:/x"] * 3
    with h5py.File("run.h5", "w") as file:
        x = file.create_dataset("x", data=X)
        y = file.create_dataset("y", X.shape, "f4", compression="gzip")
        os.chdir("results")
        for inputs in (by_name, [x] * 3):
            with pytest.raises(cqsa.ArgumentError, match="holds the input"):
                cqsa.attention(*inputs, out=x)
        assert_holds(cqsa.attention(*by_name, out=y), EXPECTED)
        with h5py.File("run.h5", "w") as namesake:
            assert_holds(cqsa.attention(x, x, x, out=namesake.create_dataset("x", X.shape, "f4")), EXPECTED)


def test_other_bytes_of_a_mapped_file(targets):
    both = targets.new("map", (2, *X.shape))
    both[0] = X
    again = np.load(both.filename, mmap_mode="r")
    for x in (both[0], again[0]):
        both[1] = 0
        assert_holds(cqsa.attention(x, x, x, out=both[1]), EXPECTED)
        with pytest.raises(cqsa.ArgumentError, match="inputs are never overwritten"):
            cqsa.attention(x, x, x, out=both[0])
    with pytest.raises(cqsa.ArgumentError, match="holds the input"):
        cqsa.attention(*[both.filename] * 3, out=both)


# ---- Refusals and errors


def read_only(kind, targets):
    out = targets.like(kind, EXPECTED)
    targets.close()
    [path] = targets.folder.iterdir()
    if kind == "gzip":
        return targets.enter_context(h5py.File(path))["day/result"]
    if kind == "netCDF":
        return targets.enter_context(netCDF4.Dataset(path))["result"]
    return zarr.open_array(path, mode="r") if kind == "Zarr" else np.load(out.filename, mmap_mode="r")


@pytest.mark.parametrize("kind", ["gzip", "netCDF", "Zarr", "map"])
def test_refusals_come_before_any_work(kind, targets, monkeypatch):
    monkeypatch.setattr("cqsa_arrays.calls.run.execute", None)
    cases = [
        ("read-only", read_only(kind, targets), {}),
        (r"shape \(299, 8\); expected \(300, 8\)", targets.new(kind, (299, 8)), {}),
        (r"shape \(300,\)", targets.new(kind, (300,)), {}),
        ("dtype int32", targets.new(kind, X.shape, "i4"), {}),
        ("out has the dtype float32", targets.like(kind, X), {"dtype": "f8"}),
        ("cannot be resumed", targets.like(kind, X), {"options": cqsa.Options(durable=True)}),
        ("durable job", targets.like(kind, X), {"options": cqsa.Options(max_time=5)}),
    ]
    for message, out, keywords in cases:
        with pytest.raises(cqsa.ArgumentError, match=message):
            cqsa.attention(X, X, X, out=out, **keywords)
    one = targets.like(kind, X)
    with pytest.raises(cqsa.ArgumentError, match="its arrays share memory"):
        cqsa.attention_backward(X, X, X, X, out=(one, targets.like(kind, X), one))
    with pytest.raises(cqsa.ArgumentError, match="shape"):
        cqsa.attention_backward(
            X, X, X, X, out=(targets.new(kind, (300,)), targets.like(kind, X), one), options=cqsa.Options(lanes=2)
        )
    with pytest.raises(cqsa.BudgetError):
        cqsa.attention(X, X, X, out=one, memory="100KiB")


def test_arrays_that_would_not_keep_the_result(targets, run_file):
    packed = targets.like("gzip", X)
    packed.attrs["scale_factor"] = 0.5
    private = np.load(targets.like("map", X).filename, mmap_mode="c")
    with Targets(targets.folder / "closed") as other:
        other.folder.mkdir()
        closed = [other.like(kind, X) for kind in ("gzip", "netCDF")]
    cases = [
        ("scale_factor", packed),
        ("copy-on-write", private),
        ("other datasets", run_file["virtual"]),
        *(("its file is closed", out) for out in closed),
        ("a netCDF4 variable or a Zarr array", xarray.DataArray(X.copy())),
    ]
    for message, out in cases:
        with pytest.raises(cqsa.ArgumentError, match=message):
            cqsa.attention(X, X, X, out=out)


def test_a_result_that_labels_would_reorder_is_refused(targets):
    frame = pd.DataFrame(X)
    out = tuple(targets.like("gzip", X) for _ in range(3))
    with pytest.raises(cqsa.ArgumentError, match="dv needs one order on disk"):
        cqsa.attention_backward(frame, frame, frame[::-1], frame, out=out)


def test_an_error_says_that_the_array_is_partly_written(targets, monkeypatch):
    out = targets.like("Zarr", Q)
    write = zarr.Array.__setitem__
    keys = []

    def fill_the_disk(array, key, block):
        keys.append(key)
        if len(keys) > 2:
            raise OSError(28, "No space left on device")
        write(array, key, block)

    monkeypatch.setattr(zarr.Array, "__setitem__", fill_the_disk)
    with pytest.raises(cqsa.StorageError, match=r"target1\.zarr cannot be written: No space") as caught:
        cqsa.attention(Q, K, V, out=out)
    assert "out is partly written" in caught.value.__notes__[0]
    assert os.listdir(targets.folder) == ["target1.zarr"]


# ---- The budget


def peak_and_plan(folder, kind, memory):
    """Write 64 MiB, in chunks that hold both heads."""
    x = normal((2, 1 << 18, 32))
    keywords = {"mask": cqsa.window(3, 0), "memory": memory}
    with Targets(folder) as targets:
        cqsa.attention(*[x[:, :9000]] * 3, **keywords, out=targets.new(kind, (2, 9000, 32), chunks=(2, 100, 16)))
        out = targets.new(kind, x.shape, chunks=(2, 1500, 16))
        peak_bytes = added_by(cqsa.attention, x, x, x, **keywords, out=out)
        return peak_bytes, cqsa.plan(x, x, x, **keywords, out=out).memory_bytes


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["gzip", "lzf", "netCDF", "shards", "map"])
def test_the_budget_holds(kind, tmp_path):
    peak_bytes, planned_bytes = in_fresh_process(peak_and_plan, tmp_path, kind, "16MiB", steady_heap=False)
    assert peak_bytes <= 16 << 20
    assert planned_bytes <= 16 << 20
