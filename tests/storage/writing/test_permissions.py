"""An output takes the permissions for group and others, and the access list, of the file or folder that it replaces."""

import errno
import os
import random
import stat
import struct
from pathlib import Path
from typing import NamedTuple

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


def test_a_job_takes_the_permissions_that_the_old_output_has_at_its_end():
    attend("out.h5")
    os.chmod("out.h5", 0o600)
    with pytest.raises(cqsa.JobStopped):
        attend("out.h5", durable=True, overwrite=True, max_time=0)
    assert mode_of("out.h5.part") == 0o600
    os.chmod("out.h5", 0o640)
    cqsa.resume("out.h5")
    assert mode_of("out.h5") == 0o640


def readable_by(bits):
    """Return the unfinished files and folders, also those in "scratch", that have some of these ``bits``."""
    paths = [*Path().glob("out.*.*"), *Path("scratch").iterdir()]
    assert paths
    return [path for path in paths if mode_of(path) & bits]


@pytest.mark.parametrize("operation", [cqsa.log_sum_exp, cqsa.column_sums])
@pytest.mark.parametrize("out", ["out.h5", "out.zarr"])
def test_the_files_of_a_job_are_as_private_as_the_old_output(out, operation, monkeypatch):
    os.mkdir("scratch")
    operation(X, X, out=out)
    os.chmod(out, 0o700)
    leaks = []
    scratch_files = []
    remove = host.remove

    def look_and_remove(path):
        if os.path.exists(f"{out}.job") or os.path.exists(f"{out}.passes"):
            leaks.extend(readable_by(0o077))
        scratch_files.extend(os.listdir("scratch"))
        remove(path)

    monkeypatch.setattr(host, "remove", look_and_remove)
    options = Options(durable=True, overwrite=True, scratch="scratch", lanes=2, chunks=3, cover="cqs")
    operation("x.npy", "x.npy", out=out, options=options)
    assert scratch_files
    assert not leaks


@pytest.mark.parametrize(("mode", "hidden"), [(0o700, 0o077), (0o750, 0o007), (0o755, 0)])
@pytest.mark.parametrize("out", ["out.h5", "out.npy", "out.zarr"])
def test_the_files_of_a_call_are_as_private_as_the_old_output(out, mode, hidden, monkeypatch):
    os.mkdir("scratch")
    attend(out)
    os.chmod(out, mode)
    seen = []
    monkeypatch.setattr(host, "inherit_permissions", lambda *_: seen.append((readable_by(hidden), mode_of(part))))
    part = f"{out}.part"
    attend(out, overwrite=True)
    assert seen == [([], 0o644 & ~hidden)]


def test_an_unfinished_file_is_closed_to_a_group_that_could_not_read_the_old_one():
    Path("other group").touch(0o640)
    Path("listed").touch(0o640)
    assert host.allowed_bits("other group") == 0o770
    set_list("listed", AccessList(owner=6, named_user=4, owning_group=0, named_group=0, mask=4, others=0))
    assert host.allowed_bits("listed") == 0o700
    give_another_group("other group")
    assert host.allowed_bits("other group") == 0o700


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
    os.chmod(out, 0o770)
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


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("out", ["out.h5", "out.zarr"])
def test_a_mode_that_stays_is_not_set_again(out, durable, monkeypatch):
    """On ZFS, any chmod drops the entries that a file has inherited from its folder."""
    changed = []
    attend(out)
    monkeypatch.setattr(os, "chmod", lambda path, mode: changed.append(path))
    attend(out, durable=durable, overwrite=True)
    assert changed == []


ACCESS = "system.posix_acl_access"
DEFAULT = "system.posix_acl_default"


class AccessList(NamedTuple):
    """The rights, from 0 to 7, of a list that names one user and one group."""

    owner: int
    named_user: int
    owning_group: int
    named_group: int
    mask: int
    others: int

    def packed(self):
        tags = (0x01, 0x02, 0x04, 0x08, 0x10, 0x20)
        ids = (-1, os.getuid(), -1, os.getgid(), -1, -1)  # a container may know no other ids
        entries = [struct.pack("<HHi", *entry) for entry in zip(tags, self, ids, strict=True)]
        return struct.pack("<I", 2) + b"".join(entries)


def set_list(path, rights, attribute=ACCESS):
    if host.NAME != "linux":
        pytest.skip("only the module for Linux copies access lists")
    try:
        os.setxattr(path, attribute, rights.packed())
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        pytest.skip("this disk has no access lists")


def random_list(rng):
    return AccessList(*(rng.randrange(8) for _ in AccessList._fields))


@pytest.mark.parametrize("has_default_list", [False, True])
@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("out", ["out.h5", "out.npy", "out.zarr"])
def test_a_replaced_output_keeps_its_access_list(out, durable, has_default_list):
    if has_default_list:
        set_list(".", AccessList(owner=7, named_user=0, owning_group=7, named_group=7, mask=7, others=5), DEFAULT)
    attend(out)
    rights = 7 if out == "out.zarr" else 6
    private = AccessList(owner=rights, named_user=rights, owning_group=0, named_group=0, mask=rights, others=0)
    set_list(out, private)
    attend(out, durable=durable, overwrite=True)
    assert os.getxattr(out, ACCESS) == private.packed()


def test_an_output_without_a_list_limits_the_default_list_of_its_folder():
    attend("out.h5")
    os.chmod("out.h5", 0o640)
    default = AccessList(owner=6, named_user=6, owning_group=6, named_group=6, mask=6, others=4)
    set_list(".", default, DEFAULT)
    attend("out.h5", overwrite=True)
    assert os.getxattr("out.h5", ACCESS) == default._replace(mask=4, others=0).packed()


@pytest.mark.parametrize("has_same_group", [True, False])
def test_a_list_changes_no_rights_of_the_owner_and_gives_none_to_another_group(has_same_group):
    Path("old").touch()
    Path("new").touch()
    if not has_same_group:
        give_another_group("old")
    rng = random.Random(0)
    for _ in range(200):
        old = random_list(rng)
        new = random_list(rng)
        set_list("old", old)
        set_list("new", new)
        host.inherit_permissions("new", "old")
        expected = old._replace(owner=new.owner, owning_group=old.owning_group if has_same_group else 0)
        assert os.getxattr("new", ACCESS) == expected.packed()


@pytest.mark.parametrize("has_same_group", [True, False])
def test_if_a_list_is_refused_the_group_gets_only_what_it_had(has_same_group, monkeypatch):
    def refuse(path, attribute, value):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    Path("old").touch()
    Path("new").touch()
    if not has_same_group:
        give_another_group("old")
    rng = random.Random(0)
    for _ in range(200):
        old = random_list(rng)
        set_list("old", old)
        new_mode = rng.randrange(0o1000)
        os.chmod("new", new_mode)
        with monkeypatch.context() as patched:
            patched.setattr(os, "setxattr", refuse)
            host.inherit_permissions("new", "old")
        group_bits = (old.owning_group & old.mask) << 3
        if not has_same_group:
            group_bits &= new_mode
        assert mode_of("new") == new_mode & 0o700 | group_bits | old.others
