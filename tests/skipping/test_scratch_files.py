"""A call that ends with an exception frees its scratch files, although a notebook keeps that exception."""

import itertools
import sys
from contextlib import suppress

import numpy as np
import pytest
from support.cases.engine_cases import open_files_below

import cqsa_arrays as cqsa
from cqsa_arrays.skipping.inputs.scratch import ScratchFile, closing_files_on_error
from cqsa_arrays.storage import RawFile

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists open files without a name")

POINTS = 150_000
SCORE = cqsa.gaussian(0.3)


def written_file(folder):
    file = ScratchFile(str(folder))
    file.write(np.arange(9), 0)
    return file


def test_only_an_error_closes_files_and_only_those_of_its_block(tmp_path):
    kept = written_file(tmp_path)
    with suppress(KeyboardInterrupt), closing_files_on_error():
        with closing_files_on_error():
            inner = written_file(tmp_path)
        written_file(tmp_path)  # dropped at once
        assert len(open_files_below(tmp_path)) == 2
        raise KeyboardInterrupt
    assert len(open_files_below(tmp_path)) == 1
    assert kept.read(9, np.dtype(int), 0).tolist() == list(range(9))
    with pytest.raises(cqsa.StorageError):
        inner.write(np.arange(9), 0)


def compute(name, x, v, folder):
    options = cqsa.Options(threads=2, scratch=folder, durable=name == "job", overwrite=True, restart=name == "job")
    arguments = {"score": SCORE, "device": "cpu", "options": options}
    out = folder.parent / "out.h5"
    if name == "gradients":
        cqsa.attention_backward(x, x, v, v, memory="16MiB", out=out, **arguments)
    else:
        cqsa.attention(x, x, v, memory="7MiB", out=out, **arguments)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["attention", "job", "gradients"])
def test_an_interrupt_at_any_stage_frees_the_scratch_space(tmp_path, monkeypatch, name):
    rng = np.random.default_rng(0)
    x = (rng.random((POINTS, 2)) * POINTS**0.5).astype("float32")
    v = 1 + rng.random((POINTS, 8), "float32")
    folder = tmp_path / "scratch"
    folder.mkdir()
    read_into = RawFile.read_into
    reads = itertools.count()
    last_read = None

    def interrupted(file, *arguments):
        if file.label == "scratch" and next(reads) == last_read:
            raise KeyboardInterrupt
        return read_into(file, *arguments)

    monkeypatch.setattr(RawFile, "read_into", interrupted)
    compute(name, x, v, folder)
    read_count = next(reads)
    assert read_count
    for share in (0, 0.6, 0.999):  # while it sorts, computes, and restores the order
        reads = itertools.count()
        last_read = int(share * read_count)
        with pytest.raises(KeyboardInterrupt) as kept:
            compute(name, x, v, folder)
        assert kept.tb is not None
        assert not open_files_below(folder)


def test_an_interrupted_kernel_matrix_frees_the_copy_of_its_points(tmp_path, monkeypatch):
    def interrupted(file, *arguments):
        assert open_files_below(tmp_path)
        raise KeyboardInterrupt

    monkeypatch.setattr(RawFile, "read_into", interrupted)
    x = np.random.default_rng(1).random((4 * POINTS, 2))
    with pytest.raises(KeyboardInterrupt) as kept:
        cqsa.kernel_matrix(x, x, score=SCORE, memory="16MiB", device="cpu", options=cqsa.Options(scratch=tmp_path))
    assert kept.tb is not None
    assert not open_files_below(tmp_path)
