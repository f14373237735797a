"""An output replaces a file that the call reads only if nothing else is lost with it."""

import os
from collections import Counter
from contextlib import ExitStack, nullcontext
from pathlib import Path
from unittest.mock import create_autospec

import dask.array
import h5netcdf
import h5py
import netCDF4
import numpy as np
import pytest
import safetensors.numpy
import tables
import xarray
import zarr
from dask.callbacks import Callback
from support.cases.part_files import join_virtually, save, save_parts
from support.cases.storage_files import normal
from support.command_line import run_without_trial
from support.systems import needs_linux

import cqsa_arrays as cqsa
from cqsa_arrays import ArgumentError
from cqsa_arrays.calls.run import work_on
from cqsa_arrays.durable.setup import BEGIN
from cqsa_arrays.storage import describe
from cqsa_arrays.storage.kinds.regions import FileRegion

X = normal((24, 4)).astype("float32")
OVERWRITE = cqsa.Options(overwrite=True)
OTHER_ARRAY = "already exists, and an input is read from it. It also holds /?pr"
replaces_open_files = pytest.mark.skipif(os.name == "nt", reason="Windows replaces no open file")
READERS = {
    "xarray": lambda keep, path, name: keep(xarray.open_dataset(path))[name],
    "xarray on h5netcdf": lambda keep, path, name: keep(xarray.open_dataset(path, engine="h5netcdf"))[name],
    "expression": lambda keep, path, name: keep(xarray.open_dataset(path, chunks={}))[name] * 1,
    "Variable": lambda keep, path, name: keep(xarray.open_dataset(path)).variables[name],
    "Variable of dask": lambda keep, path, name: keep(xarray.open_dataset(path, chunks={})).variables[name],
    "netCDF4": lambda keep, path, name: keep(netCDF4.Dataset(path))[name],
    "netCDF4 for writing": lambda keep, path, name: keep(netCDF4.Dataset(path, "a"))[name],
    "h5netcdf": lambda keep, path, name: keep(h5netcdf.File(path))[name],
    "dask": lambda keep, path, name: dask.array.from_array(keep(h5py.File(path))[name]),
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def keep():
    with ExitStack() as stack:
        yield stack.enter_context


def dataset(*names):
    return xarray.Dataset(dict.fromkeys(names, (("time", "site"), X)), {"time": range(len(X))})


def with_descriptions(data):
    """Add each kind of variable that only describes others."""
    data = data.assign_coords(lat=("site", np.arange(4.0)), height=2.0, unused=("station", [1, 2]))
    data["time_bounds"] = ("time", "side"), np.zeros((len(X), 2))
    data["time"].attrs["bounds"] = "time_bounds"
    data["crs"] = 0
    for name in data.data_vars.keys() - {"time_bounds", "crs"}:
        data[name].attrs["grid_mapping"] = "crs: lat"
    return data


def assert_refused(x, out, message, options=OVERWRITE):
    before = Path(out).read_bytes()
    with pytest.raises(ArgumentError, match=message) as raised:
        cqsa.attention(x, x, x, out=out, options=options)
    assert "overwrite=" not in str(raised.value)
    assert Path(out).read_bytes() == before
    assert not any(map(os.path.exists, (f"{out}.part", f"{out}.job")))


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("reader", READERS)
def test_a_file_with_another_variable_is_kept(reader, durable, keep):
    dataset("tas", "pr").to_netcdf("data.nc")
    x = READERS[reader](keep, "data.nc", "tas")
    assert_refused(x, "data.nc", "already exists, and an input is read from it. Choose", cqsa.Options(durable=durable))
    assert_refused(x, "data.nc", OTHER_ARRAY, cqsa.Options(durable=durable, overwrite=True))
    assert "data.nc" in str(cqsa.plan(x, x, x, out="data.nc"))  # a plan writes nothing


@replaces_open_files
def test_drawn_files_are_replaced_exactly_if_all_their_arrays_are_read():
    random = np.random.default_rng(0)
    outcomes = Counter()
    for number in range(42):
        path = f"data-{number}.nc"
        names = ["tas", "pr", "psl"][: random.integers(1, 4)]
        data = dataset(*names)
        (with_descriptions(data) if random.integers(2) else data).to_netcdf(path)
        reader = list(READERS)[number % len(READERS)]
        read_names = random.choice(names, 3).tolist()
        with ExitStack() as stack:
            arrays = {name: READERS[reader](stack.enter_context, path, name) for name in set(read_names)}
            inputs = [arrays[name] for name in read_names]
            is_all_read = len(arrays) == len(names)
            if is_all_read:
                result = cqsa.attention(*inputs, out=path, options=OVERWRITE)
                np.testing.assert_allclose(result, cqsa.attention(X, X, X), atol=1e-5)
            else:
                with pytest.raises(ArgumentError, match="It also holds"):
                    cqsa.attention(*inputs, out=path, options=OVERWRITE)
        outcomes[is_all_read, len(names) > 1] += 1
    assert min(outcomes[True, False], outcomes[True, True], outcomes[False, True]) >= 5


@replaces_open_files
def test_a_variable_with_the_name_of_a_dimension_is_known_as_an_input(keep):
    with netCDF4.Dataset("data.nc", "w") as file:
        file.createDimension("time", len(X))
        file.createDimension("site", 4)
        file.createVariable("site", "f4", ("time", "site"))[:] = X
    result = cqsa.layer_norm(READERS["netCDF4"](keep, "data.nc", "site"), out="data.nc", options=OVERWRITE)
    np.testing.assert_allclose(result, cqsa.layer_norm(X), atol=1e-5)


@replaces_open_files
@pytest.mark.parametrize("has_others", [False, True])
def test_the_arrays_of_a_file_are_not_compared_in_pairs(has_others, keep, monkeypatch):
    count = 12
    with h5py.File("data.h5", "w") as file:
        for number in range(2 * count if has_others else count):
            file[f"day-{number}"] = X
    file = keep(h5py.File("data.h5"))
    x = dask.array.concatenate([dask.array.from_array(file[f"day-{number}"]) for number in range(count)])
    overlaps = create_autospec(FileRegion.overlaps, side_effect=FileRegion.overlaps)
    monkeypatch.setattr(FileRegion, "overlaps", overlaps)
    with pytest.raises(ArgumentError, match="It also holds") if has_others else nullcontext():
        cqsa.layer_norm(x, out="data.h5", options=OVERWRITE)
    assert overlaps.call_count <= count


def test_two_slices_of_one_variable_are_one_array(keep):
    dataset("tas", "pr").to_netcdf("data.nc")
    tas = keep(xarray.open_dataset("data.nc")).tas
    with pytest.raises(ArgumentError, match=OTHER_ARRAY):
        cqsa.attention(tas[:5], tas[5:], tas[5:], out="data.nc", options=OVERWRITE)


@pytest.mark.parametrize(
    "call",
    [
        lambda x, **named: cqsa.attention(X, X, X, bias=x[:, 0], **named),
        lambda x, **named: cqsa.attention(X, X, X, mask=x[:, 0] > 0, **named),
        lambda x, **named: cqsa.attention_backward(X, X, X, x, **named),
        lambda x, **named: cqsa.attention(*[cqsa.patches(x, 3)] * 2, cqsa.patches(x, 1), **named),
        cqsa.layer_norm,
    ],
    ids=["bias", "mask", "later pass", "patches", "layer"],
)
def test_every_kind_of_input_counts_by_any_name_of_its_file(call, keep):
    dataset("tas", "pr").to_netcdf("data.nc")
    x = READERS["dask"](keep, "data.nc", "tas")
    with pytest.raises(ArgumentError, match=OTHER_ARRAY):
        call(x, out=Path("data.nc").absolute(), options=OVERWRITE)


def test_a_table_of_pytables_is_kept(keep):
    with tables.open_file("data.h5", "w") as file:
        file.create_array("/", "tas", X)
        file.create_array("/", "pr", X)
    assert_refused(keep(tables.open_file("data.h5")).root.tas, "data.h5", OTHER_ARRAY)


@needs_linux("the list of mapped files")
def test_a_mapped_checkpoint_is_kept_unless_it_has_only_inputs():
    def mapped(path):
        """Return the tensor as another library would, with no sign of its file."""
        offset = next(row.offset for row in describe(path).datasets if row.name.endswith("tas"))
        return np.frombuffer(memoryview(np.memmap(path, mode="r")), X.dtype, X.size, offset).reshape(X.shape)

    safetensors.numpy.save_file({"tas": X, "pr": X}, "two.safetensors")
    assert_refused(mapped("two.safetensors"), "two.safetensors", OTHER_ARRAY)
    safetensors.numpy.save_file({"tas": X}, "one.safetensors")
    result = cqsa.layer_norm(mapped("one.safetensors"), out="one.safetensors", options=OVERWRITE)
    np.testing.assert_allclose(result, cqsa.layer_norm(X), atol=1e-5)


@pytest.mark.parametrize("engine", ["netcdf4", "scipy"])
def test_a_file_that_cannot_be_listed_is_kept(engine, keep):
    dataset("tas").to_netcdf("data.nc", format="NETCDF3_CLASSIC", engine="netcdf4")
    assert_refused(keep(xarray.open_dataset("data.nc", engine=engine)).tas, "data.nc", "may hold other arrays")


def test_a_file_that_is_still_being_written_is_kept(keep):
    file = keep(netCDF4.Dataset("data.nc", "w"))
    file.createDimension("time", len(X))
    file.createDimension("site", 4)
    for name in ("tas", "pr"):
        file.createVariable(name, "f4", ("time", "site"))[:] = X
    assert_refused(file["tas"], "data.nc", "so it is not replaced")


@replaces_open_files
@pytest.mark.parametrize("out", ["out.nc", "out.zarr"])
def test_an_output_is_updated_in_place_only_with_overwrite(out, keep):
    first = np.array(cqsa.attention(X, X, X, out=out))
    settings = {"engine": "zarr", "consolidated": False} if out.endswith(".zarr") else {}
    x = keep(xarray.open_dataset(out, **settings)).out
    with pytest.raises(ArgumentError, match=r"already exists, and an input is read from it\. Choose another name\.$"):
        cqsa.attention(x, x, x, out=out)
    result = cqsa.attention(x, x, x, out=out, options=OVERWRITE)
    np.testing.assert_allclose(result, cqsa.attention(first, first, first), atol=1e-5)


# For each operation, a call and the arrays of its file.
WRITERS = {
    "attention": (lambda x, **named: cqsa.attention(x, x, x, **named), "out lse"),
    "log_sum_exp": (lambda x, **named: cqsa.log_sum_exp(x, x, **named), "lse"),
    "top_k": (lambda x, **named: cqsa.top_k(x, x, 2, **named), "scores indices"),
    "column_sums": (lambda x, **named: cqsa.column_sums(x, x, **named), "sums m l"),
    "backward": (lambda x, **named: cqsa.attention_backward(x, x, x, x, **named), "dq dk dv m l delta"),
    "linear_attention": (lambda x, **named: cqsa.linear_attention(x, x, x, causal=True, **named), "out"),
    "layer_norm": (cqsa.layer_norm, "out"),
    "map_rows": (lambda x, **named: cqsa.map_rows(np.negative, x, **named), "out"),
}
RESULT_NAMES = {name for _, names in WRITERS.values() for name in names.split()}


@replaces_open_files
@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("writer", WRITERS)
def test_every_output_with_its_coordinates_is_updated_in_place(writer, durable, keep):
    call, names = WRITERS[writer]
    with_descriptions(dataset("tas")).to_netcdf("data.nc")
    for out in ("out.h5", "out.nc", "out.zarr"):
        call("data.nc:/tas", out=out, options=cqsa.Options(durable=durable))
        settings = {"engine": "zarr", "consolidated": False} if out.endswith(".zarr") else {"engine": "netcdf4"}
        opened = keep(xarray.open_dataset(out, **settings))
        assert RESULT_NAMES & opened.keys() == set(names.split())
        assert {"time_bounds", "height"} <= opened.variables.keys()
        x = opened[names.split()[0]].variable
        assert len(cqsa.attention(x, x, x, out=out, options=OVERWRITE)) == len(X)


@pytest.mark.parametrize("writer", WRITERS)
def test_a_variable_that_was_added_to_an_output_is_kept_under_any_name(writer):
    call, names = WRITERS[writer]
    call(dataset("tas").tas, out="out.nc")
    for added in sorted({"pr", *RESULT_NAMES} - set(names.split())):
        xarray.load_dataset("out.nc").assign({added: dataset("tas").tas}).to_netcdf("copy.nc")
        with xarray.open_dataset("copy.nc") as opened:
            assert_refused(opened[names.split()[0]], "copy.nc", f"It also holds /{added},")


@pytest.mark.parametrize("reduction", ['{"kind": "of a later version"}', "no JSON", "[1]"])
def test_an_unknown_operation_excuses_nothing(reduction, keep):
    cqsa.attention(X, X, X, out="out.h5")
    with h5py.File("out.h5", "a") as file:
        file.attrs["reduction"] = reduction
    assert_refused(READERS["dask"](keep, "out.h5", "out"), "out.h5", "It also holds /lse")


def test_a_name_of_a_result_in_a_group_is_not_excused(keep):
    cqsa.attention(X, X, X, out="out.h5")
    with h5py.File("out.h5", "a") as file:
        file["mine/lse"] = X
    assert_refused(READERS["dask"](keep, "out.h5", "out"), "out.h5", "It also holds /mine/lse")


def test_an_output_with_added_variables_is_replaced_if_no_input_is_read_from_it():
    cqsa.attention(X, X, X, out="out.nc")
    dataset("pr").to_netcdf("out.nc", mode="a")
    cqsa.attention(X, X, X, out="out.nc", options=OVERWRITE)
    assert "pr" not in xarray.load_dataset("out.nc")


@replaces_open_files
def test_a_job_that_updates_its_input_continues_without_overwrite(keep):
    dataset("tas").to_netcdf("data.nc")
    x = keep(xarray.open_dataset("data.nc")).tas
    work_on(cqsa.attention.request(x, x, x, out="data.nc", options=cqsa.Options(durable=True, overwrite=True)), BEGIN)
    assert os.path.exists("data.nc.job")
    result = cqsa.attention(x, x, x, out="data.nc", options=cqsa.Options(durable=True))
    np.testing.assert_allclose(result, cqsa.attention(X, X, X), atol=1e-5)


def test_a_named_input_keeps_its_own_refusal():
    dataset("tas", "pr").to_netcdf("data.nc")
    for options in (cqsa.Options(), OVERWRITE):
        assert_refused("data.nc:/tas", "data.nc", "is an input, and inputs are never overwritten", options)


@pytest.mark.parametrize("wrap", [lambda array: array, xarray.DataArray], ids=["dask", "xarray"])
def test_the_search_for_files_computes_no_slice_of_dask(wrap):
    x = wrap(dask.array.ones(X.shape, chunks=8).cumsum(0))
    computations = []
    for _ in range(2):  # the second call finds an output
        computations.append([])
        with Callback(start=computations[-1].append):
            cqsa.layer_norm(x, out="out.h5", options=OVERWRITE)
    assert len(computations[0]) == len(computations[1]) > 0


FLAGS = {
    "attend --segments": np.arange(24) // 8,
    "attend --segments ids.npy --key-segments": np.arange(24) // 8,
    "attend --lengths": [20],
    "attend --alibi": [0.5],
    "attend --relative-bias": np.arange(5.0),
    "attend --gaussian": np.ones(4),
    "top-k --count 2 --laplacian": np.ones(4),
    "linear-attention --causal --decay": [0.9],
}


@pytest.mark.parametrize("form", ["h5", "npy"])
@pytest.mark.parametrize("flag", FLAGS)
def test_the_file_of_a_flag_is_kept(flag, form, capsys):
    np.savez("qkv.npz", q=X, k=X, v=X)
    np.save("ids.npy", np.arange(24) // 8)
    command = [*flag.split(), save("meta", np.array(FLAGS[flag]), form), "qkv.npz", "--overwrite", "-o"]
    before = Path(f"meta.{form}").read_bytes()
    assert run_without_trial(capsys, *command, "out.h5").code == 0
    for extra in ([], ["--prepare"]):
        outcome = run_without_trial(capsys, *command, f"meta.{form}", *extra)
        assert (outcome.code, "is an input" in outcome.err) == (2, True)
    assert Path(f"meta.{form}").read_bytes() == before


def test_the_parts_and_sources_of_a_flag_are_kept(capsys):
    np.savez("qkv.npz", q=X, k=X, v=X)
    ids = np.arange(24) // 8
    pattern = save_parts(ids, [10, 14])
    virtual = join_virtually("ids.h5", ids, [10, 14])
    for name, out in ((pattern, "part-1.h5"), (virtual, "part-1.h5"), (virtual, "ids.h5")):
        outcome = run_without_trial(capsys, "attend", "qkv.npz", "--segments", name, "--overwrite", "-o", out)
        assert (outcome.code, "is an input" in outcome.err) == (2, True)


@pytest.mark.parametrize("out", ["forward.h5", "forward.zarr"])
def test_a_forward_file_is_kept_if_its_pass_runs_again(out, caplog):
    x = X.astype("float16")
    forward = cqsa.attention(x, x, x, out=out)
    for given in (out, forward):
        with pytest.raises(ArgumentError, match="inputs are never overwritten"):
            cqsa.attention_backward(x, x, x, x, forward=given, out=out, options=OVERWRITE)
    assert "runs again" in caplog.text
    assert "lse" in cqsa.open(out)


def test_a_forward_file_is_kept_by_a_worker_in_another_folder(monkeypatch):
    x = X.astype("float16")
    out = os.path.abspath("forward.h5")
    cqsa.attention(x, x, x, out=out)
    options = cqsa.Options(durable=True, overwrite=True)
    request = cqsa.attention_backward.request(x, x, x, x, forward="forward.h5", out=out, options=options)
    os.mkdir("worker")
    monkeypatch.chdir("worker")
    with pytest.raises(ArgumentError, match="inputs are never overwritten"):
        work_on(request, BEGIN)


@pytest.mark.parametrize("zarr_format", [2, 3])
@pytest.mark.parametrize("member", ["out", "out/run1"])
def test_a_zarr_group_of_the_user_is_kept_if_its_member_is_named_out(member, zarr_format):
    zarr.create_array("mine.zarr", name=member, data=X, zarr_format=zarr_format)
    for options in (cqsa.Options(), OVERWRITE, cqsa.Options(overwrite=True, durable=True)):
        with pytest.raises(ArgumentError, match=r"already exists .* is not an output, so it is not replaced"):
            cqsa.attention(X, X, X, out="mine.zarr", options=options)
    assert np.array_equal(zarr.open_group("mine.zarr")[member], X)


def test_a_zarr_output_without_lse_is_replaced():
    cqsa.layer_norm(X, out="out.zarr")
    assert "lse" not in cqsa.open("out.zarr")
    assert cqsa.layer_norm(X[:5], out="out.zarr", options=OVERWRITE).shape == (5, 4)


@pytest.mark.parametrize("step", [1, -1])
def test_the_array_behind_a_lazy_variable_is_written_only_after_it_was_read(step, keep):
    x = normal((3000, 8), "float32")
    xarray.Dataset({"x": (("token", "feature"), x)}).to_zarr("x.zarr", consolidated=False)
    variable = keep(xarray.open_dataset("x.zarr", engine="zarr", consolidated=False)).variables["x"][::step]
    target = zarr.open_array("x.zarr/x", mode="r+")
    cqsa.attention(variable, variable, variable, out=target, options=cqsa.Options(chunks=7))
    np.testing.assert_allclose(target[...], cqsa.attention(x, x, x)[::step], atol=1e-5)
