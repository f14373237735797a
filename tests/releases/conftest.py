"""Fixtures of the tests of what releases have offered and stored."""

import lzma
import shutil
import tarfile
from contextlib import ExitStack
from functools import cache
from tempfile import TemporaryFile

import pytest
from store_release import STORED


@pytest.fixture(scope="module")
def open_archive():
    """Return a function that opens a stored archive. It is decompressed once for all tests of a file."""
    with ExitStack() as files:

        @cache
        def decompressed(name):
            plain = files.enter_context(TemporaryFile())
            with lzma.open(STORED / f"{name}.tar.xz") as compressed:
                shutil.copyfileobj(compressed, plain)
            plain.seek(0)
            return files.enter_context(tarfile.open(fileobj=plain))

        yield decompressed


@pytest.fixture
def unpack(open_archive, tmp_path_factory, monkeypatch):
    """Return a function that makes a new copy of a stored folder of a release the working directory."""

    def unpack_folder(release, name):
        folder = tmp_path_factory.mktemp(release)
        archive = open_archive(release)
        archive.extractall(folder, [one for one in archive if one.name.partition("/")[0] == name], filter="data")
        monkeypatch.chdir(folder / name)

    return unpack_folder
