"""Set-up of all tests. The markers are in pyproject.toml."""

import ctypes
import gc
import importlib
import logging
import os
import re
import signal
import site
import sys

import pytest
from hypothesis import HealthCheck, settings
from support import mock_cuda, older_gpu
from support.effort import ALL
from support.journal import Journal
from support.systems import IS_LINUX, processor_features, require_linux

# A shell starts background jobs with SIGINT ignored. Python then installs no handler and an interrupt would do nothing.
signal.signal(signal.SIGINT, signal.default_int_handler)

# The same examples in every run, however slow the machine. ``--hypothesis-profile=campaign`` draws more, and new ones.
UNTIMED = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow], database=None, print_blob=True)
settings.register_profile("campaign", UNTIMED, max_examples=ALL, derandomize=False)
settings.register_profile("seeded", UNTIMED, max_examples=2 * ALL // 5, derandomize=True)
settings.load_profile("seeded")
# Hypothesis also draws constants from the source of loaded modules, which depend on the tests that ran before.
if hasattr(providers := sys.modules.get("hypothesis.internal.conjecture.providers"), "_local_constants"):
    providers._get_local_constants = lambda: providers._local_constants

# The threads of BLAS spin between the small products of the references, and take the core of another test.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
# A folder without plugins. Else netCDF4 names its own when it is imported, and HDF5 keeps filters that tests must miss.
os.environ["HDF5_PLUGIN_PATH"] = os.path.dirname(__file__)

collect_ignore = [] if IS_LINUX else ["gpu"]  # the mock of CUDA is built for Linux
# These files need a feature of Linux already to be imported.
LINUX_FILES = {
    "test_fuzz_inputs.py": "fork and the limits of setrlimit",
    "test_limits.py": "the limits of setrlimit and control groups",
    "test_memory_limits.py": "the limits of setrlimit and control groups",
    "test_nfs_like.py": "FUSE",
    "test_shared_disks.py": "FUSE",
}

if sys.platform == "win32":
    vars(sys.modules["_winapi"]).pop("CopyFile2", None)  # Wine 8 lacks it, and shutil does without
else:
    # Tests watch and interrupt syncs by patching os.fsync, which macOS would bypass. New processes still use its call.
    vars(importlib.import_module("fcntl")).pop("F_FULLFSYNC", None)

# Each process holds up to a gigabyte, and compiles the kernels that it needs.
MAX_PROCESSES = 4


def allowed_cores() -> list[int]:
    if hasattr(os, "sched_getaffinity"):
        return sorted(os.sched_getaffinity(0))
    return list(range(os.cpu_count() or 1))


def pytest_xdist_auto_num_workers() -> int:
    return min(MAX_PROCESSES, len(allowed_cores()))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--mock-gpus", metavar="90,90", help="run CuPy on mock GPUs of these compute capabilities")
    parser.addoption("--mock-ci", action="store_true", help="only the tests marked mock_ci for the first mock GPU")
    parser.addoption("--real-sizes", action="store_true", help="give the mock GPUs the sizes that real ones get")
    parser.addoption("--tiles-of", metavar="86", help="run the kernels of this compute capability on a newer GPU")
    parser.addoption(
        "--nvrtc", metavar="12.4", help="tests/toolchain fails unless this compiler and CuPy are installed"
    )
    parser.addoption("--journal", metavar="FILE", help="record outcomes there, and leave out tests that have passed")
    parser.addoption("--short-calls", action="store_true", help="treat every test as marked short_calls")
    parser.addoption("--native", action="store_true", help="compile for this processor's model, not for plain AVX2")


def pytest_configure(config: pytest.Config) -> None:
    # Each core gets a thread, whose memory counts against small budgets. So every process that runs tests has two.
    if not config.getoption("numprocesses") and hasattr(os, "sched_setaffinity"):
        cores, worker = allowed_cores(), int(os.environ.get("PYTEST_XDIST_WORKER", "gw0")[2:])
        os.sched_setaffinity(0, {cores[(2 * worker + i) % len(cores)] for i in range(2)})
    # Tiles, plans and bits depend on the instruction set. These variables are read once.
    if not (config.getoption("--native") or "NUMBA_CPU_NAME" in os.environ) and processor_features().get("avx2"):
        os.environ.update(NUMBA_CPU_NAME="haswell", NUMBA_CPU_FEATURES="+avx,+avx2,+fma")
    if architectures := config.getoption("--mock-gpus"):
        mock_cuda.enable(architectures)
    elif config.getoption("--mock-ci"):
        raise pytest.UsageError("--mock-ci needs --mock-gpus")
    if config.getoption("--real-sizes"):
        mock_cuda.use_real_sizes()
    if architecture := config.getoption("--tiles-of"):
        older_gpu.pretend(int(architecture))
    if config.getoption("--journal"):
        config.pluginmanager.register(Journal(config))


class LinuxModule(pytest.Module):
    """A file of tests that other systems skip without importing it."""

    def collect(self):
        require_linux(LINUX_FILES[self.path.name])
        return super().collect()


def pytest_pycollect_makemodule(module_path, parent) -> LinuxModule | None:
    return LinuxModule.from_parent(parent, path=module_path) if module_path.name in LINUX_FILES else None


@pytest.hookimpl(tryfirst=True)  # before -k removes cases
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("--mock-ci"):
        architecture, matches = int(config.getoption("--mock-gpus").split(",")[0]), {}
        for item in items:
            for mark in item.iter_markers("mock_ci"):
                if architecture in (mark.args or [90]):
                    test, _, case = item.nodeid.removesuffix("]").partition("[")
                    cases = matches.setdefault(test, set())
                    if re.fullmatch(mark.kwargs.get("cases", ".*"), case):
                        cases.add(item)
        if unmatched := [test for test, cases in matches.items() if not cases]:
            raise pytest.UsageError(f"mock_ci matches no case of {', '.join(unmatched)}")
        chosen = set().union(*matches.values())
        config.hook.pytest_deselected(items=[item for item in items if item not in chosen])
        items[:] = [item for item in items if item in chosen]


def pytest_collection_finish() -> None:
    """The collected tests and their modules stay to the end, so no garbage collection needs to visit them."""
    gc.collect()
    gc.freeze()


def pytest_runtest_setup(item: pytest.Item) -> None:
    workers = getattr(item.config, "workerinput", {}).get("workercount", 1)
    if item.get_closest_marker("whole_gpu") and workers > 1 and not mock_cuda.enabled():
        pytest.skip("needs a GPU to itself: pytest -n 1 -m whole_gpu tests/gpu")
    if mock_cuda.enabled() and (mark := item.get_closest_marker("hardware")):
        pytest.skip(f"needs a real GPU: {mark.args[0]}")


@pytest.fixture(scope="session", autouse=True)
def nothing_measured(tmp_path_factory):
    """Plans use the shipped rates, in child processes too: none reads or stores what was measured on this machine."""
    # GPU kernels take seconds to compile, so all workers and runs share the cache in the real home.
    os.environ.setdefault("CUPY_CACHE_DIR", os.path.expanduser("~/.cupy/kernel_cache"))
    home = tmp_path_factory.mktemp("home")
    (home / ".cache").mkdir()
    (home / ".cache" / "cqsa_arrays").touch()  # a file, so that nothing can be stored in it
    os.environ.update(PYTHONUSERBASE=site.getuserbase(), HOME=str(home), USERPROFILE=str(home))
    os.environ.pop("XDG_CACHE_HOME", None)


@pytest.fixture(autouse=True)
def restored_logger():
    """A command that runs in this process logs at INFO from then on, and later tests would see its remarks."""
    logger = logging.getLogger("cqsa_arrays")
    handlers = logger.handlers[:]
    level = logger.level
    yield
    logger.handlers[:] = handlers
    logger.setLevel(level)


@pytest.fixture(autouse=True)
def _without_cached_calls():
    """A family of calls that an earlier test has left would bypass the functions and limits that this one replaces."""
    call_cache = sys.modules.get("cqsa_arrays.calls.cached.call_cache")
    if call_cache is not None:
        call_cache._CALLS.clear()


@pytest.fixture(autouse=True)
def _files_reach_the_executor(request):
    """Tests use tiny files in place of large ones. So only those marked ``short_calls`` take that route."""
    if request.node.get_closest_marker("short_calls") or request.config.getoption("--short-calls"):
        yield
        return
    with pytest.MonkeyPatch.context() as patch:  # not the fixture, which a test may undo
        patch.setattr("cqsa_arrays.calls.run.open_short_call", lambda *_: None)
        yield


@pytest.fixture(scope="module", autouse=True)
def small_process():
    """What the tests of a file have freed goes back to the system: with a gigabyte resident a fork takes 50 ms."""
    yield
    gc.collect()
    if IS_LINUX and hasattr(libc := ctypes.CDLL(None), "malloc_trim"):
        libc.malloc_trim(0)


@pytest.fixture(autouse=True)
def _without_thread_limit():
    """The variable limits every call that does not name its threads. Dask sets it when it starts a process."""
    os.environ.pop("OMP_NUM_THREADS", None)
