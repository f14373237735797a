"""``absolute_path`` leads where the system does, and equals ``os.path.abspath`` wherever that does too."""

import os
import random
from collections import Counter
from pathlib import Path

import pytest
from support.systems import needs_posix

from cqsa_arrays.system.disks import absolute_path, unambiguous_path

LINKS = {"a/far": "../b/c/d", "b/near": "c", "b/c/back": "../../a"}


@pytest.fixture(autouse=True)
def folders(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for folder in ("a/b", "b/c/d"):
        os.makedirs(folder)


def make_links():
    for link, target in LINKS.items():
        os.symlink(target, link)


def random_walk(rng):
    """Return a path that exists below the working directory, and whether a link precedes a ".." in it."""
    path = rng.choice([os.curdir, os.getcwd()])
    has_link = False
    is_ambiguous = False
    for _ in range(rng.randrange(9)):
        parents = [] if os.path.samefile(path, os.curdir) else [os.pardir] * 2
        name = rng.choice([*sorted(os.listdir(path)), *parents, os.curdir, ""])
        path += os.sep + name
        is_ambiguous |= has_link and name == os.pardir
        has_link |= os.path.islink(path)
    return path, is_ambiguous


def test_without_links_it_equals_abspath():
    rng = random.Random(0)
    for _ in range(1000):
        path = "/".join(rng.choices(["a", "b", "missing", "x..y", "..", "..", ".", ""], k=rng.randrange(7)))
        if not path.startswith("//"):  # Windows would ask a server of that name
            assert absolute_path(path) == os.path.abspath(path)
            assert absolute_path(Path(path)) == os.path.abspath(Path(path))
            assert unambiguous_path(path) == path


@needs_posix("symbolic links")
def test_with_links_it_leads_where_the_system_does():
    make_links()
    rng = random.Random(1)
    reached = Counter()
    for _ in range(2000):
        path, is_ambiguous = random_walk(rng)
        absolute = absolute_path(path)
        assert absolute == os.path.abspath(absolute) == absolute_path(Path(path))
        assert os.path.samefile(absolute, path)
        assert os.path.samefile(os.path.normpath(unambiguous_path(path)), path)
        is_plain = absolute == os.path.abspath(path)
        assert is_plain or is_ambiguous
        reached[is_ambiguous, is_plain] += 1
    assert len(reached) == 3
    assert min(reached.values()) >= 20


@needs_posix("symbolic links")
@pytest.mark.parametrize(
    ("path", "expected"),
    [("a/far/..", "b/c"), ("a/far/../", "b/c"), ("a/far/../new.zarr/", "b/c/new.zarr"),
     ("a/far/../back/x.npy", "b/c/back/x.npy"), ("a/far/../\0", "a/\0")],
)  # fmt: skip
def test_the_names_after_the_last_parent_stay(path, expected):
    make_links()
    assert absolute_path(path) == os.path.join(os.getcwd(), expected)
