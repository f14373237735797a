"""The system may refuse any advice: about huge pages, read-ahead, the page cache or processors. Calls go on."""

import errno
import mmap
import os

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage import describe_argument
from cqsa_arrays.system.limits import processors
from cqsa_arrays.system.maps import allocate

X = np.random.default_rng(0).standard_normal((700, 16), "float32")


def refuse(*_arguments):
    raise OSError(errno.EPERM, "refused")


@pytest.fixture
def refusing(monkeypatch, tmp_path):
    """Make the system refuse all advice. Linux answers EINVAL to one that it does not know."""
    monkeypatch.chdir(tmp_path)
    for name in ("MADV_HUGEPAGE", "MADV_DONTNEED", "MADV_WILLNEED"):
        if hasattr(mmap, name):  # Windows takes no advice
            monkeypatch.setattr(mmap, name, 9999)
    for name in ("posix_fadvise", "posix_fallocate", "sched_setaffinity"):
        monkeypatch.setattr(os, name, refuse, raising=False)


def test_buffers_need_no_huge_pages(refusing):
    assert not allocate(1 << 22, np.uint8).any()


def test_processors_are_counted_without_their_affinity(monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", refuse, raising=False)
    assert 1 <= processors() <= os.cpu_count()


def test_a_memory_map_is_read_without_read_ahead(refusing):
    np.save("x.npy", X)
    source = describe_argument(np.load("x.npy", mmap_mode="r"), "q").tokens()
    block = Range(0, 1), Range(0, 1), Range(0, len(X))
    list(source.prefetch(*block))
    out = np.empty((1, 1, *X.shape), X.dtype)
    source.read(*block, out)
    np.testing.assert_array_equal(out[0, 0], X)


@pytest.mark.parametrize("durable", [False, True])
def test_a_job_of_files_ends_and_verifies(refusing, durable):
    np.save("x.npy", X)
    mapped = np.load("x.npy", mmap_mode="r")
    cqsa.attention(mapped, "x.npy", "x.npy", out="out.h5", options=cqsa.Options(chunks=3, durable=durable))
    assert cqsa.verify(cqsa.open("out.h5:/out")[...], X, X, X).passed
