"""Fixtures of the tests of what releases have offered and stored."""

import tarfile

import pytest
from store_release import STORED


@pytest.fixture
def unpack(tmp_path_factory, monkeypatch):
    """Return a function that makes a new copy of a stored folder of a release the working directory."""

    def unpack_folder(release, name):
        folder = tmp_path_factory.mktemp(release)
        with tarfile.open(STORED / f"{release}.tar.xz") as archive:
            archive.extractall(folder, [one for one in archive if one.name.partition("/")[0] == name], filter="data")
        monkeypatch.chdir(folder / name)

    return unpack_folder
