"""Outputs are flushed while they are written, and no error of such a flush is lost."""

import errno
import os
import threading
from contextlib import closing
from unittest.mock import Mock

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.storage import Layout, Output, OutputFile
from cqsa_arrays.storage.base import flushing

X = np.random.default_rng(0).standard_normal((3000, 8), "f4")


@pytest.fixture
def failing_in_background(monkeypatch):
    """As Linux does, only one flush reports the error. Each write waits for the flush that it has started."""
    written = flushing.Flusher.written

    def fsync(descriptor):
        if threading.current_thread().name == "cqsa-flush":
            raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(flushing, "FLUSH_BYTES", 1)
    monkeypatch.setattr(flushing.Flusher, "written", lambda self, size: (written(self, size), self.close()))
    monkeypatch.setattr(os, "fsync", fsync)


@pytest.mark.parametrize("durable", [False, True])
def test_a_failed_flush_publishes_nothing(failing_in_background, tmp_path, durable):
    with pytest.raises(cqsa.StorageError, match=r"out\.h5: cannot flush it to disk: Input/output error"):
        cqsa.rms_norm(X, out=tmp_path / "out.h5", device="cpu", options=cqsa.Options(durable=durable))
    assert not (tmp_path / "out.h5").exists()


def test_a_temporary_output_is_not_flushed(monkeypatch, tmp_path):
    monkeypatch.setattr(flushing, "FLUSH_BYTES", 1)
    monkeypatch.setattr(os, "fsync", fsync := Mock())
    cqsa.rms_norm(X, out=tmp_path / "out.h5", device="cpu", options=cqsa.Options(sync=False))
    fsync.assert_not_called()


def test_writes_do_not_wait_and_flushes_do_not_pile_up(monkeypatch):
    release, flushed, flusher = threading.Event(), [], flushing.Flusher(7)
    monkeypatch.setattr(os, "fsync", lambda descriptor: release.wait(60) and flushed.append(descriptor))
    for _ in range(5):
        flusher.written(flushing.FLUSH_BYTES)
    release.set()
    flusher.close()
    assert flushed == [7]


def test_without_a_thread_the_last_flush_does_all(monkeypatch):
    monkeypatch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError))
    monkeypatch.setattr(os, "fsync", fsync := Mock())
    flusher = flushing.Flusher(7)
    flusher.written(flushing.FLUSH_BYTES)
    flusher.flush()
    flusher.close()
    fsync.assert_called_once_with(7)


def test_an_interrupted_wait_for_the_flush_leaves_no_file(monkeypatch, tmp_path):
    outputs = [Output("out", (1, 1, 4, 1), np.dtype("f4"), Layout("n"))]
    file = OutputFile.create(tmp_path / "out.h5", outputs, attributes={})
    with closing(file.file), monkeypatch.context() as patch:
        patch.setattr(flushing.Flusher, "close", Mock(side_effect=KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            file.abandon()
    assert not os.listdir(tmp_path)
