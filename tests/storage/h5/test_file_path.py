"""An h5py dataset that was opened by a relative name is still known by its file after a change of directory."""

import os
from pathlib import Path
from types import SimpleNamespace

import h5py
import numpy as np
import pytest
from support.cases.part_files import join_virtually, save, save_parts
from support.systems import needs_posix

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.storage import describe
from cqsa_arrays.system.platforms import host

X = np.random.default_rng(0).standard_normal((40, 4), "f4")
OVERWRITE = Options(overwrite=True)


@pytest.fixture
def folders(tmp_path, monkeypatch):
    """Work in "data". The folder "other" has another x.h5."""
    with open(__file__, "rb") as file:
        if host.descriptor_path(file.fileno()) is None:
            pytest.skip("this system does not tell where an open file is")
    for name in ("data", "other", "empty"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "data")
    save("../other/x", -X)


@pytest.fixture(params=["h5", "gzip", "virtual", "link"])
def x(request, folders):
    """The dataset of data/x.h5."""
    if request.param == "virtual":
        save_parts(X, (15, 25))
        join_virtually("x.h5", X, (15, 25))
    elif request.param == "link":
        save("version-1", X)
        os.symlink("version-1.h5", "x.h5")
    else:
        save("x", X, request.param)
    with h5py.File("x.h5") as file:
        yield file["x"]


USES = {
    "input": lambda x, **how: cqsa.attention(x, x, x, **how),
    "view": lambda x, **how: cqsa.attention(x.astype("f8"), X, X, **how),
    "bias": lambda x, **how: cqsa.attention(X, X[:4], X[:4], bias=x, **how),
    "patches": lambda x, **how: cqsa.log_sum_exp(*[cqsa.patches(x, (3, 3))] * 2, **how),
}


@pytest.mark.parametrize("use", USES)
def test_its_file_is_not_overwritten(x, use):
    before = Path("x.h5").read_bytes()
    os.chdir("../empty")
    with pytest.raises(cqsa.ArgumentError, match="inputs are never overwritten"):
        USES[use](x, out="../data/x.h5", options=OVERWRITE)
    assert Path("../data/x.h5").read_bytes() == before


def test_another_file_of_its_name_may_be_overwritten(x):
    os.chdir("../other")
    result = cqsa.attention(x, x, x, out="x.h5", options=OVERWRITE)
    np.testing.assert_allclose(result, cqsa.attention(X, X, X), atol=1e-6)


@pytest.mark.parametrize("folder", ["empty", "other"])
def test_a_durable_job_finds_it_again(x, folder):
    os.chdir(f"../{folder}")
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(x, x, x, out="out.h5", options=Options(durable=True, max_time=0))
    np.testing.assert_allclose(cqsa.resume("out.h5"), cqsa.attention(X, X, X), atol=1e-6)


@pytest.mark.parametrize("form", ["h5", "gzip"])
def test_an_output_records_it_as_without_the_change(form, folders):
    save("x", X, form)
    with h5py.File("x.h5") as file:
        cqsa.layer_norm(file["x"], out="../before.h5")
        os.chdir("../other")
        cqsa.layer_norm(file["x"], out="../after.h5")
    assert describe("../after.h5").attributes["inputs"] == describe("../before.h5").attributes["inputs"]
    assert cqsa.verify("../after.h5").passed


@needs_posix("fcntl")
def test_macos_is_asked_for_the_path(monkeypatch):
    from cqsa_arrays.system.platforms import posix

    def answer(descriptor, command, buffer):
        if (descriptor, command) != (7, 50):
            raise OSError
        return b"/data/x.h5".ljust(len(buffer), b"\0")

    monkeypatch.setattr(posix, "fcntl", SimpleNamespace(F_GETPATH=50, fcntl=answer))
    assert posix.descriptor_path(7) == "/data/x.h5"
    assert posix.descriptor_path(8) is None
