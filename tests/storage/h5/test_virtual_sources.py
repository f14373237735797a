"""The sources of a virtual dataset are those that HDF5 reads, none is lost in silence, and reads take linear time."""

import os
import shutil
from collections import Counter
from contextlib import closing

import dask.array
import h5py
import ml_dtypes
import numpy as np
import pytest
from h5py import VirtualSource, h5d, h5p, h5s, h5t
from support.cases.part_files import join_virtually, save, save_parts, save_virtual
from support.systems import needs_linux, needs_posix

import cqsa_arrays as cqsa
from cqsa_arrays import ArgumentError, Options, StorageError
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage.base.placement import Placement, PlacementIndex, Runs
from cqsa_arrays.storage.h5 import indexing

X = np.random.default_rng(0).standard_normal((40, 4), "f4")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read(array, **options):
    return np.asarray(cqsa.map_rows(lambda rows: rows, array, options=Options(**options)))


def two_folders():
    for name, sign in (("a", 1), ("b", -1)):
        os.mkdir(name)
        save_parts(sign * X, (15, 25), stem=f"{name}/part")
        join_virtually(f"{name}/all.h5", X, (15, 25))


@needs_linux("the path of an open file")
def test_a_change_of_directory_does_not_change_the_sources():
    two_folders()
    os.chdir("a")
    with h5py.File("all.h5") as file:
        os.chdir("../b")
        assert np.array_equal(read(file["x"]), X)
        cqsa.layer_norm(file["x"], out="out.h5")
        os.remove("part-1.h5")
        assert np.array_equal(read(file["x"].astype("f8")), X)
    assert cqsa.verify("out.h5").passed


@needs_linux("the path of an open file")
def test_gaps_between_overlapping_mappings_do_not_look_like_other_sources():
    """HDF5 leaves out the fill value if the mappings that a read touches add up to its size."""
    save("a", X)
    rows = VirtualSource("a.h5", "x", X.shape)[:, :3]
    name = save_virtual("all.h5", X.shape, "f4", [(np.s_[:, :3], rows)] * 2, fill=7)
    expected = read(name)
    with h5py.File("all.h5") as file:
        os.chdir("..")
        assert np.array_equal(read(file["x"]), expected)


@needs_posix("symbolic links")
def test_sources_that_cannot_be_located_are_refused():
    two_folders()
    os.remove("a/all.h5")
    os.symlink("../b/all.h5", "a/all.h5")
    os.chdir("a")
    with h5py.File("all.h5") as file:
        os.chdir("..")
        with pytest.raises(StorageError, match="absolute path"):
            read(file["x"])


def test_the_prefix_of_an_open_data_set_counts():
    two_folders()
    access = h5p.create(h5p.DATASET_ACCESS)
    access.set_virtual_prefix(os.fsencode(os.path.abspath("b")))
    with h5py.File("a/all.h5") as file:
        dataset = h5py.Dataset(h5d.open(file.id, b"x", access))
        assert np.array_equal(read(dataset, follow_links=True), -X)
        with pytest.raises(StorageError, match="follow_links"):
            read(dataset)


@pytest.mark.parametrize(("prefix", "first", "second"), [("", "a", "../b"), ("a", ".", "b")])
def test_sources_that_depend_on_the_working_directory_are_those_that_hdf5_has_open(prefix, first, second):
    two_folders()
    os.rename("a/all.h5", "all.h5")
    shutil.copytree("b", "b/a")
    access = h5p.create(h5p.DATASET_ACCESS)
    access.set_virtual_prefix(os.fsencode(prefix))
    with h5py.File(os.path.abspath("all.h5")) as file:
        os.chdir(first)
        dataset = h5py.Dataset(h5d.open(file.id, b"x", access))
        assert np.array_equal(read(dataset), X)
        assert np.array_equal(dataset, X)
        os.chdir(second)
        with pytest.raises(StorageError, match="HDF5 does not read it from"):
            read(dataset)


def test_a_file_object_is_not_read_through_hdf5():
    """HDF5 would take that object for each source too, and crash."""
    save_parts(X, (15, 25))
    join_virtually("all.h5", X, (15, 25))
    with open("all.h5", "rb") as stream, h5py.File(stream) as file:
        assert np.array_equal(read(file["x"]), X)


def test_a_system_that_does_not_tell_where_an_open_file_is(monkeypatch):
    two_folders()
    join_virtually("a/absolute.h5", X, (15, 25), os.path.abspath("a/part"))
    os.chdir("a")
    monkeypatch.setattr("cqsa_arrays.storage.h5.file_path.host.descriptor_path", lambda descriptor: None)
    with h5py.File("absolute.h5") as absolute, h5py.File("all.h5") as relative:
        os.chdir("../b")
        assert np.array_equal(read(absolute["x"], follow_links=True), X)
        with pytest.raises(StorageError, match="absolute path"):
            read(relative["x"])


@needs_posix("symbolic links")
def test_the_parent_of_a_linked_folder_is_that_of_its_target():
    for name in ("store/views", "store/raw", "home/raw"):
        os.makedirs(name)
    os.symlink("../store/views", "home/views")
    save_parts(X, (15, 25), stem="store/raw/part")
    save_parts(-X, (15, 25), stem="home/raw/part")
    join_virtually("store/views/all.h5", X, (15, 25), "../raw/part")
    assert np.array_equal(read("home/views/all.h5:/x", follow_links=True), X)


def test_an_unusable_source_is_named_and_none_at_all_is_fine():
    save("five", X[None, None, None])
    name = save_virtual("all.h5", X.shape, "f4", [(..., VirtualSource("five.h5", "x", (1, 1, 1, *X.shape))[0, 0, 0])])
    with pytest.raises(ArgumentError, match=r"in the source .*five\.h5, it has 5 dimensions"):
        read(name)
    name = save_virtual("all.h5", X.shape, "f4", [], fill=2)
    assert np.allclose(cqsa.attention(X, X, name, out="out.h5", options=Options(durable=True)), 2)


@pytest.mark.parametrize("marked", [{"all"}, {"part"}, {"all", "part"}], ids=lambda names: " ".join(sorted(names)))
def test_bits_must_be_marked_as_bfloat16_on_both_sides(marked):
    x = X.astype(ml_dtypes.bfloat16)
    save_parts(x.view("u2"), (40,))
    name = join_virtually("all.h5", x.view("u2"), (40,))
    for stem in marked:
        with h5py.File("all.h5" if stem == "all" else "part-0.h5", "a") as file:
            file["x"].attrs["dtype"] = "bfloat16"
    if len(marked) == 2:
        assert np.array_equal(cqsa.open(name)[...], x)
    else:
        with pytest.raises(ArgumentError, match=r"part-0\.h5.*bits of bfloat16"):
            cqsa.open(name)[...]


@pytest.mark.parametrize("names", [("block-%b.h5", "x"), ("blocks.h5", "x%b"), (".", "run/x%b")], ids=str)
@pytest.mark.parametrize("lost", [1, 3])
def test_a_lost_numbered_source_is_named(names, lost):
    space = h5s.create_simple(X.shape, (h5s.UNLIMITED, 4))
    space.select_hyperslab((0, 0), (h5s.UNLIMITED, 1), (10, 1), (10, 4))
    properties = h5p.create(h5p.DATASET_CREATE)
    properties.set_virtual(space, *map(str.encode, names), h5s.create_simple((10, 4)))
    for number in {0, 1, 2, 3} - {lost}:
        path, name = (text.replace("%b", str(number)) for text in names)
        with h5py.File("all.h5" if path == "." else path, "a") as file:
            file[name] = X[10 * number :][:10]
    with h5py.File("all.h5", "a") as file:
        h5d.create(file.id, b"x", h5t.NATIVE_FLOAT, space, properties)
    missing = ":/".join(names).replace("%b", str(lost))
    with h5py.File("all.h5") as file:
        for array in ("all.h5:/x", file["x"], file["x"].astype("f8"), dask.array.from_array(file["x"])):
            with pytest.raises(ArgumentError, match=missing):
                read(array)
        with pytest.raises(ArgumentError, match=missing):
            cqsa.compare(file["x"], X[: 10 * lost])


@pytest.mark.parametrize(("written", "short"), [((20, 20), None), ((20, 19), None), ((19, 20), 0), ((20, 18), 1)])
def test_a_growing_source_may_not_leave_holes(written, short):
    layout = h5py.VirtualLayout((2, 4), "f4", maxshape=(None, 4))
    for number, rows in enumerate(written):
        save(f"writer-{number}", X[number::2][:rows])
        source = VirtualSource(f"writer-{number}.h5", "x", (1, 4), maxshape=(None, 4))
        layout[number : h5s.UNLIMITED : 2] = source[: h5s.UNLIMITED]
    with h5py.File("all.h5", "w") as file:
        file.create_virtual_dataset("x", layout)
    if short is None:
        assert np.array_equal(read("all.h5:/x"), X[: sum(written)])
    else:
        with pytest.raises(ArgumentError, match=rf"writer-{short}\.h5.* ends too early"):
            read("all.h5:/x")


def per_head(x):
    save("a", x, "columns")
    return save_virtual("all.h5", (1, *x.shape), x.dtype, [(0, VirtualSource("a.h5", "x", x.shape))])


def tokens_last(x):
    with h5py.File("a.h5", "w") as file:
        file.create_dataset("x", data=x.T, chunks=(1, len(x)), compression="lzf")
    mappings = [(np.s_[..., 0], VirtualSource("a.h5", "x", x.T.shape))]
    return save_virtual("all.h5", (*x.T.shape, 1), x.dtype, mappings) + ".T"


def per_column(x):
    sources = [VirtualSource(save(f"a{i}", column)[:-3], "x", column.shape) for i, column in enumerate(x.T)]
    return save_virtual("all.h5", x.shape, x.dtype, [(np.s_[:, i], source) for i, source in enumerate(sources)])


@pytest.mark.parametrize("write", [per_head, tokens_last, per_column])
def test_tall_chunks_and_narrow_sources_are_read_once(write, monkeypatch):
    x = np.arange(20_000 * 16, dtype="f4").reshape(-1, 16)
    name = write(x)
    reads = Counter()
    read_slab = indexing.read_slab
    monkeypatch.setattr(
        indexing, "read_slab", lambda *given, **more: (reads.update([given[2].size]), read_slab(*given, **more))
    )
    out = np.empty((1, 1, *x.shape), "f4")
    with closing(cqsa.open(name).source()) as source:
        for block in Range(0, len(x)).split(700):
            source.read(Range(0, 1), Range(0, 1), block, out[:, :, block.slice])
    assert np.array_equal(out[0, 0], x)
    assert sum(reads.elements()) == x.size
    assert all(size % len(x) == 0 for size in reads)  # whole columns


def test_the_index_finds_exactly_the_placements_that_a_box_touches():
    rng = np.random.default_rng(0)
    boxes = [tuple(Runs(int(rng.integers(50)), int(rng.integers(1, 20))) for _ in range(2)) for _ in range(200)]
    placements = [Placement(number, box, box) for number, box in enumerate(boxes[:100])]
    index = PlacementIndex(placements, 2)
    for box in boxes[100:]:
        wanted = [range(runs.start, runs.stop) for runs in box]
        touched = [
            placement
            for placement in placements
            if all(set(axis) & set(range(r.start, r.stop)) for axis, r in zip(wanted, placement.target, strict=True))
        ]
        assert index.touching(wanted) == touched
