"""Copies of arrays to other files: the same elements, heads apart, and no work done twice after an interruption."""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path

import h5py
import numpy as np
import pytest
from safetensors.numpy import load_file
from support.command_line import run_command
from support.systems import needs_posix

import cqsa_arrays as cqsa
from cqsa_arrays.cli import conversion
from cqsa_arrays.cli.conversion import convert
from cqsa_arrays.storage import dataset

SHAPE = (500, 3, 16)  # nhd


@pytest.fixture
def arrays(tmp_path, monkeypatch) -> dict[str, np.ndarray]:
    """q, k and v, also in the file in.h5, in compressed chunks."""
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    made = {name: rng.standard_normal(SHAPE).astype("f4") for name in "qkv"}
    with h5py.File("in.h5", "w") as file:
        for name, array in made.items():
            file.create_dataset(name, data=array, chunks=(64, 3, 16), compression="gzip").attrs["layout"] = "nhd"
    return made


@pytest.mark.parametrize("shape", [(0, 3), (3, 0), (0, 5, 3), (0, 2, 5, 3)], ids=str)
def test_an_array_without_elements_is_copied_to_any_format_but_hdf5(shape, arrays, capsys) -> None:
    with h5py.File("empty.h5", "w") as file:
        file["x"] = np.zeros(shape)
    done = run_command(capsys, "convert", "empty.h5:/x", "-o", "out.h5")
    assert (done.code, "is empty" in done.err) == (2, True), done
    assert not list(Path().glob("out*"))
    for out in ("out.npy", "out.safetensors"):
        assert run_command(capsys, "convert", "empty.h5:/x", "-o", out).code == 0
    assert np.load("out.npy").shape == load_file("out.safetensors")["x"].shape == shape


@pytest.mark.parametrize("out", ["out.h5", "out.safetensors"])
def test_copies_have_the_same_elements_with_heads_apart(out, arrays, capsys) -> None:
    done = run_command(capsys, "convert", "in.h5", "-o", out)
    assert (done.code, "contiguous" in done.out or "safetensors" in done.out) == (0, True), done
    found = cqsa.open(out)
    for name, array in arrays.items():
        assert found[name].layout.name == "hnd"
        assert np.array_equal(found[name], array.swapaxes(0, 1))
    expected = cqsa.attention(*arrays.values(), layout="nhd")
    assert np.array_equal(cqsa.attention(found.q, found.k, found.v), expected.swapaxes(0, 1))


def test_single_arrays_and_other_types(arrays, capsys) -> None:
    assert run_command(capsys, "convert", "in.h5:/k", "-o", "k.npy", "--dtype", "float16").code == 0
    assert np.array_equal(np.load("k.npy"), arrays["k"].swapaxes(0, 1).astype("f2"))
    made = pytest.importorskip("zarr").create_array("x.zarr", shape=(90, 8), chunks=(20, 8), dtype="f8")
    made[:] = np.arange(720.0).reshape(90, 8)
    assert run_command(capsys, "convert", "x.zarr", "-o", "x.h5").code == 0
    assert np.array_equal(dataset("x.h5:/x"), made[:])


def test_an_interrupted_copy_goes_on(arrays, monkeypatch) -> None:
    monkeypatch.setattr(conversion, "BLOCK_BYTES", 64 * 3 * 16 * 4)
    monkeypatch.setattr(conversion, "COMMIT_S", 0.0)
    copied, usual = [], conversion.OutputFile.write

    def noted(file, name, *block) -> None:
        copied.append(block[:3])
        usual(file, name, *block)

    def stop(done: int, total: int) -> None:
        if done > 0.7 * total:
            raise KeyboardInterrupt

    monkeypatch.setattr(conversion.OutputFile, "write", noted)
    sources = {name: dataset(f"in.h5:/{name}").source() for name in "qkv"}
    with pytest.raises(KeyboardInterrupt):
        convert(sources, "out.h5", progress=stop)
    assert not Path("out.h5").exists()
    before = len(copied)
    convert(sources, "out.h5")
    assert (before, len(copied)) == (17, 25)  # of 24 blocks, the last was not committed
    for name, array in arrays.items():
        assert np.array_equal(cqsa.open("out.h5")[name], array.swapaxes(0, 1))
    assert sorted(path.name for path in Path().iterdir()) == ["in.h5", "out.h5"]


def test_a_record_is_of_one_unfinished_file_only(arrays, monkeypatch) -> None:
    """That file is removed, and its successor is interrupted before anything of it is committed."""

    sources = {name: dataset(f"in.h5:/{name}").source() for name in "qkv"}
    for commit_s, share in ((0.0, 0.9), (np.inf, 0.0)):
        monkeypatch.setattr(conversion, "COMMIT_S", commit_s)

        def stop(done: int, total: int, share: float = share) -> None:
            if done > share * total:
                raise KeyboardInterrupt

        with pytest.raises(KeyboardInterrupt):
            convert(sources, "out.h5", progress=stop)
        if commit_s == 0:
            Path("out.h5.part").unlink()
    convert(sources, "out.h5")
    for name, array in arrays.items():
        assert np.array_equal(cqsa.open("out.h5")[name], array.swapaxes(0, 1))


def test_a_changed_input_is_copied_from_its_beginning(arrays, monkeypatch) -> None:
    monkeypatch.setattr(conversion, "COMMIT_S", 0.0)

    def stop(done: int, total: int) -> None:
        if done > total / 2:
            raise KeyboardInterrupt

    q, k = dataset("in.h5:/q").source(), dataset("in.h5:/k").source()
    with closing(q), closing(k), pytest.raises(KeyboardInterrupt):
        convert({"q": q, "k": k}, "out.h5", progress=stop)
    with h5py.File("in.h5", "r+") as file:
        file["q"][...] = arrays["q"] = arrays["q"] + 1
    convert({"q": dataset("in.h5:/q").source(), "k": dataset("in.h5:/k").source()}, "out.h5")
    assert np.array_equal(cqsa.open("out.h5").q, arrays["q"].swapaxes(0, 1))


@needs_posix("symbolic links for ordinary users")
def test_links_are_kept(arrays, capsys) -> None:
    """A symbolic link to the output stays one, and a file that is read through an external link is an input."""
    Path("link.h5").symlink_to("target.h5")
    assert run_command(capsys, "convert", "in.h5", "-o", "link.h5").code == 0
    assert (Path("link.h5").is_symlink(), Path("target.h5").is_symlink()) == (True, False)
    with h5py.File("outer.h5", "w") as file:
        file["q"] = h5py.ExternalLink("in.h5", "/q")
    done = run_command(capsys, "convert", "outer.h5", "-o", "outer.h5", "--overwrite")
    assert (done.code, "is an input" in done.err) == (2, True)


BAD = {
    "in.h5 -o out.npy": "out.npy can hold only one array, but there are 3",
    "in.h5 -o in.h5 --overwrite": "in.h5 is an input",
    "-o out.h5": "there is nothing to copy",
    "in.h5 --q in.h5:/k -o out.h5": "either a file or single arrays, but not both",
    "in.h5 -o out.zarr": "has the extension of a Zarr store",
    "no.h5 -o out.h5": "No such file|File not found",
    "in.h5:/x -o out.h5": "in.h5 has no dataset /x",
}


@pytest.mark.parametrize("line", BAD)
def test_errors_leave_nothing(line, arrays, capsys) -> None:
    done = run_command(capsys, "convert", *line.split())
    assert (done.code, done.err.count("\n")) == (2, 1)
    assert done.err.startswith("cqsa convert: ")
    assert re.search(BAD[line], done.err), done.err
    assert [path.name for path in Path().iterdir()] == ["in.h5"]
