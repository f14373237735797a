"""The table of mounts is parsed once, and again whenever it has changed."""

from unittest import mock

import pytest
from support.systems import require_linux

require_linux("/proc/self/mounts")

from cqsa_arrays.system.platforms import linux  # noqa: E402

ROOT = "/dev/sda1 / ext4 rw 0 0\n"


@pytest.fixture
def table(tmp_path, monkeypatch):
    path = tmp_path / "mounts"
    path.write_text(ROOT)
    monkeypatch.setattr(linux, "_MOUNTS", path)
    return path


def test_an_unchanged_table_is_parsed_once(table):
    table.write_text(f"{ROOT}server:/ /parsed-once nfs rw 0 0\n")
    with mock.patch.object(linux, "mount_point", wraps=linux.mount_point) as decoded:
        assert [linux.file_system(path) for path in ("/a", "/parsed-once/b", "/c")] == ["ext4", "nfs", "ext4"]
    assert decoded.call_count == 2


def test_a_mount_that_comes_or_goes_is_seen_at_once(table):
    for kind in ("nfs", "xfs"):  # the table keeps its size
        table.write_text(f"{ROOT}server:/ /data {kind} rw 0 0\n")
        assert linux.file_system("/data/in.h5") == kind
    table.write_text(ROOT)
    assert linux.file_system("/data/in.h5") == "ext4"
    table.unlink()
    assert linux.file_system("/data/in.h5") == ""


@pytest.mark.parametrize(
    ("path", "kind"),
    [("/", "ext4"), ("/data", "xfs"), ("/data2/x", "ext4"), ("/data/a b/c/x", "tmpfs"), ("/data/a b/../x", "xfs")],
)
def test_the_innermost_and_latest_mount_counts(table, path, kind):
    table.write_text(f"{ROOT}a /data nfs rw 0 0\nb /data xfs rw 0 0\nc /data/a\\040b tmpfs rw 0 0\n")
    assert linux.file_system(path) == kind


def test_a_path_outside_all_mounts_has_no_file_system(table):
    table.write_text("a /data nfs rw 0 0\n")
    assert linux.file_system("/other/x") == ""
