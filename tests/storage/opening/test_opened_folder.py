"""A file from ``cqsa.open`` keeps referring to the folder in which it was opened."""

import copy
import os
import pickle
import shutil

import h5py
import numpy as np
import pytest
import safetensors.numpy
import zarr
from support.systems import needs_posix

import cqsa_arrays as cqsa
from cqsa_arrays.storage.opening import opened

X = np.random.default_rng(0).standard_normal((40, 4), "f4")
EXTENSIONS = (".h5", ".npz", ".safetensors", ".zarr")
FIRST = "run[1]"  # as a pattern, it would match the second
SECOND = "run1"


def write(path, x):
    if path.endswith(".h5"):
        with h5py.File(path, "w") as file:
            file["x"] = x
    elif path.endswith(".npz"):
        np.savez(path, x=x)
    elif path.endswith(".safetensors"):
        safetensors.numpy.save_file({"x": x}, path)
    else:
        zarr.open_group(path, mode="w").create_array("x", shape=x.shape, dtype=x.dtype)[...] = x


@pytest.fixture(autouse=True)
def folders(tmp_path, monkeypatch):
    for name in (FIRST, SECOND):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / FIRST)


def write_runs(extension):
    for folder, x in ((FIRST, X), (SECOND, -X)):
        for stem, rows in (("data", x), ("part-0", x[:15]), ("part-1", x[15:])):
            write(f"../{folder}/{stem}{extension}", rows)


@pytest.mark.parametrize("stems", ["data", "part-*", ["part-0", "part-1"], ["part-0", "part-[1-9]"]], ids=str)
@pytest.mark.parametrize("extension", EXTENSIONS)
def test_arrays_come_from_the_folder_in_which_the_file_was_opened(extension, stems):
    write_runs(extension)
    file = cqsa.open(stems + extension if isinstance(stems, str) else [stem + extension for stem in stems])
    pickled = pickle.dumps(file)
    os.chdir(f"../{SECOND}")
    assert np.array_equal(file.x, X)
    os.chdir("..")
    assert np.array_equal(pickle.loads(pickled).x, X)


def test_a_pattern_is_matched_when_an_array_is_asked_for():
    write_runs(".h5")
    file = cqsa.open("part-*.h5")
    write("part-2.h5", X[:5])
    os.chdir(f"../{SECOND}")
    assert np.array_equal(file.x, np.concatenate([X, X[:5]]))
    cqsa.layer_norm(file.x, out="out.h5")
    assert cqsa.verify("out.h5").passed


def test_in_its_folder_it_has_the_names_that_were_typed():
    write_runs(".h5")
    file = cqsa.open("part-*.h5")
    os.chdir("..")
    os.chdir(FIRST)
    assert file.path == "part-*.h5"
    assert repr(file).startswith("<OpenedFile part-*.h5: ")
    assert repr(file.x) == repr(cqsa.open("part-*.h5:/x"))
    with pytest.raises(AttributeError, match=r"^y: part-0\.h5 has no dataset /y"):
        file["y"]


def test_a_pickle_without_the_folder_uses_the_present_one():
    write_runs(".h5")
    file = cqsa.open("data.h5")
    del vars(file)["_folder"]
    os.chdir(f"../{SECOND}")
    assert np.array_equal(pickle.loads(pickle.dumps(file)).x, -X)


def test_a_name_as_text_is_resolved_by_the_call():
    np.save("mask.npy", np.ones((40, 40), bool))
    np.save(f"../{SECOND}/mask.npy", np.eye(40, dtype=bool))
    mask = cqsa.causal() & "mask.npy"
    os.chdir(f"../{SECOND}")
    np.testing.assert_allclose(cqsa.attention(X, X, X, mask=mask), X, atol=1e-6)


@needs_posix("a way to remove the working directory")
def test_the_working_directory_may_be_gone():
    write("data.h5", X)
    path = os.path.abspath("data.h5")
    file = cqsa.open("data.h5")
    os.chdir(f"../{SECOND}")
    os.rmdir(f"../{SECOND}")
    assert np.array_equal(file.x, X)
    assert np.array_equal(cqsa.open(path).x, X)


@needs_posix("renaming the working directory")
@pytest.mark.parametrize("path", ["data.h5", "part-*.h5", "data.zarr"])
def test_renaming_the_working_directory_is_no_change_of_folder(path):
    write_runs(os.path.splitext(path)[1])
    file = cqsa.open(path)
    os.rename(f"../{FIRST}", "../old")
    os.rename(f"../{SECOND}", f"../{FIRST}")
    pickled = pickle.dumps(file)
    assert np.array_equal(file.x, X)
    os.chdir("..")
    assert np.array_equal(pickle.loads(pickled).x, X)


@pytest.mark.parametrize("path", ["data.h5", "part-*.h5", "data.zarr"])
def test_a_folder_with_the_inode_of_a_removed_one_is_not_used(path, monkeypatch):
    monkeypatch.setattr(opened, "_working_directory_id", lambda: (1, 1))
    write_runs(os.path.splitext(path)[1])
    file = cqsa.open(path)
    os.chdir(f"../{SECOND}")
    shutil.rmtree(f"../{FIRST}")
    with pytest.raises(cqsa.StorageError, match="no longer exists"):
        file["x"]


@pytest.mark.parametrize("path", ["data.h5", "part-*.h5", "data.zarr"])
@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy, lambda file: pickle.loads(pickle.dumps(file))])
def test_a_copy_whose_folder_is_gone_does_not_read_the_working_directory(path, duplicate):
    write_runs(os.path.splitext(path)[1])
    file = duplicate(cqsa.open(path))
    os.chdir(f"../{SECOND}")
    shutil.rmtree(f"../{FIRST}")
    for use in (file.__getitem__, file.__contains__):
        with pytest.raises(cqsa.StorageError, match=r"no longer exists\. Open it again"):
            use("x")
    assert np.array_equal(cqsa.open(file.path).x, -X)


@needs_posix("renaming the working directory")
def test_a_file_that_was_edited_in_a_renamed_working_directory_is_opened_again():
    write("data.h5", X)
    file = cqsa.open("data.h5")
    os.rename(f"../{FIRST}", "../renamed")
    with h5py.File("data.h5", "a") as writer:
        writer["y"] = 2 * X
    os.utime("data.h5", (1, 1))  # the edit may have kept the time
    with pytest.raises(cqsa.StorageError, match=r"no longer exists\. Open it again"):
        file["y"]
    assert np.array_equal(cqsa.open(file.path).y, 2 * X)


@needs_posix("a way to remove the working directory")
def test_a_pickle_is_refused_if_the_working_directory_is_gone_too():
    write("data.h5", X)
    file = pickle.loads(pickle.dumps(cqsa.open("data.h5")))
    shutil.rmtree(os.getcwd())
    with pytest.raises(cqsa.StorageError, match="no longer exists"):
        file["x"]


def test_a_folder_that_is_gone_is_not_taken_for_a_pattern():
    write_runs(".h5")
    file = cqsa.open("data.h5")
    os.chdir("..")
    os.rename(FIRST, "old")
    with pytest.raises(cqsa.StorageError, match="no longer exists"):
        file["x"]
