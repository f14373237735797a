"""HDF5 on a disk that refuses ``flock``. A preloaded library imitates it, so each case has a process of its own."""

import errno
import shutil
import subprocess
import sys

import pytest
from support.cases.storage_files import normal, qkv
from support.command_line import environment
from support.systems import needs_linux

pytestmark = [needs_linux("LD_PRELOAD"), pytest.mark.skipif(not shutil.which("gcc"), reason="it needs gcc")]

WARNING = "has no locks, so its HDF5 files are read without a lock"
WHOLE_CALLS = """
import h5py, numpy as np, cqsa_arrays as cqsa
from cqsa_arrays.cli import main

with h5py.File("in.h5", locking=False) as file:
    x = file["q"][...]
expected = cqsa.attention(x, x, x)
for out in ("out.h5", "out.nc"):
    for durable in (False, True):
        options = cqsa.Options(durable=durable, overwrite=True)
        result = cqsa.attention("in.h5:/q", "in.h5:/k", "in.h5:/v", out=out, options=options)
        assert cqsa.verify(out).passed
        assert np.array_equal(result[...], cqsa.open(f"{out}:/out")[...])
assert np.array_equal(cqsa.attention(x, x, x, out="memory.h5")[...], expected)
assert np.array_equal(cqsa.patches("in.h5:/q", 3)[:5], cqsa.patches(x, 3)[:5])
assert np.array_equal(cqsa.open(["in.h5:/q", "in.h5:/k"])[...], np.concatenate([x, cqsa.open("in.h5").k], axis=1))
assert main(["convert", "in.h5", "-o", "copy.h5"]) == 0
assert np.array_equal(cqsa.open("copy.h5").q[...], x)
"""


@pytest.fixture
def run(tmp_path):
    """A function that runs a program beside a chunked input, while ``flock`` fails with the errno ``code``."""
    qkv(tmp_path / "in.h5", normal((2, 100, 8)), chunks=(1, 50, 8))

    def run_without_locks(code, program):
        library = tmp_path / "refusal.so"
        source = f"#include <errno.h>\nint flock(int descriptor, int operation) {{ errno = {code}; return -1; }}"
        subprocess.run(["gcc", "-shared", "-fPIC", "-xc", "-", "-o", library], input=source, text=True, check=True)
        variables = environment(LD_PRELOAD=str(library))
        variables.pop("HDF5_USE_FILE_LOCKING", None)
        command = [sys.executable, "-c", program]
        return subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)

    return run_without_locks


def reading(locking):
    return f"import cqsa_arrays as cqsa; print(cqsa.open('in.h5', locking={locking!r}).q[0].shape)"


@pytest.mark.slow
@pytest.mark.short_ci
def test_calls_work_and_warn_once(run):
    """The inputs share a file, which is therefore opened while it is open without a lock."""
    process = run(errno.ENOLCK, WHOLE_CALLS)
    assert process.returncode == 0, process.stderr
    assert process.stderr.count(WARNING) == 1


@pytest.mark.slow
@pytest.mark.parametrize(("code", "locking"), [(524, None), (errno.EINVAL, None), (errno.ENOLCK, "best-effort")])
def test_a_file_is_read_without_the_lock(run, code, locking):
    process = run(code, reading(locking))
    assert process.stdout == "(100, 8)\n", process.stderr
    assert WARNING in process.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("code", "locking"), [(errno.ENOLCK, True), (errno.EIO, None), (errno.EAGAIN, "best-effort")])
def test_a_required_failed_or_held_lock_stays_an_error(run, code, locking):
    process = run(code, reading(locking))
    assert "StorageError: in.h5 cannot be locked" in process.stderr
    assert WARNING not in process.stderr
