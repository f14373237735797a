"""A call removes the unfinished file of a killed call, but no complete result, and no file of another program."""

import os
import shutil
from contextlib import suppress
from pathlib import Path

import h5py
import numpy as np
import pytest
from support.command_line import run_without_trial

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.storage import OutputFile
from cqsa_arrays.storage.writing import creation
from cqsa_arrays.storage.writing.leftovers import MARK

X = np.random.default_rng(0).standard_normal((40, 4))
OUTPUTS = ["out.h5", "out.nc", "out.npy", "out.safetensors", "out.zarr"]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def assert_computes(out, **options):
    result = cqsa.attention(X, X, X, out=out, options=Options(**options))
    np.testing.assert_allclose(result, cqsa.attention(X, X, X), atol=1e-12)


def kill_in(owner, name, out, run):
    """Leave the unfinished file of ``out`` as it is when ``run`` calls the function ``name`` of ``owner``."""

    def kill(*arguments):
        shutil.copy(f"{out}.part", "saved")
        raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patched, suppress(KeyboardInterrupt):
        patched.setattr(owner, name, kill)
        run()
    os.replace("saved", f"{out}.part")


@pytest.mark.parametrize("place", [(creation, "reserve"), (OutputFile, "write"), (OutputFile, "finish")])
@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("out", OUTPUTS)
def test_the_file_of_a_killed_call_is_removed(out, durable, place):
    kill_in(*place, out, lambda: assert_computes(out))
    assert_computes(out, durable=durable)
    assert os.listdir() == [out]
    assert os.path.isdir(out) or MARK not in Path(out).read_bytes()


@pytest.mark.parametrize("line", ["convert x.npy -o", "make --tokens 9", "make --tokens 9 --chunk-tokens 3"])
def test_the_file_of_a_killed_command_is_removed(line, capsys):
    np.save("x.npy", X)
    kill_in(OutputFile, "finish", "out.h5", lambda: run_without_trial(capsys, *line.split(), "out.h5"))
    assert_computes("out.h5")
    assert not os.path.exists("out.h5.part")


@pytest.mark.parametrize("out", OUTPUTS)
def test_the_file_of_a_job_whose_folder_is_gone_is_removed_by_a_restart(out):
    with pytest.raises(cqsa.JobStopped):
        assert_computes(out, durable=True, max_time=0)
    assert MARK not in Path(f"{out}.part").read_bytes()
    shutil.rmtree(f"{out}.job")
    with pytest.raises(cqsa.ArgumentError, match=r"the output of a job.*remove that file"):
        assert_computes(out)
    assert_computes(out, durable=True, restart=True)
    assert os.listdir() == [out]


@pytest.mark.parametrize("out", OUTPUTS[:-1])
def test_the_finished_result_of_a_job_stays(out):
    assert_computes(out, durable=True)
    content = Path(out).read_bytes()
    os.rename(out, f"{out}.part")
    with pytest.raises(cqsa.ArgumentError, match="a complete result"):
        assert_computes(out)
    assert_computes(out, durable=True)
    assert Path(f"{out}.part").read_bytes() == content


def test_a_result_of_a_release_that_marks_its_unfinished_files_stays():
    with h5py.File("out.h5.part", "w") as file:
        file.attrs["creator"] = "cqsa_arrays 0.11.0"
    with pytest.raises(cqsa.ArgumentError, match="a complete result"):
        assert_computes("out.h5")


def test_the_file_of_an_earlier_release_is_removed():
    with h5py.File("out.h5.part", "w") as file:
        file.attrs["creator"] = "cqsa_arrays 0.10.9"
    assert_computes("out.h5")
    assert os.listdir() == ["out.h5"]


def write_hdf5(path):
    with h5py.File(path, "w") as file:
        file["out"] = X


def write_npy(path):
    with open(path, "wb") as file:
        np.save(file, X)


@pytest.mark.parametrize(
    "write", [lambda path: path.write_text("paused"), lambda path: path.write_bytes(bytes(999)), write_hdf5, write_npy]
)
@pytest.mark.parametrize("out", OUTPUTS)
def test_the_file_of_another_program_stays(out, write):
    part = Path(f"{out}.part")
    write(part)
    content = part.read_bytes()
    for operation in (cqsa.log_sum_exp, cqsa.column_sums):
        with pytest.raises(cqsa.ArgumentError, match="Rename or remove that file"):
            operation(X, X, out=out, options=Options(overwrite=True))
    assert_computes(out, durable=True)
    part.rename("mine")
    assert_computes(out, overwrite=True)
    assert Path("mine").read_bytes() == content


@pytest.mark.parametrize("out", OUTPUTS)
def test_a_complete_result_that_did_not_get_its_name_stays(out, monkeypatch):
    finish = OutputFile.finish
    with monkeypatch.context() as patched:
        patched.setattr(OutputFile, "finish", lambda file: Path(out).write_text("mine") and finish(file))
        with pytest.raises(cqsa.StorageError, match="rename it"):
            assert_computes(out)
    os.remove(out)
    with pytest.raises(cqsa.ArgumentError, match="a complete result"):
        assert_computes(out, overwrite=True)
    name = out.replace(".zarr", ".npy")
    os.rename(f"{out}.part", name)
    np.testing.assert_allclose(cqsa.open(f"{name}:/out"), cqsa.attention(X, X, X), atol=1e-12)


def test_a_copy_leaves_another_file_with_the_name_of_its_record(capsys):
    np.save("x.npy", X)
    Path("copy.npy.part.done").write_text("mine")
    outcome = run_without_trial(capsys, "convert", "x.npy", "-o", "copy.npy")
    assert (outcome.code, "copy.npy.part.done, but that is a file of another program" in outcome.err) == (2, True)
    os.rename("copy.npy.part.done", "mine")
    assert run_without_trial(capsys, "convert", "x.npy", "-o", "copy.npy").code == 0
    np.testing.assert_array_equal(np.load("copy.npy"), X)


@pytest.mark.parametrize("out", OUTPUTS)
def test_asarray_copies_a_result_so_that_it_survives_its_file(out):
    result = cqsa.attention(X, X, X, out=out)
    values = np.asarray(result)
    assert values.flags.writeable
    assert not np.shares_memory(values, result.read_without_copy(...))
    del result
    if out == "out.npy":
        np.save(out, values)
        np.testing.assert_allclose(np.load(out), cqsa.attention(X, X, X), atol=1e-12)
