"""What Numba compiles is kept on disk if that can be; whatever is wrong there, it is compiled in memory."""

import importlib.util
import logging
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import numba
import pytest
from numba.core.compiler import CompileResult
from numba.core.registry import CPUDispatcher, cpu_target
from support.systems import IS_WINDOWS

import cqsa_arrays
from cqsa_arrays.engine.cuda import native
from cqsa_arrays.system import codefiles, compiled, llvm_target
from cqsa_arrays.system.compiled import entry_point
from cqsa_arrays.system.errors import ArgumentError
from cqsa_arrays.system.lazy_loading import once
from cqsa_arrays.system.units import parse_bytes
from cqsa_arrays.system.warn_once import forget_warnings

TINY = """
import numba as nb
from cqsa_arrays.system.compiled import cached_on_disk

@cached_on_disk
@nb.njit
def twice(x):
    return 2 * x
"""
WHOLE, REAL = numba.int64(numba.int64), numba.float64(numba.float64)


class Process:
    """What a new process would have: the function as nobody has called it yet; ``folder`` has the module and cache."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.cache = folder, folder / "cache" / "cqsa_arrays"
        self.module = folder / "package" / "tiny.py"
        self.module.parent.mkdir(exist_ok=True)
        self.module.write_text(TINY)

    def call(self, signature=WHOLE, argument=21):
        """The function's answer, and whether it came from disk."""
        spec = importlib.util.spec_from_file_location("tiny", self.module)
        tiny = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(tiny)
        answer = entry_point(tiny.twice, signature, "tiny kernel")(argument)
        return answer, bool(tiny.twice.stats.cache_hits)


@pytest.fixture
def process(tmp_path, monkeypatch, caplog) -> Process:
    caplog.set_level(logging.INFO, "cqsa_arrays")
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "home"))
    forget_warnings()
    return Process(tmp_path)


def test_the_second_process_loads_what_the_first_compiled(process, caplog) -> None:
    assert process.call() == (42, False)
    assert caplog.messages == ["compiling the tiny kernel for this processor (once; later runs load it from disk)"]
    assert process.call() == (42, True)
    assert len(caplog.messages) == 1
    (kept,) = process.cache.iterdir()
    assert kept.name.startswith("tiny.twice-")


def test_each_signature_is_kept_for_itself(process) -> None:
    assert process.call() == (42, False)
    assert process.call(REAL, 1.25) == (2.5, False)
    assert process.call() == (42, True)
    assert process.call(REAL, 1.25) == (2.5, True)


@pytest.mark.slow
def test_a_slow_disk_is_no_compilation(process, caplog, monkeypatch) -> None:
    """On a busy machine loading takes longer than any time that could be named."""
    process.call()
    caplog.clear()
    load = codefiles.CodeFile.load
    monkeypatch.setattr(codefiles.CodeFile, "load", lambda self: (time.sleep(1), load(self))[1])
    assert process.call() == (42, True)
    assert caplog.messages == []


@pytest.mark.parametrize("damage", [lambda code: b"", lambda code: code[: len(code) // 2], lambda code: b"x" * 5000])
def test_disk_cache_compiles_a_damaged_file_again_and_replaces_it(damage, process, caplog) -> None:
    process.call()
    (kept,) = process.cache.iterdir()
    code = kept.read_bytes()
    kept.write_bytes(damage(code))
    assert process.call() == (42, False)
    assert process.call() == (42, True)
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert list(process.cache.iterdir()) == [kept]


def test_code_of_another_version_or_source_is_replaced(process, monkeypatch) -> None:
    process.call()
    with monkeypatch.context() as later:
        later.setattr(numba, "__version__", "99.0")
        assert process.call() == (42, False)
        assert process.call() == (42, True)
    assert process.call() == (42, False)
    process.module.with_name("other.py").write_text("# the function may be compiled from it")
    assert process.call() == (42, False)
    assert process.call() == (42, True)
    assert len(list(process.cache.iterdir())) == 1


def test_a_source_that_cannot_be_read_hinders_nothing(process) -> None:
    """As the file that Emacs leaves beside one that is being changed."""
    process.module.with_name(".#tiny.py").symlink_to("somebody@somewhere")
    assert process.call() == (42, False)
    assert process.call() == (42, True)


@pytest.mark.parametrize("named", [True, False])
def test_where_nothing_can_be_written_it_is_compiled_in_memory(named, process, monkeypatch, caplog) -> None:
    """NUMBA_CACHE_DIR is a file, or a package is read-only and there is no home."""
    if not named:
        monkeypatch.setenv("NUMBA_CACHE_DIR", "")
    for folder in (process.folder / "cache", process.module.parent / "__pycache__", process.folder / "home"):
        folder.touch()
    assert process.call() == (42, False)
    assert process.call(REAL, 1.25) == (2.5, False)
    warnings = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert len(warnings) == 1
    assert ("already exists" if IS_WINDOWS else "Not a directory") in warnings[0]
    assert "NUMBA_CACHE_DIR" in warnings[0]


def test_without_a_named_place_it_is_kept_in_the_package_or_the_home(process, monkeypatch) -> None:
    monkeypatch.setenv("NUMBA_CACHE_DIR", "")
    process.call()
    (kept,) = (process.module.parent / "__pycache__").glob("tiny.twice*")
    kept.unlink()
    (process.module.parent / "__pycache__").rename(process.folder / "elsewhere")
    (process.module.parent / "__pycache__").touch()
    assert process.call() == (42, False)
    assert len(list((process.folder / "home").rglob("tiny.twice*"))) == 1
    assert process.call() == (42, True)


def test_no_function_is_left_to_the_cache_of_numba() -> None:
    """Which raises where it cannot be written, when the module is imported."""
    for function in (native.send, native.serve, native.post, native.receive):
        assert isinstance(function._cache, compiled._DiskCache)


def warnings_of(caplog) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]


def test_one_module_has_the_private_interfaces_of_numba() -> None:
    private = re.compile(
        r"\b(numba|nb)\.(core|misc|np|cpython|_[a-z])|\.(overloads|fndesc|call_conv|targetctx)\b|cgutils"
        r"|\bcontext\.(codegen|get_)|no_c\w+_wrapper"
    )
    sources = Path(cqsa_arrays.__file__).parent.rglob("*.py")
    assert [path for path in sources if private.search(path.read_text())] == [Path(compiled.__file__)]


def test_the_installed_numba_needs_no_fallback(process, caplog) -> None:
    assert [process.call(), process.call()] == [(42, False), (42, True)]
    assert "has changed an interface" not in caplog.text
    assert llvm_target.target() == cpu_target.target_context.codegen().magic_tuple()


@pytest.mark.parametrize("avx", [False, True])
def test_features_are_those_that_numba_finds(avx, monkeypatch) -> None:
    monkeypatch.delenv("NUMBA_CPU_FEATURES", raising=False)
    monkeypatch.setenv("NUMBA_ENABLE_AVX", str(int(avx)))
    monkeypatch.setattr(numba.config, "CPU_FEATURES", None)
    monkeypatch.setattr(numba.config, "ENABLE_AVX", avx)
    assert llvm_target.target.__wrapped__().features == numba.core.codegen.get_host_cpu_features()


@pytest.mark.parametrize(
    "change",
    [
        lambda patch: patch.delattr(CompileResult, "_rebuild"),
        lambda patch: patch.delattr(CompileResult, "_reduce"),
        lambda patch: patch.setattr(CompileResult, "_rebuild", lambda context: None),
        lambda patch: patch.setitem(sys.modules, "numba.core.serialize", None),
    ],
    ids=["no loading", "no saving", "other arguments", "module moved"],
)
def test_without_the_interfaces_of_the_cache_each_process_compiles(change, process, monkeypatch, caplog) -> None:
    numba.njit(lambda x: x)(1)  # Numba imports its own modules
    change(monkeypatch)
    assert [process.call() for _ in range(3)] == [(42, False)] * 3
    (warning,) = warnings_of(caplog)
    assert numba.__version__ in warning
    assert "compiles the kernels again" in warning


@pytest.mark.parametrize("name", ["_cache", "compile", "overloads"])
def test_a_dispatcher_without_a_private_attribute(name, process, monkeypatch, caplog) -> None:
    def hidden_from_us(self, attribute):
        if attribute == name and sys._getframe(1).f_globals is vars(compiled):
            raise AttributeError(name)
        return object.__getattribute__(self, attribute)

    monkeypatch.setattr(CPUDispatcher, "__getattribute__", hidden_from_us)
    assert process.call() == (42, False)
    (warning,) = warnings_of(caplog)
    assert name in warning


COLD = """
import os
import numba
import tiny
from cqsa_arrays.system.compiled import entry_point

def work(number):
    for kind in (numba.int64, numba.float64)[:: 1 - number % 2 * 2]:
        assert entry_point(tiny.twice, kind(kind), "tiny")(21) == 42

numba.njit(lambda x: x)(1)  # what Numba does once is done
children = []
for number in range(8):
    children.append(os.fork())
    if children[-1] == 0:
        failed = True
        try:
            work(number)
            failed = False
        finally:
            os._exit(failed)
assert [os.waitpid(child, 0)[1] for child in children] == [0] * 8
work(0)
assert not tiny.twice.stats.cache_misses, tiny.twice.stats
"""


def run_child(code: str, folder: Path, **environment: str) -> subprocess.CompletedProcess:
    everything = {**os.environ, "PYTHONPATH": str(Path(cqsa_arrays.__file__).parents[1]), **environment}
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", code]
    return subprocess.run(command, cwd=folder, env=everything, capture_output=True, text=True, timeout=120, check=False)


@pytest.mark.slow
def test_processes_that_begin_at_the_same_time_share_an_empty_cache(process) -> None:
    found = run_child(COLD, process.module.parent, NUMBA_CACHE_DIR=str(process.folder / "cache"))
    assert found.returncode == 0, found.stderr
    assert len(list(process.cache.iterdir())) == 2


def test_an_answer_is_asked_for_once_and_an_error_again() -> None:
    asked = []

    @once
    def double(text: str) -> int:
        asked.append(text)
        return 2 * parse_bytes(text, "size")

    assert [double("1KiB"), double("1KiB"), double("2KiB")] == [2048, 2048, 4096]
    assert asked == ["1KiB", "2KiB"]
    for _ in range(2):
        with pytest.raises(ArgumentError):
            double("nothing")
    assert asked == ["1KiB", "2KiB", "nothing", "nothing"]


def test_numba_that_is_told_to_compile_nothing_is_named(process, monkeypatch) -> None:
    monkeypatch.setattr(numba.config, "DISABLE_JIT", True)
    with pytest.raises(
        ArgumentError, match=r"NUMBA_DISABLE_JIT: it is set, but Numba must compile the tiny kernel\. Unset"
    ):
        process.call()
