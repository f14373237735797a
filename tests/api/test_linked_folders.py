"""Paths in which ".." follows a symbolic link to a folder lead where the system takes them."""

import os
import shutil
import tempfile

import numpy as np
import pytest
from support.cases.image_files import write_scan
from support.cases.part_files import FORMS, save, save_parts
from support.command_line import run_command
from support.systems import needs_posix

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.calls.arguments import scratch_directory
from cqsa_arrays.distributed.slurm import task_array
from cqsa_arrays.durable.provenance import inputs
from cqsa_arrays.storage.opening import named

pytestmark = needs_posix("symbolic links")

X = np.random.default_rng(0).standard_normal((40, 4), "f4")
# The system takes this to disk/project. By its text, it is home.
UP = "home/scripts/.."
STOP = Options(durable=True, max_time=0)


@pytest.fixture(autouse=True)
def folders(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for folder in ("disk/project/scripts", "disk/project/results", "home"):
        os.makedirs(folder)
    os.symlink("../disk/project/scripts", "home/scripts")


def assert_is_right(result):
    np.testing.assert_allclose(result[...], cqsa.attention(X, X, X), atol=1e-6)


@pytest.mark.parametrize("form", FORMS)
def test_inputs_are_read_and_found_again(form):
    save("home/x", -X, form)
    save_parts(-X, (15, 25), form, "home/part")
    q = save(f"{UP}/x", X, form)
    k = save_parts(X, (15, 25), form, f"{UP}/part")
    v = cqsa.open([k.replace("*", number) for number in "01"])
    assert_is_right(cqsa.attention(q, k, v, out="out.h5"))
    assert cqsa.verify("out.h5").passed
    assert cqsa.verify("out.h5", q=q, k=k, v=UP).passed


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("name", ["out.h5", "out.nc", "out.npy", "out.safetensors", "out.zarr", "out.zarr/"])
def test_outputs_are_written_and_move_with_their_inputs(name, durable):
    x = save("disk/project/x", X, "npy")
    assert_is_right(cqsa.attention(x, x, x, out=f"{UP}/results/{name}", options=Options(durable=durable)))
    assert cqsa.verify(f"{UP}/results/{name}").passed
    assert os.listdir("home") == ["scripts"]
    shutil.move("disk/project", "moved")
    assert cqsa.verify(f"moved/results/{name}").passed


def test_inputs_are_found_as_they_were_given():
    q = save(f"{UP}/x", X, "npy")
    k = save_parts(X, (15, 25), "npy", f"{UP}/part")
    cqsa.attention(q, k, k, out="out.h5")
    shutil.move("out.h5", "home")
    assert cqsa.verify("home/out.h5").passed


def test_a_store_that_holds_an_input_is_not_replaced():
    cqsa.attention(X, X, X, out=f"{UP}/out.zarr")
    x = f"{UP}/out.zarr/out"
    with pytest.raises(cqsa.ArgumentError, match="holds an input"):
        cqsa.attention(x, x, x, out="disk/project/out.zarr", options=Options(overwrite=True))


def test_records_that_have_dropped_the_link_still_lead_to_the_inputs(monkeypatch):
    """Releases up to 0.10.3 recorded the folders of outputs and of patterns by ``os.path.abspath``."""
    q = save("x", X)
    k = save_parts(X, (15, 25), "h5", f"{UP}/part")
    with monkeypatch.context() as released:
        for module in (inputs, named):
            released.setattr(module, "absolute_path", os.path.abspath)
        cqsa.attention(q, k, k, out=f"{UP}/done.h5")
        with pytest.raises(cqsa.JobStopped):
            cqsa.attention(q, k, k, out=f"{UP}/out.h5", options=STOP)
    assert_is_right(cqsa.resume(f"{UP}/out.h5"))
    assert cqsa.verify(f"{UP}/done.h5", k=UP).passed
    os.chdir("disk")  # so that the names do not lead to the inputs as they were given
    assert cqsa.verify(f"../{UP}/done.h5").passed


def test_temporary_files_are_in_the_scratch_folder():
    descriptor, path = tempfile.mkstemp(dir=scratch_directory(Options(scratch=f"{UP}/results"), None))
    os.close(descriptor)
    assert os.path.samefile(os.path.dirname(path), "disk/project/results")


def test_a_job_keeps_its_scratch_folder_and_is_found_by_slurm():
    x = save("disk/project/x", X, "npy")
    options = Options(durable=True, max_time=0, scratch=f"{UP}/results", lanes=2)
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(x, x, x, out=f"{UP}/out.h5", memory="64MiB", device="cpu", options=options)
    array = task_array(f"{UP}/out.h5", tasks=2, cpus=1, time_s=None, directives=())
    assert os.path.realpath("disk/project/out.h5") in repr(array)
    assert_is_right(cqsa.resume(f"{UP}/out.h5"))


def test_a_repeated_call_returns_its_output():
    x = save("disk/project/x", X, "npy")
    for _ in range(2):
        options = Options(durable=True, check_inputs="full")
        assert_is_right(cqsa.attention(x, x, x, out=f"{UP}/results/out.h5", options=options))


@pytest.mark.parametrize("source", ["x.npy", "x.nii", "x.mrc", "x.tif"])
def test_files_are_converted(source, capsys):
    values = X.reshape(5, 4, 8)
    if source == "x.npy":
        np.save("disk/project/x.npy", values)
    else:
        write_scan(f"disk/project/{source}", values)
    outcome = run_command(capsys, "convert", f"{UP}/{source}", "-o", f"{UP}/results/copy.h5")
    assert outcome.code == 0, outcome.err
    assert os.listdir("disk/project/results") == ["copy.h5"]
