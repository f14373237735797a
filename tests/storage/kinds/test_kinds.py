"""Only ``storage`` knows the kinds of arrays, and a new kind is one class and one entry of a list."""

import ast
from pathlib import Path

import h5py
import numpy as np
import pandas as pd
import pytest
import xarray as xr
from support.cases.roles_and_kinds import LABELS, ROLES, in_file
from support.ray_stand_in import Ray

import cqsa_arrays as cqsa
from cqsa_arrays.calls.run import work_on
from cqsa_arrays.distributed import run
from cqsa_arrays.durable import Share
from cqsa_arrays.storage import LazyArray
from cqsa_arrays.storage.kinds import describe
from cqsa_arrays.storage.kinds.argument import Argument
from cqsa_arrays.storage.kinds.regions import FileRegion

ROOT = Path(cqsa.__file__).parent
LIBRARIES = {"dask", "h5netcdf", "h5py", "netCDF4", "pandas", "xarray", "zarr"}
TYPE_TESTS = {
    "dask_array_in", "dask_prototype", "dataset_behind", "has_labels", "is_dataset", "is_frame", "is_lazy",
    "is_lazy_in_xarray", "is_netcdf_variable", "is_read_by_xarray", "is_zarr_array", "library_of", "viewed_dataset",
}  # fmt: skip
EXCEPTIONS = {
    "distributed/copies.py": "It writes the arrays of Dask and xarray with their own libraries.",
    "operations/layers/held_values.py": "It hashes whatever a function holds, which is no argument.",
    "scoring/recipes.py": "Masks lie below storage, and keep their labelled arguments until a call matches them.",
    "system/library_internals.py": "It alone may use the private attributes of each library.",
}


def asks_for_a_kind(source):
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Name) and node.id in TYPE_TESTS:
            return True
        if isinstance(node, (ast.Call, ast.Subscript)):
            text = ast.unparse(node)
            if any(text in (f"sys.modules.get('{name}')", f"sys.modules['{name}']") for name in LIBRARIES):
                return True
            if text.startswith("isinstance(") and any(f"{name}." in ast.unparse(node.args[-1:]) for name in LIBRARIES):
                return True
    return False


@pytest.mark.parametrize("source", ["is_frame(x)", "sys.modules.get('xarray')", "isinstance(x, h5py.Dataset)"])
def test_a_test_of_a_kind_is_recognized(source):
    assert asks_for_a_kind(source)


def test_no_code_outside_storage_tests_the_kind_of_an_array():
    sources = {path.relative_to(ROOT).as_posix(): path.read_text(encoding="utf-8") for path in ROOT.rglob("*.py")}
    testing = {name for name, source in sources.items() if not name.startswith("storage/") and asks_for_a_kind(source)}
    assert testing == EXCEPTIONS.keys()


def type_tests_of_given(source):
    """The calls that test the type of a ``.given``, or of a local name for one. A key may hold its type."""
    for function in ast.walk(ast.parse(source)):
        if not isinstance(function, ast.FunctionDef):
            continue
        aliases = set()
        for node in ast.walk(function):
            if isinstance(node, ast.Assign) and getattr(node.value, "attr", None) == "given":
                aliases.add(ast.unparse(node.targets[0]))
        compared = [node.left for node in ast.walk(function) if isinstance(node, ast.Compare)]
        for node in ast.walk(function):
            name = getattr(node.func, "id", None) if isinstance(node, ast.Call) else None
            is_test = name in {"isinstance", "hasattr", "getattr", *TYPE_TESTS} or (name == "type" and node in compared)
            if is_test and (getattr(node.args[0], "attr", None) == "given" or ast.unparse(node.args[0]) in aliases):
                yield ast.unparse(node)


@pytest.mark.parametrize("body", ["type(x.given) is list", "hasattr(x.given, 'T')", "y = x.given; isinstance(y, list)"])
def test_a_test_of_what_was_given_is_recognized(body):
    assert list(type_tests_of_given(f"def f(x): {body}"))


def test_no_code_outside_storage_tests_the_type_of_what_was_given():
    paths = [path for path in ROOT.rglob("*.py") if not path.is_relative_to(ROOT / "storage")]
    tests = [test for path in paths for test in type_tests_of_given(path.read_text(encoding="utf-8"))]
    assert tests == ["isinstance(bias, DistanceBias)", "isinstance(bias, BiasSum)"]  # these are no arrays


def test_a_subclass_of_data_array_is_matched_by_its_labels():
    class Subclass(xr.DataArray):
        __slots__ = ()

    x = xr.DataArray(np.random.default_rng(0).standard_normal((6, 2)), {"token": range(6), "feature": range(2)})
    out = cqsa.attention(x, x, Subclass(x[::-1]), device="cpu")
    np.testing.assert_array_equal(out, cqsa.attention(x, x, x, device="cpu"))


class Ledger:
    """An array of a made-up library. It has neither slices nor memory to share, and keeps its numbers doubled."""

    def __init__(self, values, row_names=None, file=None):
        self.file = file
        self.shape = values.shape
        self.dtype = values.dtype
        self.row_names = row_names
        self._doubled = 2 * values

    def look_up(self, key):
        return (self._doubled[key] / 2).astype(self.dtype)


class LedgerKind(Argument):
    @staticmethod
    def accepts(given):
        return isinstance(given, Ledger)

    @property
    def _sliced(self):
        lazy = LazyArray(self.given.shape, self.given.dtype, self.given.look_up)
        return Argument(lazy, self.role, self.layout, self.positions)

    @property
    def dimensions(self):
        return None if self.given.row_names is None else ("time", "feature")

    @property
    def indexes(self):
        return [] if self.given.row_names is None else [pd.Index(self.given.row_names), None]

    @property
    def place(self):
        return self.given.file and FileRegion(self.given.file, "/ledger")

    def shared_name(self):
        return self.given.file

    def sliceable(self):
        return self._sliced.given

    def _open_tokens(self, layout):
        return self._sliced.tokens(layout)

    def boxes(self, *, expects_gaps=False):
        return self._sliced.boxes(expects_gaps=expects_gaps)

    def values(self):
        return self._sliced.values()


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def register(monkeypatch):
    monkeypatch.setattr(describe, "KINDS", (LedgerKind, *describe.KINDS))
    monkeypatch.setattr(describe, "_KIND_BY_TYPE", {})


def local(operation, *arguments, **keywords):
    return operation(*arguments, **keywords)


def resumed(operation, *arguments, **keywords):
    keywords |= {"out": "job.h5", "options": cqsa.Options(durable=True, lanes=2)}
    work_on(operation.request(*arguments, **keywords), Share(most_lanes=1, finishes=False))
    assert not cqsa.status("job.h5").finished
    return operation(*arguments, **keywords)


def cluster(operation, *arguments, **keywords):
    return run(Ray(), operation, *arguments, **keywords, out="cluster.h5", memory="1GiB", lanes=2)


def first_result(role, array, route=local):
    operation, arguments, keywords = role.call(array, in_file)
    result = route(operation, *arguments, **keywords)
    return result[0] if isinstance(result, tuple) else result


@pytest.mark.parametrize("route", [local, resumed, cluster])
@pytest.mark.parametrize("name", ROLES)
def test_a_new_kind_works_in_every_role(name, route, monkeypatch):
    role = ROLES[name]
    np.save("ledger.npy", role.values)
    ledger = Ledger(role.values, file="ledger.npy")
    with pytest.raises(cqsa.ArgumentError):
        first_result(role, ledger, route)
    register(monkeypatch)
    np.testing.assert_allclose(first_result(role, ledger, route), role.expected, atol=1e-12)


def test_the_labels_of_a_new_kind_are_compared(monkeypatch):
    register(monkeypatch)
    role = ROLES["v"]
    np.testing.assert_allclose(first_result(role, Ledger(role.values, LABELS["time"])), role.expected, atol=1e-12)
    with pytest.raises(cqsa.ArgumentError, match="do not match those of k"):
        first_result(role, Ledger(role.values, LABELS["time"][::-1]))


@pytest.mark.parametrize("is_durable", [False, True])
@pytest.mark.parametrize("name", ["q", "v", "bias", "mask"])
def test_the_file_of_a_new_kind_is_not_overwritten(name, is_durable, monkeypatch):
    register(monkeypatch)
    role = ROLES[name]
    with h5py.File("job.h5", "w") as file:
        file["ledger"] = role.values
        file["other"] = [1.0]
    before = Path("job.h5").read_bytes()
    operation, arguments, keywords = role.call(Ledger(role.values, file="job.h5"), in_file)
    with pytest.raises(cqsa.ArgumentError, match="an input is read from it"):
        operation(*arguments, **keywords, out="job.h5", options=cqsa.Options(overwrite=True, durable=is_durable))
    assert Path("job.h5").read_bytes() == before


def test_a_new_kind_is_compared(monkeypatch):
    values = ROLES["v"].values
    with pytest.raises(cqsa.ArgumentError):
        cqsa.compare(Ledger(values), values)
    register(monkeypatch)
    assert cqsa.compare(Ledger(values), values).passed
    assert cqsa.compare(values, Ledger(values)).passed
    assert not cqsa.compare(Ledger(values), Ledger(values + 1)).passed


def test_a_new_kind_is_verified(monkeypatch):
    register(monkeypatch)
    ledger = Ledger(ROLES["v"].values)
    out = cqsa.attention(ledger, ledger, ledger)
    assert cqsa.verify(out, ledger, ledger, ledger).passed
    assert not cqsa.verify(out + 1, ledger, ledger, ledger).passed
