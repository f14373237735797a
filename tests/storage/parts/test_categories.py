"""The codes of AnnData's categorical columns are compared by their categories, or refused."""

import os
import shutil
from contextlib import nullcontext

import anndata
import dask.array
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
from cqsa_arrays.storage.coordinates import columns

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


def refused(is_refused=True, match="their categories differ"):
    return pytest.raises(cqsa.CqsaError, match=match) if is_refused else nullcontext()


@pytest.mark.parametrize(("suffix", "zarr_format"), [("h5ad", 0), ("zarr", 2), ("zarr", 3), ("zarr.zip", 2)])
@pytest.mark.parametrize("second", [["a", "b"], ["c", "d"], ["b", "a"], ["a", "b", "c"]])
def test_only_categories_that_contradict_are_refused(second, suffix, zarr_format, caplog):
    name = write(f"s1.{suffix}", ["a", "b"], zarr_format)
    write(f"s2.{suffix}", second, zarr_format)
    with refused(second[:2] != ["a", "b"]):
        assert_close(attend(name.replace("s1", "s?")), attend(np.r_[np.arange(20) % 2, np.arange(20) % len(second)]))
    assert not caplog.messages


def test_a_short_list_of_categories_does_not_hide_a_contradiction():
    for number, donors in enumerate([["a"], ["a", "b"], ["a"], ["a", "c"]]):
        write(f"s{number}.h5ad", donors)
    with refused(match=r"s1\.h5ad.* and .*s3\.h5ad"):
        attend(PATTERN)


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
def test_each_use_is_refused(use):
    write("s1.h5ad", ["a", "b"])
    write("s2.h5ad", ["c", "d"])
    with refused():
        USES[use]()
    assert not os.path.exists("out.h5")


def test_the_advice_works_in_python_and_for_a_command(capsys):
    write("s1.h5ad", ["a", "b"])
    write("s2.h5ad", ["b", "c"])
    np.savez("x.npz", q=X, k=X, v=X)
    done = run_command(capsys, "attend", "x.npz", "--segments", PATTERN, "-o", "out.h5")
    assert done.code == 2
    loaded = []
    for path in ("s1.h5ad", "s2.h5ad"):
        with h5py.File(path) as file:
            loaded.append(anndata.io.read_elem(file["obs/donor"]))
    advice = " ".join(done.err.split()).rpartition("and name, ")[2].removesuffix(".")
    ids = eval(advice, {"pandas": pandas, "columns": loaded})
    expected = attend([0, 1] * 10 + [1, 2] * 10)
    assert_close(attend(ids), expected)
    np.save("ids.npy", ids)
    assert run_command(capsys, "attend", "x.npz", "--segments", "ids.npy", "-o", "out.h5").code == 0
    assert_close(cqsa.open("out.h5:/out")[...], expected)


@pytest.mark.parametrize("seed", range(12))
def test_drawn_categories_in_mixed_formats(seed, monkeypatch):
    monkeypatch.setattr(columns, "BLOCK_BYTES", 24)
    rng = np.random.default_rng(seed)
    numbers = rng.permutation(100)[: rng.integers(2, 10)]
    donors = [numbers, numbers / 4, np.array([f"é{number}" for number in numbers], object)][seed % 3]
    lists = [donors.copy() for _ in range(4)]
    is_changed = seed % 2
    if is_changed:
        lists[rng.integers(4)][-2:] = donors[-2:][::-1]
    names = [write(f"s{number}.{rng.choice(['h5ad', 'zarr'])}", part) for number, part in enumerate(lists)]
    with refused(is_changed):
        cqsa.open(names)[...]


def replace_categories(path, make):
    with h5py.File(path, "a") as file:
        del file["obs/donor/categories"]
        make(file["obs/donor"])


@pytest.mark.parametrize("second", [["a", "b"], ["c", "d"]])
def test_nullable_strings(second):
    write("s1.h5ad", ["a", "b"])
    write("s2.h5ad", ["a", "b"])
    strings = pandas.array(second, "string")
    with anndata.settings.override(allow_write_nullable_strings=True):
        replace_categories("s2.h5ad", lambda column: anndata.io.write_elem(column, "categories", strings))
    with refused(second != ["a", "b"]):
        attend(PATTERN)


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
def test_odd_categories_are_ignored_unless_they_are_too_many_to_compare(kind, caplog):
    for path in ("s1.h5ad", "s2.h5ad"):
        write(path, ["a", "b"])
        replace_categories(path, ODD[kind])
    with refused(kind in ("many", "large chunks"), "cannot be compared"):
        attend(PATTERN)
    assert not caplog.messages


def test_damaged_categories_are_refused():
    write("s1.zarr", ["a", "b"])
    write("s2.zarr", ["a", "b"])
    os.truncate("s2.zarr/obs/donor/categories/0", 5)
    with refused(match="the categories of .*s2"):
        attend("s?.zarr/obs/donor/codes")


def test_a_part_without_categories_suits_any(caplog):
    write("s1.h5ad", ["a", "b"])
    write("s2.h5ad", ["a"])
    replace_categories("s2.h5ad", lambda column: column.create_dataset("categories", (0,), "S1"))
    attend("s?.h5ad:/obs/donor/codes")
    assert not caplog.messages


def by_names(query_donors, key_donors):
    """Return the result in which each cell sees those of its donor."""
    is_same = np.resize(query_donors, 20)[:, None] == np.resize(key_donors, 20)
    return cqsa.attention(X[:20], X[20:], X[20:], mask=is_same)


@pytest.mark.parametrize("suffix", ["h5ad", "zarr", "zarr.zip"])
@pytest.mark.parametrize("key_donors", [["a", "c"], ["c", "a"], ["a", "b", "c"], ["b", "d", "c"], ["a", "c", "b"]])
def test_queries_and_keys_are_compared_by_their_categories(key_donors, suffix):
    queries = write("s1.h5ad", ["a", "c"])
    keys = write(f"s2.{suffix}", key_donors)
    with h5py.File("s1.h5ad") as file:
        for query_ids in (queries, PATTERN.replace("?", "[1]"), cqsa.open(queries), file["obs/donor/codes"]):
            out = cqsa.attention(X[:20], X[20:], X[20:], mask=cqsa.segments(query_ids, keys))
            assert_close(out, by_names(["a", "c"], key_donors))


def test_missing_codes_stay_apart_from_all_categories():
    names = [write("s1.h5ad", ["a", "b"]), write("s2.h5ad", ["b", "a"])]
    with h5py.File("s2.h5ad", "a") as file:
        file["obs/donor/codes"][::4] = -1
    out = cqsa.attention(X[:20], X[20:], X[20:], mask=cqsa.segments(*names))
    assert_close(out, by_names(["a", "b"], ["", "a", "b", "a"]))


def test_tables_of_unlike_codes_are_refused_with_advice_that_works():
    def attend_to_equal(query_codes, key_codes):
        own = cqsa.table(query_codes)
        other = cqsa.table(key_codes)
        return cqsa.attention(X[:20], X[20:], X[20:], mask=cqsa.visible(lambda query, key: own[query] == other[key]))

    first = write("s1.h5ad", ["a", "c"])
    assert_close(attend_to_equal(first, write("s2.h5ad", ["a", "c", "b"])), by_names(["a", "c"], ["a", "c", "b"]))
    with refused(match=r"categories differ.*set_categories\(names\)\.codes"):
        attend_to_equal(first, write("s2.h5ad", ["a", "b", "c"]))
    codes = []
    for path in ("s1.h5ad", "s2.h5ad"):
        with h5py.File(path) as file:
            codes.append(anndata.io.read_elem(file["obs/donor"]).set_categories(["a", "b", "c"]).codes)
    assert_close(attend_to_equal(*codes), by_names(["a", "c"], ["a", "b", "c"]))


def test_codes_that_dask_has_opened_keep_their_categories():
    write("s1.h5ad", ["a", "b"])
    write("s2.h5ad", ["b", "a"])
    with h5py.File("s1.h5ad") as first, h5py.File("s2.h5ad") as second:
        mask = cqsa.segments(*(dask.array.from_array(file["obs/donor/codes"]) for file in (first, second)))
    assert_close(cqsa.attention(X[:20], X[20:], X[20:], mask=mask), by_names(["a", "b"], ["b", "a"]))


def write_ages(path, ages):
    """Write a nullable column with AnnData, and return its group."""
    pytest.importorskip("zarr.core.dtype")
    if path.endswith(".zarr"):
        anndata.io.write_elem(zarr.open_group(path, zarr_format=2), "age", pandas.array(ages, "Int64"))
        return zarr.open_group(path, mode="r")["age"]
    with h5py.File(path, "w") as file:
        anndata.io.write_elem(file, "age", pandas.array(ages, "Int64"))
    return h5py.File(path)["age"]


USES_OF_A_COLUMN = {
    "values": lambda column: cqsa.attention(X, X, column),
    "bias": lambda column: cqsa.log_sum_exp(X, X, bias=column),
    "mask": lambda column: cqsa.attention(X, X, X, mask=column),
    "ids": attend,
    "table": lambda column: cqsa.table(column)[:],
    "rows": lambda column: cqsa.map_rows(lambda rows: rows / 2, column),
    "points": lambda column: cqsa.kernel_matrix(column, score=cqsa.gaussian(1)) @ X,
}


@pytest.mark.parametrize("use", USES_OF_A_COLUMN.values(), ids=USES_OF_A_COLUMN)
@pytest.mark.parametrize("name", ["cells.h5ad:/age/values", "cell?.h5ad:/age/values", "cells.zarr/age/values"])
def test_placeholders_of_a_nullable_column_are_refused(name, use):
    path = "cells.zarr" if "zarr" in name else "cells.h5ad"
    ages = np.arange(40) % 2
    write_ages(path, ages)
    assert_close(use(name), use(ages))
    group = write_ages(path, [None, *ages[1:]])
    for column in (name, group["values"]):
        with refused(match="placeholders for its missing entries"):
            use(column)


def test_a_nullable_column_is_loaded_as_advised():
    group = write_ages("cells.h5ad", [None, 60] * 20)
    ages = anndata.io.read_elem(group).to_numpy(float, na_value=np.nan)
    assert_close(cqsa.attention(X, X, ages, mask=~np.isnan(ages)), np.full((40, 1), 60.0))


def test_convert_refuses_placeholders(capsys):
    write_ages("cells.h5ad", [None, 60] * 20)
    done = run_command(capsys, "convert", "--q", "cells.h5ad:/age/values", "-o", "copy.h5")
    assert done.code != 0
    assert "placeholders" in done.err
    assert not os.path.exists("copy.h5")


@pytest.mark.parametrize("path", ["cells.h5ad", "cells.zarr", "cells.zarr.zip"])
def test_only_the_group_of_a_nullable_column_has_placeholders(path):
    plain = {"values": np.arange(40.0), "mask": np.arange(40) % 2 == 0}
    groups = {"dict": plain, "frame": pandas.DataFrame(plain), "age": pandas.array([None, 60] * 20, "Int64")}
    if path.endswith(".h5ad"):
        with h5py.File(path, "w") as file:
            anndata.io.write_elem(file, "uns", groups)
    else:
        anndata.io.write_elem(zarr.open_group("cells.zarr", zarr_format=2), "uns", groups)
        shutil.make_archive("cells.zarr", "zip", "cells.zarr")
    prefix = f"{path}/uns" if path.endswith(".zarr") else f"{path}:/uns"
    for name in ("dict", "frame"):
        assert_close(cqsa.attention(X, X, f"{prefix}/{name}/values"), cqsa.attention(X, X, plain["values"]))
    with refused(match="placeholders for its missing entries"):
        cqsa.attention(X, X, f"{prefix}/age/values")
