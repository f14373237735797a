"""Compiling once: the first process says so, the next one loads from disk and says nothing."""

import ctypes
import json
import os
import subprocess
import sys
import threading
from pathlib import Path

import numpy as np
import pytest
from support.cases.kernel_cases import attend

import cqsa_arrays
from cqsa_arrays.kernels.cpu import code
from cqsa_arrays.kernels.cpu.codegen.emitter import Emitter
from cqsa_arrays.scoring.attention import Attention
from cqsa_arrays.scoring.expressions.tree import Table
from cqsa_arrays.scoring.masking.intervals import Full
from cqsa_arrays.scoring.scores.score import DotProduct
from cqsa_arrays.system import machine_code
from cqsa_arrays.system.ir_builder import F64, I64, Value, subroutine

CHILD = """
import json, logging, sys

class Keep(logging.Handler):
    def emit(self, record):
        messages.append([record.levelname, record.getMessage()])

messages = []
logging.getLogger("cqsa_arrays").addHandler(Keep())
logging.getLogger("cqsa_arrays").setLevel(logging.INFO)

import numpy as np, cqsa_arrays, cqsa_arrays.operations.attention.cpu

for dtype in sys.argv[1:]:
    x = np.ones((100, 8), dtype)
    cqsa_arrays.attention(x, x, x, device="cpu")
assert "numba" not in sys.modules
print(json.dumps([message for message in messages if "compil" in message[1]]))
"""


def start_child(cache, code, *arguments):
    """Without a ``cache`` folder, the child uses that of this process."""
    environment = {
        **os.environ,
        **({"NUMBA_CACHE_DIR": str(cache)} if cache else {}),
        "PYTHONPATH": str(Path(cqsa_arrays.__file__).parents[1]),
    }
    child = subprocess.run([sys.executable, "-c", code, *arguments], env=environment, capture_output=True, text=True)
    assert child.returncode == 0, child.stderr
    return child.stdout


def run_child(cache, *dtypes):
    return json.loads(start_child(cache, CHILD, *dtypes))


@pytest.mark.slow
def test_the_first_process_compiles_and_says_so_the_second_loads(tmp_path):
    [(level, message)] = run_child(tmp_path, "float32")
    assert level == "INFO"
    assert "compiling the kernel" in message
    names = sorted(path.name.split(".")[0] for path in tmp_path.rglob("*.nbc"))
    assert names == ["attend", "scores", "self_test", "work_queue"]
    assert run_child(tmp_path, "float32", "float32") == []


def test_import_compiles_nothing(tmp_path):
    assert run_child(tmp_path) == []
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]


def test_a_kernel_runs_while_another_is_compiled_and_not_by_the_main_thread(tmp_path, monkeypatch):
    """In the main thread, a signal that comes while llvmlite calls back is lost, and the job goes on."""
    x, compiled_by = np.ones((500, 8), "float32"), []
    cqsa_arrays.statistics(x, x, x, device="cpu")

    def answer(e: Emitter) -> Value:
        compiled_by.append(threading.current_thread())
        np.testing.assert_allclose(cqsa_arrays.statistics(x, x, x, device="cpu").output(), 1, rtol=1e-6)
        return e.value(42)

    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path))
    assert [ctypes.CFUNCTYPE(ctypes.c_int64)(code.address_of(answer, "float32"))() for _ in range(2)] == [42, 42]
    assert len(compiled_by) == 1
    assert threading.main_thread() not in compiled_by


@pytest.mark.parametrize("source", ["tiles.py", "codegen/panels.py"])
def test_code_of_another_folder_depends_on_the_sources_of_the_kernel(tmp_path, monkeypatch, source):
    builds = []

    def empty(e: Emitter) -> None:
        builds.append(text)

    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setattr(code, "__file__", str(tmp_path / "code.py"))
    (tmp_path / "codegen").mkdir()
    for text in ("old", "old", "new"):
        (tmp_path / source).write_text(text)
        code.address_of.__wrapped__(empty, "float32")
    assert builds == ["old", "new"]


def test_a_process_that_outlives_an_upgrade_shares_no_code(tmp_path, monkeypatch):
    """It would save its old kernel as that of the new sources, or call the new kernel with its old records."""
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path))
    upgraded = machine_code.code_file(attend, None)
    upgraded.save(b"new")
    monkeypatch.setattr(machine_code, "IMPORTED_NS", 0, raising=False)
    outdated = machine_code.code_file(attend, None)
    assert outdated.load() is None
    outdated.save(b"old")
    assert upgraded.load() == b"new"


def test_code_without_readable_sources_is_not_shared(tmp_path, monkeypatch):
    """As in a zip archive, where all versions would look alike."""
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path))
    monkeypatch.setattr(os, "access", lambda *_: False)
    assert not machine_code.code_file(attend, None).save(b"code")


def test_subroutines_with_equal_names_stay_apart(tmp_path, monkeypatch):
    def times(factor):
        @subroutine
        def scaled(e, x, *, plus=0, minus=0) -> "Value":
            return x * factor + plus - minus

        return scaled

    def digits(e: Emitter) -> Value:
        twice = times(2)
        calls = twice(e, 1), times(3)(e, 1), twice(e, 2, plus=1), twice(e, 2, minus=1), twice(e, e.value(3.5, F64))
        return sum(x.astype(I64) * 10**place for place, x in enumerate(reversed(calls)))

    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path))
    assert ctypes.CFUNCTYPE(ctypes.c_int64)(code.address_of(digits, "float32"))() == 23537


def test_new_numbers_and_tables_of_a_formula_need_no_new_code(monkeypatch):
    rng = np.random.default_rng(0)
    q, k = rng.standard_normal((2, 40, 4))
    for factor, slope, shift, length in ((0.5, 0.5, 3, 50), (2.0, 0.25, 7, 60)):
        table, (query, key) = Table(rng.standard_normal(length)), np.ogrid[:40, :40]
        entry = "multiply", ("table", ("add", "query", float(shift)), table), ("multiply", "key", slope)
        score, lse = DotProduct(1.0, formula=("add", ("multiply", "product", factor), entry)), np.empty((1, 1, 40))
        attend(q[None, None], k[None, None], None, Attention(Full(), score), None, lse, threads=1)
        scores = factor * q @ k.T + table[query + shift] * key * slope
        np.testing.assert_allclose(lse[0, 0], np.logaddexp.reduce(scores, axis=1), atol=1e-12)
        monkeypatch.setattr(code, "load_function", lambda *_: pytest.fail("further code"))
