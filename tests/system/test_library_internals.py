"""Each undocumented attribute of another library still exists, and holds what this package takes it for."""

import ast
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import h5py
import numpy as np
import pytest
import threadpoolctl
from support.dask_cluster import local_client

from cqsa_arrays.storage.libraries.backing import backing_arrays, backing_datasets
from cqsa_arrays.system import library_internals as internals

X = np.arange(12.0).reshape(4, 3)


@pytest.fixture
def pandas():
    return pytest.importorskip("pandas")


@pytest.fixture
def xarray():
    return pytest.importorskip("xarray")


@pytest.fixture
def dask_array():
    return pytest.importorskip("dask.array")


@pytest.fixture
def torch():
    return pytest.importorskip("torch")


@pytest.fixture
def dataset(tmp_path):
    with h5py.File(tmp_path / "x.h5", "w") as file:
        yield file.create_dataset("x", data=X)


def write_netcdf(path, file_format="NETCDF4"):
    with pytest.importorskip("netCDF4").Dataset(path, "w", format=file_format) as file:
        file.createDimension("time", None)
        file.createDimension("station", 3)
        file.createVariable("x", "f8", ("time", "station"))[:] = X
    return str(path)


def is_traced_to(wrapper, values):
    return any(np.shares_memory(array, values) for array in backing_arrays(wrapper))


PANDAS_WRAPPERS = {
    "DataFrame": lambda pandas, values: pandas.DataFrame(values.reshape(4, 3), copy=False),
    "Series": lambda pandas, values: pandas.Series(values, copy=False),
    "Index": lambda pandas, values: pandas.Index(values, copy=False),
    "masked floats": lambda pandas, values: pandas.arrays.FloatingArray(values, np.zeros(12, bool)),
    "masked integers": lambda pandas, values: pandas.arrays.IntegerArray(values.view("i8"), np.zeros(12, bool)),
    "masked flags": lambda pandas, values: pandas.arrays.BooleanArray(values.view(bool), np.zeros(96, bool)),
}


@pytest.mark.parametrize("kind", PANDAS_WRAPPERS)
def test_pandas_contents_lead_to_the_wrapped_memory(pandas, kind):
    values = np.zeros(12)
    assert is_traced_to(PANDAS_WRAPPERS[kind](pandas, values), values)


def test_pandas_contents_of_a_sparse_column_are_its_stored_values(pandas):
    sparse = pandas.arrays.SparseArray([0.0, 1.0, 2.0], fill_value=0.0)
    assert is_traced_to(pandas.Series(sparse, copy=False), sparse.sp_values)


def test_pandas_contents_of_an_arrow_column_are_its_buffers(pandas):
    values = np.zeros(12)
    column = pandas.arrays.ArrowExtensionArray(pytest.importorskip("pyarrow").array(values))
    assert is_traced_to(pandas.Series(column, copy=False), values)


def test_pandas_contents_of_other_kinds_are_unknown_although_nothing_is_lost(pandas):
    others = pandas.Categorical(["a"]), pandas.MultiIndex.from_tuples([(1, 2)]), pandas.Timestamp(0)
    with internals.noting_lost_attributes() as lost:
        assert [internals.pandas_contents(other) for other in others] == [[], [], []]
    assert not lost


def test_backing_arrays_notes_if_pandas_lacks_an_attribute(pandas):
    masked = pandas.array([1.0, None])
    del masked._data
    with internals.noting_lost_attributes() as lost:
        assert list(backing_arrays(masked)) == []
    assert lost == {"pandas": "_data"}


def test_xarray_contents_are_the_wrapped_array(xarray):
    labelled = xarray.DataArray(X)
    assert internals.xarray_contents(labelled) is X
    assert internals.xarray_contents(labelled.variable) is X
    assert internals.xarray_contents(X) is None


@pytest.mark.parametrize("engine", ["netcdf4", "h5netcdf"])
def test_xarray_wrapped_leads_through_lazy_indexers_to_the_file(xarray, tmp_path, engine):
    with xarray.open_dataset(write_netcdf(tmp_path / "x.nc"), engine=engine) as file:
        assert [dataset.name for dataset in backing_datasets(file["x"][1:])] == ["/x"]


def test_lazy_selections_of_xarray_tell_their_indices_and_their_variable(xarray, tmp_path):
    assert not internals.is_lazy_in_xarray(xarray.DataArray(X))
    with xarray.open_dataset(write_netcdf(tmp_path / "x.nc"), engine="netcdf4") as file:
        selected = file["x"][[3, 0, 1]]
        assert internals.is_lazy_in_xarray(selected)
        assert [indices.tolist() for indices in internals.xarray_selected_indices(selected)] == [[3, 0, 1]]
        assert internals.xarray_selections(file["x"][1:3])[-1][0] == slice(1, 3, 1)
        assert internals.xarray_vectorized_selection(selected) is None
        whole, indices = internals.xarray_vectorized_selection(selected.transpose())
        assert np.array_equal(whole.values[indices], X[[3, 0, 1]].T)
        variable, lock = internals.netcdf4_engine_variable(internals.netcdf4_engine_handle(selected))
        with lock:
            assert np.array_equal(variable[...], X)


def test_xarray_wrapped_leads_to_a_zarr_array(xarray, tmp_path):
    zarr = pytest.importorskip("zarr")
    xarray.Dataset({"x": (("time", "station"), X)}).to_zarr(tmp_path / "x.zarr", consolidated=False)
    with xarray.open_zarr(tmp_path / "x.zarr", consolidated=False, chunks=None) as store:
        [backing] = backing_arrays(store["x"])
    assert isinstance(backing, zarr.Array)


def test_scipy_engine_variable_gives_the_file_and_the_name(xarray, tmp_path):
    pytest.importorskip("scipy")
    path = write_netcdf(tmp_path / "x.nc", "NETCDF3_CLASSIC")
    with xarray.open_dataset(path, engine="scipy") as opened:
        [handle] = backing_arrays(opened["x"])
        assert internals.is_of_scipy_engine(handle)
        file, name = internals.scipy_engine_variable(handle)
        assert (file.filename, file.use_mmap, name) == (path, True, "x")


def test_dask_originals_are_the_arguments_of_from_array(dask_array, dataset):
    [original] = internals.dask_originals(dask_array.from_array(dataset, chunks=2)[1:] + 1)
    assert original is dataset


def test_dask_inlined_are_the_arguments_of_from_array(dask_array, dataset):
    [inlined] = internals.dask_inlined(dask_array.from_array(dataset, chunks=2, inline_array=True) + 1)
    assert inlined is dataset


def test_dask_shared_elements_are_those_of_the_tasks_that_all_the_chunks_need(dask_array):
    weights = dask_array.ones((3, 5), chunks=(3, 1))
    x = dask_array.ones((8, 3, 5), chunks=(2, 3, 1))
    assert internals.dask_shared_elements(x * weights, 0, (0, 3)) == weights.size
    assert internals.dask_shared_elements(x * weights.persist(), 0, (0, 3)) == 0
    assert internals.dask_shared_elements(x * weights, 2, (0, 4)) == 0


def test_dask_prototype_is_the_original_or_has_the_type_of_the_chunks(dask_array, dataset):
    assert internals.dask_prototype(dask_array.from_array(dataset, chunks=2)) is dataset
    assert isinstance(internals.dask_prototype(dask_array.ma.masked_array(X, X > 3) + 1), np.ma.MaskedArray)


@pytest.mark.parametrize("method", ["disk", "tasks"])
def test_dask_has_unordered_shuffle_on_disk_but_not_by_tasks(pandas, method):
    pytest.importorskip("pyarrow")
    table = pytest.importorskip("dask.dataframe").from_pandas(pandas.DataFrame(X, columns=list("abc")), npartitions=2)
    shuffled = table.shuffle("a", shuffle_method=method)
    assert internals.dask_has_unordered_shuffle(shuffled.to_dask_array(lengths=True)[:, 0] + 1) == (method == "disk")
    assert not internals.dask_has_unordered_shuffle(shuffled.persist().to_dask_array(lengths=True))


@pytest.mark.parametrize("mark", internals._DASK_UNORDERED_SHUFFLES)
def test_dask_still_names_the_tasks_of_a_shuffle_so(dask_array, mark):
    """Dask's tables cannot be imported without pyarrow, which most environments of the tests lack."""
    packages = Path(dask_array.__file__).parents[2]
    paths = [*packages.glob("dask/dataframe/**/*.py"), *packages.glob("distributed/shuffle/*.py")]
    assert any(f'"{mark}' in path.read_text(encoding="utf-8") for path in paths)


@pytest.mark.parametrize("inline", [False, True])
@pytest.mark.parametrize("step", [lambda x: x, lambda x: x[1:], lambda x: x + 1, lambda x: x - x.mean()])
def test_an_optimized_dask_array_is_traced_to_its_source(dask_array, dataset, step, inline):
    [optimized] = pytest.importorskip("dask").optimize(step(dask_array.from_array(dataset, 2, inline_array=inline)))
    assert list(backing_arrays(optimized)) == [dataset]


def test_dask_called_methods_are_those_of_a_delayed_object(dask_array):
    import dask

    lazy = dask_array.from_delayed(dask.delayed(X).copy(), X.shape, X.dtype)
    assert internals.dask_called_methods(internals.dask_task_parts(lazy)) == {"copy"}


def test_dask_largest_chunk_bytes_are_those_of_the_source(dask_array):
    assert internals.dask_largest_chunk_bytes(dask_array.ones((8, 5), chunks=(4, 5), dtype="f4").sum(1) > 0) == 80


def test_dask_scheduler_is_the_function_that_runs_the_tasks(dask_array):
    dask = pytest.importorskip("dask")
    assert internals.dask_scheduler(dask_array.ones(3)) is dask.threaded.get
    with ThreadPoolExecutor(1) as executor, dask.config.set(scheduler=executor):
        assert internals.dask_scheduler(dask_array.ones(3)) is dask.local.get_async


def test_a_cluster_of_threads_has_workers_here_and_futures(dask_array):
    with local_client(processes=False) as client:
        x = dask_array.ones(8, chunks=4)
        assert internals.dask_scheduler(x) is client
        assert internals.dask_has_worker_here(client)
        assert not internals.dask_has_futures(x + 1)
        assert internals.dask_has_futures(x.persist() + 1)
        assert internals.dask_has_futures(x.map_blocks(np.add, client.scatter(np.ones(4)), dtype=float))


def test_h5py_viewed_is_the_dataset_of_each_kind_of_view(dataset):
    table = dataset.file.create_dataset("table", (2,), [("a", "f8")])
    texts = dataset.file.create_dataset("texts", (2,), h5py.string_dtype())
    assert internals.h5py_viewed(dataset.astype("f4")) is dataset
    assert internals.h5py_viewed(table.fields("a")) is table
    assert internals.h5py_viewed(texts.asstr()) is texts
    assert internals.h5py_viewed(dataset) is None


def test_h5py_lock_is_held_while_h5py_is_in_hdf5(dataset):
    acquired = []

    def try_lock():
        acquired.append(internals.h5py_lock().acquire(False))
        if acquired[-1]:
            internals.h5py_lock().release()

    def try_in_another_thread(_name=None):
        thread = threading.Thread(target=try_lock)
        thread.start()
        thread.join()

    dataset.file.visit(try_in_another_thread)
    try_in_another_thread()
    assert acquired == [False, True]


def test_a_thread_knows_whether_it_holds_the_lock_of_h5py(dataset):
    assert dataset.file.visit(lambda _: internals.holds_h5py_lock()) is True
    assert [internals.holds_h5py_lock() for _ in dataset.file.items()] == [True]
    assert [internals.holds_h5py_lock() for _ in dataset.file.values()] == [True]
    assert [internals.holds_h5py_lock() for _ in list(dataset.file.items())] == [False]
    assert not internals.holds_h5py_lock()


@pytest.mark.parametrize(("module", "opener"), [("h5netcdf", "File"), ("h5netcdf.legacyapi", "Dataset")])
def test_h5netcdf_dataset_is_that_of_h5py(tmp_path, module, opener):
    with getattr(pytest.importorskip(module), opener)(write_netcdf(tmp_path / "x.nc"), "r") as file:
        dataset = internals.h5netcdf_dataset(file["x"])
        assert isinstance(dataset, h5py.Dataset)
        assert dataset.name == "/x"
        with internals.noting_lost_attributes() as lost:
            assert internals.h5netcdf_dataset(file) is None
    assert not lost


def test_netcdf4_joined_are_the_variables_of_the_files(tmp_path):
    paths = [write_netcdf(tmp_path / name, "NETCDF4_CLASSIC") for name in ("a.nc", "b.nc")]
    with pytest.importorskip("netCDF4").MFDataset(paths) as joined:
        assert [variable.group().filepath() for variable in internals.netcdf4_joined(joined["x"])] == paths


def test_blas_thread_setter_avoids_the_public_setter_of_openblas():
    controllers = threadpoolctl.ThreadpoolController().select(internal_api="openblas").lib_controllers
    if not controllers:
        pytest.skip("NumPy does not use OpenBLAS")
    for controller in controllers:
        assert internals.blas_thread_setter(controller) != controller.set_num_threads


@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_torch_is_recording_only_while_it_traces(torch):
    from torch.fx.experimental.proxy_tensor import make_fx

    states = []

    def double(x):
        states.append(internals.torch_is_recording(torch))
        return 2 * x

    double(torch.ones(2))
    torch.jit.trace(double, torch.ones(2), check_trace=False)
    make_fx(double)(torch.ones(2))
    assert states == [False, True, True]


def test_torch_is_transforming_only_inside_vmap(torch):
    states = []

    def double(x):
        states.append(internals.torch_is_transforming(torch))
        return 2 * x

    double(torch.ones(2))
    torch.func.vmap(double)(torch.ones(2))
    assert states == [False, True]


def test_torch_is_zero_tensor_only_without_storage(torch):
    assert internals.torch_is_zero_tensor(torch._efficientzerotensor(2))
    assert not internals.torch_is_zero_tensor(torch.zeros(2))


def test_torch_mark_disabled_sets_the_mark_of_torch(torch):
    def marked():
        pass

    internals.torch_mark_disabled(marked)
    assert vars(marked).items() <= vars(torch.compiler.disable(lambda: None)).items()
    assert internals.torch_has_compiler()


def test_torch_skip_code_keeps_a_function_from_being_compiled(torch):
    graphs = []

    def backend(graph, _inputs):
        graphs.append(graph)
        return graph

    def skipped(x):
        return 2 * x

    def compiled(x):
        return 3 * x

    functions = [torch.compile(function, backend=backend) for function in (skipped, compiled)]
    internals.torch_skip_code(torch, skipped)
    counts = []
    for function in functions:
        function(torch.ones(2))
        counts.append(len(graphs))
    assert counts == [0, 1]


# ---- no other module reads such attributes

PACKAGE = Path(internals.__file__).parents[1]
MODULES_OF_INTERNALS = {"compiled.py", "cupy_internals.py", "library_internals.py"}
# Python and PyTables document these names, although they begin with an underscore.
DOCUMENTED = re.compile(r"_(asdict|exit|fields|getframe|make|replace|[fv]_\w+)")


def private_reads(tree):
    """Yield the private attributes that the code reads of other objects than ``self``, also through ``getattr``."""
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(value=ast.Name(id="self" | "cls")):
                continue
            case ast.Attribute(attr=name):
                pass
            case ast.Call(func=ast.Name(id="getattr" | "hasattr" | "_required"), args=[_, ast.Constant(str(name)), *_]):
                pass
            case _:
                continue
        if re.match("_[^_]", name) and not DOCUMENTED.fullmatch(name):
            yield name


def defined_names(tree):
    """Yield the names that the code gives to functions, fields and attributes, also through ``vars``."""
    for node in ast.walk(tree):
        match node:
            case (
                ast.FunctionDef(name=name)
                | ast.Name(id=name, ctx=ast.Store())
                | ast.Attribute(attr=name, ctx=ast.Store())
                | ast.Subscript(slice=ast.Constant(str(name)), ctx=ast.Store())
            ):
                yield name


@pytest.mark.slow
def test_private_attributes_of_other_libraries_are_read_only_in_the_modules_for_them():
    trees = {path: ast.parse(path.read_text(encoding="utf-8")) for path in PACKAGE.rglob("*.py")}
    foreign = set(private_reads(trees[Path(internals.__file__)]))
    assert {"_data", "_h5ds", "_mgr"} <= foreign
    others = {path: tree for path, tree in trees.items() if path.name not in MODULES_OF_INTERNALS}
    own = {name for tree in others.values() for name in defined_names(tree)} - foreign
    strays = [(path.name, name) for path, tree in others.items() for name in private_reads(tree) if name not in own]
    assert strays == []
