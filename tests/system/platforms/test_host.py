"""What callers rely on in the module of this operating system. These tests need no fork, so they run on every one."""

import ctypes
import os
import random
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.systems import IS_WINDOWS

from cqsa_arrays.system.platforms import host

# With the line ends and the end-of-file mark that a file in text mode would change.
DATA = b"\r\n\x1a\n" + random.Random(0).randbytes(100_000)


@pytest.fixture
def descriptor(tmp_path, monkeypatch):
    """An open file with DATA, named "données 1" in the working directory."""
    monkeypatch.chdir(tmp_path)
    opened = host.open_file("données 1", os.O_RDWR | os.O_CREAT | os.O_EXCL)
    assert os.write(opened, DATA) == len(DATA)
    yield opened
    os.close(opened)


def read(descriptor, position, size_bytes):
    target = memoryview(bytearray(size_bytes))
    return bytes(target[: host.read_at(descriptor, target, position)])


def test_threads_read_at_their_own_positions(descriptor):
    positions = range(0, len(DATA) + 2000, 997)
    with ThreadPoolExecutor(4) as pool:
        parts = list(pool.map(lambda position: read(descriptor, position, 1000), positions))
    assert parts == [DATA[position : position + 1000] for position in positions]


@pytest.mark.parametrize("kind", [bytes, bytearray])
def test_bytes_are_written_at_a_position(descriptor, kind):
    assert host.write_at(descriptor, memoryview(kind(b"\n\r")), 7) == 2
    host.sync_file(descriptor)
    assert read(descriptor, 0, 20) == DATA[:7] + b"\n\r" + DATA[9:20]


def test_errors_have_their_usual_classes(descriptor):
    with pytest.raises(FileExistsError):
        host.open_file("données 1", os.O_RDWR | os.O_CREAT | os.O_EXCL)
    with pytest.raises(FileNotFoundError):
        host.open_file("missing", os.O_RDONLY)
    with pytest.raises(FileNotFoundError):
        host.rename("missing", "other")


def test_an_open_file_can_be_renamed_linked_and_removed(descriptor):
    Path("old").write_bytes(b"old")
    host.replace("données 1", "old")
    host.link("old", "linked")
    host.remove("old")
    host.sync_directory(".")
    assert os.stat("linked").st_ino == os.fstat(descriptor).st_ino  # Wine forgets the volume with the first name
    assert read(descriptor, 0, 10) == DATA[:10]


@pytest.mark.parametrize("target", ["file", "full"])
def test_a_directory_replaces_only_an_empty_one(target, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for folder in ("source", "empty", "full/inner"):
        os.makedirs(folder)
    Path("file").touch()
    with pytest.raises(OSError, match="source"):
        host.rename("source", target)
    host.rename("source", "empty")
    assert sorted(os.listdir()) == ["empty", "file", "full"]


@pytest.mark.skipif(not IS_WINDOWS, reason="only Windows refuses to replace an open file")
def test_a_rename_waits_for_a_reader_and_then_says_why_it_fails(descriptor, monkeypatch):
    Path("held").touch()
    with open("held") as reader:
        monkeypatch.setattr(host, "OPEN_FILE_WAIT_S", 0.0)
        with pytest.raises(PermissionError, match="has the file open") as refusal:
            host.replace("données 1", "held")
        assert host.is_held_open(refusal.value)
        monkeypatch.setattr(host, "OPEN_FILE_WAIT_S", 600.0)
        monkeypatch.setattr(host.time, "sleep", lambda seconds: reader.close())
        host.replace("données 1", "held")
    assert os.path.getsize("held") == len(DATA)


def test_a_lock_is_seen_until_its_file_is_closed_or_is_said_to_be_missing(descriptor):
    other = host.open_file("données 1", os.O_RDWR)
    has_locks = host.lock_until_closed(other)
    assert has_locks == (host.NAME != "posix")
    assert host.is_locked("données 1") == (True if has_locks else None)
    assert read(descriptor, 0, 10) == DATA[:10]
    os.close(other)
    assert host.is_locked("données 1") == (False if has_locks else None)


def test_a_process_is_gone_only_after_its_end():
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as child:
        started = host.process_start(child.pid)
        assert started != host.NO_PROCESS
        assert host.process_start(child.pid) == started
        assert child.poll() is None  # on Windows, os.kill(pid, 0) would have ended it
        child.kill()
    assert host.process_start(child.pid) == host.NO_PROCESS
    assert host.machine_id()


def test_compiled_code_can_wait_for_a_semaphore():
    wait, try_wait, post, _ = map(ctypes.CFUNCTYPE(ctypes.c_int32, *[ctypes.c_int64] * 3), host.copy_loop_functions())
    semaphore = host.Semaphore()
    assert try_wait(semaphore.handle, 0, 0) != 0
    semaphore.post()
    post(semaphore.handle, 1, 0)
    assert [try_wait(semaphore.handle, 0, 0) == 0 for _ in range(3)] == [True, True, False]
    poster = threading.Thread(target=semaphore.post)
    poster.start()
    assert wait(semaphore.handle, -1, 0) == 0
    poster.join()


def test_the_machine_is_described():
    assert 0 < host.available_bytes() < 1 << 50
    assert 64 << 20 < host.memory_bytes() < 1 << 50
    assert 1 <= host.processors() <= os.cpu_count()
    assert host.processor_name()


@pytest.mark.skipif(host.NAME != "posix", reason="for the module of other POSIX systems: set CQSA_PLATFORM=posix")
@pytest.mark.parametrize(("refusal", "calls"), [(None, ["full"]), ("ENOTSUP", ["full", "plain"]), ("EIO", None)])
def test_a_sync_reaches_the_drive_where_the_system_has_a_call_for_that(refusal, calls, monkeypatch):
    made = []

    def full_sync(descriptor, command):
        made.append("full")
        if refusal:
            raise OSError(getattr(host.errno, refusal), refusal)

    monkeypatch.setattr(host.fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(host.fcntl, "fcntl", full_sync)
    monkeypatch.setattr(os, "fsync", lambda descriptor: made.append("plain"))
    if calls is None:
        with pytest.raises(OSError, match="EIO"):
            host.sync_file(0)
    else:
        host.sync_file(0)
        assert made == calls
