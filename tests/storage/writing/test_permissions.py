"""An output takes the permissions for group and others of the file or folder that it replaces."""

import errno
import os
import random
import stat

import numpy as np
import pytest
from support.command_line import run_command
from support.systems import needs_posix

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.system.platforms import host

pytestmark = needs_posix("permissions for group and others")

X = np.random.default_rng(0).standard_normal((40, 4), "f4")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.save("x.npy", X)
    umask = os.umask(0o022)
    yield
    os.umask(umask)


def mode_of(path):
    return stat.S_IMODE(os.stat(path).st_mode)


def attend(out, **options):
    return cqsa.attention("x.npy", "x.npy", "x.npy", out=out, options=Options(**options))


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("out", ["out.h5", "out.nc", "out.npy", "out.safetensors", "out.zarr"])
def test_a_replaced_output_keeps_its_permissions(out, durable):
    attend(out, durable=durable)
    owner_bits = mode_of(out) & ~0o077
    assert mode_of(out) & 0o077 == (0o055 if out == "out.zarr" else 0o044)
    for bits in (0o000, 0o060):
        os.chmod(out, owner_bits | bits)
        attend(out, durable=durable, overwrite=True)
        assert mode_of(out) == owner_bits | bits


@pytest.mark.parametrize("durable", [False, True])
def test_a_store_keeps_the_permissions_of_an_empty_folder(durable):
    os.mkdir("out.zarr", 0o700)
    attend("out.zarr", durable=durable)
    assert mode_of("out.zarr") & 0o777 == 0o700


def test_a_job_follows_the_umask_until_it_ends():
    attend("out.h5")
    os.chmod("out.h5", 0o600)
    with pytest.raises(cqsa.JobStopped):
        attend("out.h5", durable=True, overwrite=True, max_time=0)
    assert mode_of("out.h5.part") == 0o644
    os.chmod("out.h5", 0o640)
    cqsa.resume("out.h5")
    assert mode_of("out.h5") == 0o640


def test_a_job_that_stops_between_the_renames_of_stores_keeps_them(monkeypatch):
    attend("out.zarr")
    os.chmod("out.zarr", 0o700)
    rename = host.rename

    def rename_and_stop(source, target):
        rename(source, target)
        if source == "out.zarr":
            raise OSError(errno.EIO, "the disk has failed")

    with monkeypatch.context() as patched:
        patched.setattr(host, "rename", rename_and_stop)
        with pytest.raises(cqsa.StorageError):
            attend("out.zarr", durable=True, overwrite=True)
    assert not os.path.exists("out.zarr")
    cqsa.resume("out.zarr")
    assert mode_of("out.zarr") & 0o777 == 0o700


def test_a_conversion_keeps_them_behind_a_link(capsys):
    attend("private.h5")
    os.chmod("private.h5", 0o600)
    os.symlink("private.h5", "copy.h5")
    assert run_command(capsys, "convert", "x.npy", "-o", "copy.h5", "--overwrite").code == 0
    assert np.array_equal(cqsa.open("private.h5").x, X)
    assert mode_of("private.h5") == 0o600


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("out", ["out.h5", "out.zarr"])
def test_a_refused_change_fails_no_job(out, durable, monkeypatch):
    def refuse(path, mode):
        refused.append(path)
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))

    refused = []
    attend(out)
    monkeypatch.setattr(os, "chmod", refuse)
    np.testing.assert_allclose(attend(out, durable=durable, overwrite=True), cqsa.attention(X, X, X), atol=1e-6)
    assert len(refused) == 1


def give_another_group(path):
    own = os.stat(path).st_gid
    groups = [own + 1] if os.geteuid() == 0 else sorted(set(os.getgroups()) - {own})
    if not groups:
        pytest.skip("this user has only one group")
    os.chown(path, -1, groups[0])


@pytest.mark.parametrize("has_same_group", [True, False])
def test_only_those_bits_change_and_another_group_gains_none(has_same_group):
    os.mkdir("old")
    os.mkdir("new")
    if not has_same_group:
        give_another_group("old")
    rng = random.Random(0)
    try:
        for _ in range(200):
            os.chmod("old", rng.randrange(0o10000))
            os.chmod("new", rng.randrange(0o10000))
            old = mode_of("old")
            new = mode_of("new")
            host.inherit_permissions("new", "old")
            assert mode_of("new") & 0o7700 == new & 0o7700
            assert mode_of("new") & 0o070 == (old if has_same_group else old & new) & 0o070
            assert mode_of("new") & 0o007 == old & 0o007
    finally:  # so that they can be removed
        os.chmod("old", 0o700)
        os.chmod("new", 0o700)
