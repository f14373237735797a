"""Jobs under the restrictions of personal computers, which are imitated where this system does not have them."""

import errno
import os
import runpy
import subprocess
import sys
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from support.command_line import environment
from support.systems import IS_WINDOWS, needs_posix

import cqsa_arrays as cqsa
from cqsa_arrays.durable import format1
from cqsa_arrays.durable.workers import checkpoint
from cqsa_arrays.storage.writing import creation
from cqsa_arrays.system.platforms import host, portable

ROOT = Path(__file__).parents[3]
X = np.random.default_rng(0).standard_normal((600, 8), "float32")
CALLS = {
    "attention": partial(cqsa.attention, X, X, X),
    "column_sums": partial(cqsa.column_sums, X, X),
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def stop_at_commit(monkeypatch, number):
    usual = checkpoint.LaneCheckpoint._commit
    commits = []

    def commit(self, *arguments):
        usual(self, *arguments)
        commits.append(self)
        if len(commits) == number:
            raise cqsa.JobStopped("stopped by the test")

    monkeypatch.setattr(checkpoint.LaneCheckpoint, "_commit", commit)


@pytest.mark.parametrize("refused", ["", ".states"], ids=["all", "only the second link to states"])
@pytest.mark.parametrize("code", [errno.EINVAL, errno.EACCES], ids=errno.errorcode.get)
@pytest.mark.parametrize(("name", "out"), [("attention", "out.h5"), ("column_sums", "out.zarr")])
def test_a_job_resumes_in_a_folder_that_refuses_hard_links(name, out, code, refused, monkeypatch):
    """OneDrive refuses a link only once it has synced the file."""
    refusals = []

    def link(source, target):
        if target.endswith(refused):
            refusals.append(target)
            raise OSError(code, "The cloud operation cannot be performed on a file with incompatible hardlinks")
        usual(source, target)

    usual = os.link
    monkeypatch.setattr(os, "link", link)
    call = partial(CALLS[name], out=out, options=cqsa.Options(durable=True, cover="cqs", chunks=7, checkpoint=0))
    stop_at_commit(monkeypatch, 2)
    with pytest.raises(cqsa.JobStopped):
        call()
    np.testing.assert_allclose(call()[...], CALLS[name](), atol=1e-5)
    assert refusals
    assert os.listdir() == [out]


@pytest.fixture
def spare_files():
    """Return a function that lets this process open only that many more files."""
    import resource

    def limit(count):
        descriptors = [os.open(os.devnull, os.O_RDONLY) for _ in range(count)]
        for descriptor in descriptors:
            os.close(descriptor)
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(descriptors) + 1, before[1]))

    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    yield limit
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


@needs_posix("a limit on open files")
@pytest.mark.parametrize(("cover", "queries", "chunks"), [("rectangular", 15_000, None), ("cqs", 600, 57)])
def test_a_job_has_more_lanes_than_open_files(cover, queries, chunks, spare_files):
    q = np.resize(X, (queries, 8))
    expected = cqsa.log_sum_exp(q, X)
    spare_files(24)
    options = cqsa.Options(durable=True, lanes=50, chunks=chunks, cover=cover)
    result = cqsa.log_sum_exp(q, X, out="out.h5", options=options)
    np.testing.assert_allclose(result[...], expected, atol=1e-5)
    assert len(cqsa.status("out.h5").lanes) > 24


@needs_posix("a limit on open files")
def test_the_locks_of_format_1_need_no_file_for_each_lane(spare_files, monkeypatch):
    class Ledger:
        job = type("Job", (), {"lanes": 300})
        states_path = staticmethod("out.h5.job/00-states-{}".format)

    os.mkdir("out.h5.job")
    monkeypatch.setattr(format1, "_read_ledger", lambda folder: Ledger)
    monkeypatch.setattr(format1, "LOCK_WAIT_S", 0)
    locked = partial(format1.locked, format1.JobFolder("out.h5"), format1.Stop())
    spare_files(160)
    with format1.ExitStack() as locks:
        assert format1._lock("out.h5.job/00-states-299.lock", locks)
        with pytest.raises(cqsa.JobBusyError), locked():
            pass
    with locked() as ledger:
        assert ledger is Ledger


@pytest.mark.parametrize("out", ["out.h5", "out.npy", "out.safetensors"])
def test_zeros_are_written_only_at_the_end_of_the_file(out, monkeypatch):
    """NTFS fills any gap before a write with zeros itself."""
    reserved = []

    def reserve(descriptor, start, stop):
        assert os.fstat(descriptor).st_size <= start
        usual(descriptor, start, stop)
        assert os.fstat(descriptor).st_size == stop
        reserved.append(stop - start)

    usual = creation.reserve
    monkeypatch.setattr(creation, "reserve", reserve)
    monkeypatch.setattr(host, "reserve_space", portable.reserve_space)
    q = np.tile(X, (100, 1))
    result = cqsa.attention(q, X[:8], X[:8], out=out)
    assert reserved == [q.nbytes, 4 * len(q)]
    np.testing.assert_allclose(result[...], cqsa.attention(q, X[:8], X[:8]), atol=1e-6)


@pytest.mark.parametrize("name", ["run 09:54.h5", "what?.npy", "a*.zarr", "out.h5 ", "out.", "NUL"])
def test_a_name_that_windows_does_not_allow_is_refused_only_there(name):
    if IS_WINDOWS:
        with pytest.raises(cqsa.ArgumentError, match=r"^out: .* Windows "):
            CALLS["attention"](out=name)
        assert os.listdir() == []
    else:
        CALLS["attention"](out=name)
        assert os.listdir() == [name]


def test_a_process_in_several_groups_of_processors_may_use_them_all(monkeypatch):
    psutil = pytest.importorskip("psutil")
    monkeypatch.setattr(psutil.Process, "cpu_affinity", lambda process: [], raising=False)
    monkeypatch.setattr(os, "cpu_count", lambda: 96)
    assert portable.processors() == 96


@pytest.mark.parametrize("code_page", ["cp936", "cp1252"])
def test_the_package_installs_under_any_code_page(code_page, monkeypatch):
    given = {}
    setuptools = type(sys)("setuptools")
    setuptools.setup = given.update
    setuptools.find_packages = lambda include: []
    monkeypatch.setitem(sys.modules, "setuptools", setuptools)
    monkeypatch.setattr("io.text_encoding", lambda encoding, stacklevel=2: encoding or code_page)
    runpy.run_path(str(ROOT / "setup.py"))
    assert given["long_description"] == (ROOT / "README.md").read_text(encoding="utf-8")


@pytest.mark.slow
def test_a_job_reads_no_text_in_the_encoding_of_the_locale():
    script = """
import numpy as np, warnings
warnings.filterwarnings("error", category=EncodingWarning, module="cqsa_arrays")
import cqsa_arrays as cqsa
x = np.ones((64, 8), "f4")
for durable in (False, True):
    cqsa.column_sums(x, x, out=f"{durable}.h5", options=cqsa.Options(durable=durable))
"""
    subprocess.run([sys.executable, "-X", "warn_default_encoding", "-c", script], env=environment(), check=True)


@pytest.mark.slow
def test_pytest_starts_where_llvm_lists_no_features_of_the_processor():
    script = """
import sys, pytest
from llvmlite import binding
def as_on_apple_silicon():
    raise RuntimeError("failed to get host cpu features.")
binding.get_host_cpu_features = as_on_apple_silicon
options = ["--collect-only", "-q", "-n", "0", "-p", "no:cacheprovider"]
sys.exit(pytest.main([*options, "tests/system/platforms/test_host.py"]))
"""
    variables = {name: value for name, value in environment().items() if not name.startswith("NUMBA_CPU")}
    subprocess.run([sys.executable, "-c", script], cwd=ROOT, env=variables, check=True)
