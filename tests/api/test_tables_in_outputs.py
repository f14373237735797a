"""Only a table of more than 512 KiB gets an array in an output, so programs that loop over its names keep working."""

import json

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.expressions.records import from_json, json_record
from cqsa_arrays.scoring.expressions.tree import PackedTable, Table
from cqsa_arrays.system.binary_tables import attach_tables
from cqsa_arrays.system.json_text import json_text, tables_in

LONGEST_TEXT = 65_536


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def attend(keys, out, **keywords):
    rng = np.random.default_rng(0)
    np.save("q.npy", rng.random((8, 2)))
    np.save("k.npy", rng.random((keys, 2)))
    width = cqsa.table(rng.uniform(1, 2, keys))

    def score(squared_distance, key):
        return -squared_distance / width[key]

    cqsa.attention("q.npy", "k.npy", "k.npy", score=score, out=out, device="cpu", **keywords)


def names_in(out):
    with h5py.File(out) as file:
        return sorted(file)


@pytest.mark.parametrize(("keys", "names"), [(LONGEST_TEXT, []), (LONGEST_TEXT + 1, ["cqsa_tables"])])
def test_a_score_within_the_limit_of_earlier_releases_adds_no_name(keys, names):
    attend(keys, "out.h5")
    assert names_in("out.h5") == [*names, "lse", "out"]
    assert cqsa.verify("out.h5", rows=2).passed


@pytest.fixture
def long_pieces(monkeypatch):
    """Tables are stored in attributes as long as those of release 0.12.0."""
    monkeypatch.setattr("cqsa_arrays.storage.h5.create.TABLE_PIECE", 1 << 18)


@pytest.mark.usefixtures("long_pieces")
@pytest.mark.parametrize("as_dataset", [False, True])
def test_a_copy_that_is_made_array_by_array_verifies(as_dataset):
    attend(LONGEST_TEXT + 1, "out.h5")
    with h5py.File("out.h5") as original, h5py.File("copy.h5", "w") as copy:
        copy.attrs.update(original.attrs)
        for dataset in (original["out"], original["lse"]):
            copy.create_dataset(dataset.name, data=dataset[()], compression="gzip").attrs.update(dataset.attrs)
        [(name, numbers)] = original["cqsa_tables"].attrs.items()
        if as_dataset:  # like a copy of an output of 0.11.0
            copy.create_dataset(f"cqsa_tables/{name[:32]}", data=numbers[:, None], compression="gzip")
        else:
            original.copy("cqsa_tables", copy)
    assert cqsa.verify("copy.h5", rows=2).passed


@pytest.mark.usefixtures("long_pieces")
def test_a_table_of_arrays_of_one_element_is_read():
    """Release 0.11.0 wrote this type."""
    attend(LONGEST_TEXT + 1, "out.h5")
    with h5py.File("out.h5", "r+") as file:
        name, numbers = file["cqsa_tables"].attrs.popitem()
        file.create_dataset(f"cqsa_tables/{name[:32]}", numbers.shape, np.dtype(("f8", (1,))))[...] = numbers[:, None]
    assert cqsa.verify("out.h5", rows=2).passed


@pytest.mark.parametrize("engine", ["netcdf4", "h5netcdf"])
def test_xarray_saves_the_tree_of_an_output_with_its_table(engine):
    xarray = pytest.importorskip("xarray")
    pytest.importorskip(engine.replace("netcdf4", "netCDF4"))
    attend(LONGEST_TEXT + 1, "out.h5")
    assert cqsa.verify("out.h5", rows=2).passed
    keywords = {"phony_dims": "sort"} if engine == "h5netcdf" else {}
    with xarray.open_datatree("out.h5", engine=engine, **keywords) as tree:
        tree.to_netcdf("tree.nc", engine=engine)
    with h5py.File("tree.nc") as file:
        assert sum(np.size(piece) for piece in file["cqsa_tables"].attrs.values()) == LONGEST_TEXT + 1


@pytest.mark.parametrize("kind", ["scattered ids", "runs", "sorted positions"])
def test_a_mask_of_a_usual_size_adds_no_name(kind):
    rng = np.random.default_rng(0)
    tokens = 6000 if kind == "scattered ids" else 100_000
    if kind == "scattered ids":
        mask = cqsa.segments(rng.integers(0, 5, tokens))
    elif kind == "runs":
        mask = cqsa.segments(np.sort(rng.integers(0, 25_000, tokens)))
    else:
        time = cqsa.table(np.sort(rng.integers(0, 100 * tokens, tokens)))
        mask = cqsa.visible(lambda query, key: abs(time[query] - time[key]) < 1000)
    x = np.zeros((tokens, 1), "float32")
    cqsa.attention(x, x, x, mask=mask, out="out.h5", device="cpu")
    assert names_in("out.h5") == ["lse", "out"]


@pytest.mark.parametrize("out", ["out.h5", "out.nc"])
@pytest.mark.parametrize("engine", ["netCDF4", "h5netcdf"])
def test_a_table_does_not_rename_the_dimensions_of_the_results(out, engine):
    xarray = pytest.importorskip("xarray")
    pytest.importorskip(engine)
    keywords = {"engine": engine.lower()} | ({"phony_dims": "sort"} if engine == "h5netcdf" else {})
    dimensions = []
    for keys in (10, LONGEST_TEXT + 1):
        attend(keys, f"{keys}-{out}")
        with xarray.open_dataset(f"{keys}-{out}", **keywords) as dataset:
            dimensions.append({name: variable.dims for name, variable in dataset.variables.items()})
    assert dimensions[0] == dimensions[1]


@pytest.mark.parametrize(
    ("table", "form"),
    [
        (Table(np.arange(4096)), "[0.0, 1.0"),
        (Table(np.arange(4097)), '"<f8 '),
        (Table([1.0, np.nan, -np.inf, np.inf]), '"<f8 '),
        (Table(np.arange(LONGEST_TEXT)), '"<f8 '),
        (Table(np.arange(LONGEST_TEXT + 1)), '{"binary"'),
        (PackedTable(np.arange(3)), '"<i1 '),
        (PackedTable(np.arange(8 * LONGEST_TEXT) % 100), '"<i1 '),
        (PackedTable(np.arange(8 * LONGEST_TEXT + 1) % 100), '{"binary"'),
        (PackedTable(-np.arange(2 * LONGEST_TEXT)), '"<i4 '),
        (PackedTable(-np.arange(2 * LONGEST_TEXT + 1)), '{"binary"'),
    ],
)
def test_a_table_keeps_its_type_and_its_bytes_in_each_form(table, form):
    record = json_record(("table", "key", table))
    text = json_text(record)
    assert text[:40].startswith(f'["table", "key", {form}')
    held = {binary.name: binary.read() for binary in tables_in(record)}
    stored = json.loads(text, parse_constant=pytest.fail)
    attach_tables(stored, lambda binary: held[binary.name])
    _, _, restored = from_json(stored, ["key"], [])
    assert restored == table
