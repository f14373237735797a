"""The kernels compile for Apple's processors, and call only functions that macOS has. Nothing here runs on macOS."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from llvmlite import binding

# Functions of libSystem, each with a page in Apple's manual. Its sem_wait and sem_post work on named semaphores.
LIB_SYSTEM = {"bzero", "clock_gettime", "memcpy", "memset", "pread", "sched_yield", "sem_post", "sem_wait", "usleep"}


def use_every_kernel():
    import cqsa_arrays as cqsa
    from cqsa_arrays.kernels.cpu import join, reader, symmetric
    from cqsa_arrays.kernels.cpu.code import address_of
    from cqsa_arrays.kernels.cpu.driver import attend_rows
    from cqsa_arrays.kernels.cpu.finalize import finalize_rows

    reader.load()
    join.load("float32")
    symmetric.load("float32", cqsa.laplacian(1.0), 8)
    address_of(attend_rows, "float64", True)
    address_of(finalize_rows, "float32")
    x = np.random.default_rng(0).standard_normal((700, 16)).astype("float32")
    for queries in (x, x[:1]):
        cqsa.attention(queries, x, x, softcap=5.0, device="cpu")
        cqsa.top_k(queries, x, 3, device="cpu")
    cqsa.attention(x, x, x, score=cqsa.gaussian(1.0), device="cpu")
    cqsa.attention_backward(x, x, x, x, device="cpu")
    cqsa.column_sums(x, x, device="cpu")


def undefined_symbols_on_macos():
    """Return the C functions that each kernel calls. The kernels are those that calls on this machine ask for."""
    from cqsa_arrays.kernels.cpu import code
    from cqsa_arrays.kernels.cpu.tiles import tile_for
    from cqsa_arrays.storage.base import half_loops
    from cqsa_arrays.system import llvm_target, machine_code

    kernels = []

    def recorded(body, variant, **named):
        kernels.append((body, *variant))
        return machine_code.code_file(body, variant, **named)

    code.code_file = recorded
    use_every_kernel()

    os.environ.update(NUMBA_CPU_NAME="apple-m1", NUMBA_CPU_FEATURES="+neon")
    binding.get_process_triple = lambda: "arm64-apple-darwin22.0.0"
    binding.initialize_all_targets()
    binding.initialize_all_asmprinters()
    llvm_target.target.cache_clear()
    machine = machine_code.target_machine(llvm_target.target())
    modules = [("half_loops", half_loops._module())]
    for body, tile, constants in kernels:
        modules.append((body.__name__, code.module_of(body, tile_for("neon", tile.dtype), *constants)))
    symbols = {}
    for name, module in modules:
        assembly = machine.emit_assembly(machine_code.optimized(module, machine))
        assert "__TEXT,__text" in assembly
        used = set(re.findall(r"^\t[a-z][\w.]*\t.*?(?<![\w.])_(\w+)", assembly, re.MULTILINE))
        defined = set(re.findall(r"^_(\w+):", assembly, re.MULTILINE))
        symbols.setdefault(name, []).extend(used - defined)
    return symbols


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows lacks the modules of Python that the POSIX module imports")
def test_kernels_for_macos_need_only_its_c_library():
    environment = os.environ | {"CQSA_PLATFORM": "posix", "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    child = subprocess.run([sys.executable, Path(__file__)], env=environment, capture_output=True, text=True)
    assert child.returncode == 0, child.stderr
    symbols = json.loads(child.stdout)
    assert {"attend_panels", "attend_rows", "gradient_panels", "search", "sum_weights"} <= set(symbols)
    assert {"sem_wait", "clock_gettime"} <= set(symbols["use_queue"])
    assert "pread" in symbols["read_piece"]
    assert {name for names in symbols.values() for name in names} - LIB_SYSTEM == set()


if __name__ == "__main__":
    print(json.dumps(undefined_symbols_on_macos()))
