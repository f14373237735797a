"""Joined codes of AnnData's categorical columns get a warning if their files number the categories differently."""

import os
import shutil

import anndata
import h5py
import numpy as np
import pandas
import pytest
import zarr
from support.cases.dense import assert_close
from support.command_line import run_command
from support.ray_stand_in import Ray

import cqsa_arrays as cqsa
from cqsa_arrays import distributed
from cqsa_arrays.storage.parts import categories

pytestmark = pytest.mark.filterwarnings("ignore:.*zarr", "ignore:.*Zarr")
X = np.random.default_rng(0).standard_normal((40, 4))
PATTERN = "s?.h5ad:/obs/donor/codes"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    caplog.set_level("WARNING", "cqsa_arrays")  # an earlier command may have enabled notices of compiling


def write(path, donors, zarr_format=2):
    """Write a column of 20 cells with AnnData, and return the name of its codes."""
    column = pandas.Categorical.from_codes(np.arange(20) % len(donors), donors)
    if path.endswith(".h5ad"):
        with h5py.File(path, "w") as file:
            anndata.io.write_elem(file.create_group("obs"), "donor", column)
        return f"{path}:/obs/donor/codes"
    pytest.importorskip("zarr.core.dtype", reason="anndata needs zarr 3.1 to write strings")
    store = path.removesuffix(".zip")
    anndata.io.write_elem(zarr.open_group(store, zarr_format=zarr_format).create_group("obs"), "donor", column)
    if path.endswith(".zip"):
        shutil.make_archive(store, "zip", store)
        return f"{path}:obs/donor/codes"
    return f"{path}/obs/donor/codes"


def attend(ids):
    return cqsa.attention(X, X, X, mask=cqsa.segments(ids))


def assert_warned(caplog):
    [warning] = caplog.messages
    assert "their categories differ" in warning


@pytest.mark.parametrize(("suffix", "zarr_format"), [("h5ad", 0), ("zarr", 2), ("zarr", 3), ("zarr.zip", 2)])
@pytest.mark.parametrize("second", [["a", "b"], ["c", "d"], ["b", "a"], ["a", "b", "c"]])
def test_only_different_categories_get_a_warning(second, suffix, zarr_format, caplog):
    name = write(f"s1.{suffix}", ["a", "b"], zarr_format)
    write(f"s2.{suffix}", second, zarr_format)
    attend(name.replace("s1", "s?"))
    assert len(caplog.messages) == (second != ["a", "b"])
    assert all("their categories differ" in message for message in caplog.messages)


def on_cluster():
    np.save("x.npy", X)
    distributed.attend(Ray(), *["x.npy"] * 3, mask=cqsa.segments(PATTERN), out="out.h5", memory="1GiB", lanes=2)


USES = {
    "opened pattern": lambda: attend(cqsa.open(PATTERN)),
    "list": lambda: attend(cqsa.open([PATTERN.replace("?", number) for number in "12"])),
    "queries and keys": lambda: cqsa.attention(X, X, X, mask=cqsa.segments(*[cqsa.open(PATTERN)] * 2)),
    "labelled inputs": lambda: cqsa.attention(*[pandas.DataFrame(X)] * 3, mask=cqsa.segments(PATTERN)),
    "cluster": on_cluster,
    "slice": lambda: cqsa.open(PATTERN)[5:30],
    "values": lambda: cqsa.attention(X, X, PATTERN),
    "job": lambda: cqsa.attention(
        X, X, X, mask=cqsa.segments(PATTERN), out="out.h5", options=cqsa.Options(durable=True)
    ),
}


@pytest.mark.parametrize("use", USES)
def test_each_use_warns_once(use, caplog):
    write("s1.h5ad", ["a", "b"])
    write("s2.h5ad", ["c", "d"])
    USES[use]()
    assert_warned(caplog)


def test_the_command_warns_once(caplog, capsys):
    write("s1.h5ad", ["a", "b"])
    write("s2.h5ad", ["c", "d"])
    np.savez("x.npz", q=X, k=X, v=X)
    done = run_command(capsys, "attend", "x.npz", "--segments", PATTERN, "-o", "out.h5")
    assert done.code == 0
    assert (done.err or caplog.text).count("their categories differ") == 1


def test_the_advice_works(caplog):
    write("s1.h5ad", ["a", "b"])
    write("s2.h5ad", ["b", "c"])
    attend(PATTERN)
    columns = []
    for path in ("s1.h5ad", "s2.h5ad"):
        with h5py.File(path) as file:
            columns.append(anndata.io.read_elem(file["obs/donor"]))
    ids = eval(caplog.messages[0].rpartition("pass ")[2], {"pandas": pandas, "columns": columns})
    assert_close(attend(ids), attend([0, 1] * 10 + [1, 2] * 10))


@pytest.mark.parametrize("seed", range(12))
def test_drawn_categories_in_mixed_formats(seed, caplog, monkeypatch):
    monkeypatch.setattr(categories, "BLOCK_CATEGORIES", 3)
    rng = np.random.default_rng(seed)
    numbers = rng.permutation(100)[: rng.integers(2, 10)]
    donors = [numbers, numbers / 4, np.array([f"é{number}" for number in numbers], object)][seed % 3]
    lists = [donors.copy() for _ in range(4)]
    is_changed = seed % 2
    if is_changed:
        lists[rng.integers(4)][-2:] = donors[-2:][::-1]
    names = [write(f"s{number}.{rng.choice(['h5ad', 'zarr'])}", part) for number, part in enumerate(lists)]
    cqsa.open(names)[...]
    assert len(caplog.messages) == is_changed


def replace_categories(path, make):
    with h5py.File(path, "a") as file:
        del file["obs/donor/categories"]
        make(file["obs/donor"])


@pytest.mark.parametrize("second", [["a", "b"], ["c", "d"]])
def test_nullable_strings(second, caplog):
    write("s1.h5ad", ["a", "b"])
    write("s2.h5ad", ["a", "b"])
    strings = pandas.array(second, "string")
    with anndata.settings.override(allow_write_nullable_strings=True):
        replace_categories("s2.h5ad", lambda column: anndata.io.write_elem(column, "categories", strings))
    attend(PATTERN)
    assert len(caplog.messages) == (second != ["a", "b"])


ODD = {
    "absent": lambda column: None,
    "group": lambda column: column.create_group("categories"),
    "scalar": lambda column: column.create_dataset("categories", data="a"),
    "null": lambda column: column.create_dataset("categories", data=h5py.Empty("f4")),
    "empty": lambda column: column.create_dataset("categories", (0,), h5py.string_dtype()),
    "table": lambda column: column.create_dataset("categories", data=np.ones((2, 2))),
    "records": lambda column: column.create_dataset("categories", data=np.ones(2, "i4,f4")),
    "broken link": lambda column: column.update(categories=h5py.ExternalLink("gone.h5", "/x")),
    "many": lambda column: column.create_dataset("categories", (1 << 40,), "i8", chunks=(1024,)),
    "large chunks": lambda column: column.create_dataset("categories", (1 << 28,), "i8", chunks=(1 << 28,)),
}


@pytest.mark.parametrize("kind", ODD)
def test_odd_categories_raise_nothing(kind, caplog, monkeypatch):
    monkeypatch.setattr(categories, "MAX_COMPARED", 100)
    for path in ("s1.h5ad", "s2.h5ad"):
        write(path, ["a", "b"])
        replace_categories(path, ODD[kind])
    attend(PATTERN)
    assert not caplog.messages


def test_damaged_categories_raise_nothing(caplog):
    write("s1.zarr", ["a", "b"])
    write("s2.zarr", ["a", "b"])
    os.truncate("s2.zarr/obs/donor/categories/0", 5)
    attend("s?.zarr/obs/donor/codes")
    assert not caplog.messages


def test_a_part_without_categories_needs_no_warning(caplog):
    write("s1.h5ad", ["a", "b"])
    write("s2.h5ad", ["a"])
    replace_categories("s2.h5ad", lambda column: column.create_dataset("categories", (0,), "S1"))
    attend("s?.h5ad:/obs/donor/codes")
    assert not caplog.messages
