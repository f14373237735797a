"""Compiles modules of LLVM IR for this processor, caches their machine code on disk, and loads it."""

from __future__ import annotations

import hashlib
import logging
import os
import threading
import time
from collections.abc import Callable, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

import llvmlite
import numpy as np
from llvmlite import binding, ir

from . import IMPORTED_NS
from .codefiles import CodeFile, home_folder
from .llvm_target import Target, target
from .maps import allocate, check_address_space
from .platforms import host
from .waits import result_of
from .workers import Pool

logger = logging.getLogger("cqsa_arrays")
# Memory that LLVM needs to load and to compile a function. If the system refuses it memory, LLVM ends the process, so
# this much is checked first.
LOADING_BYTES = 36 << 20
COMPILING_BYTES = 128 << 20
# Address space needed besides: for libraries, stacks, and what malloc reserves for new threads.
LOADING_ADDRESSES = 256 << 20
# Stack size that a compiler needs.
COMPILER_STACK_BYTES = 8 << 20
_PACKAGE = Path(__file__).parents[1]
# Modules whose functions or constants are part of compiled code.
_SHARED_SOURCES = (
    "system/compiled.py", "system/exponentials.py", "system/ir_builder.py",
    "system/machine_code.py", "scoring/masking/base.py", "scoring/masking/tables.py", "kernels/numba/loops.py",
    "system/platforms/compiled_calls.py",
)  # fmt: skip
# A file time further in the future than this indicates a wrong clock, not a change.
MAX_CLOCK_SKEW_NS = 60 * 10**9


def load_function(build: Callable[[], ir.Module], name: str, file: CodeFile) -> int:
    """Return the address of the function ``name``. The module is built only if ``file`` does not have its code.

    Call this under ``lazy_loading.once``. The code is never freed: threads may run it while the interpreter ends.
    """

    def load() -> int:
        machine = target_machine(target())
        code = file.load()
        if code is None:
            allocate(COMPILING_BYTES, np.uint8)  # only checks that the compiler's memory is available
            _announce()
            code = machine.emit_object(optimized(build(), machine))
            file.save(code)
        engine = binding.create_mcjit_compiler(binding.parse_assembly(""), machine)
        engine.add_object_file(binding.ObjectFileRef.from_data(code))
        engine.finalize_object()
        address = engine.get_function_address(name)
        engine.detach()
        return address

    return in_compiler_thread(load)


@lru_cache(maxsize=1)  # once per process
def _announce() -> None:
    logger.info("compiling the kernel for this processor (once; later runs load it from disk)")


def target_machine(processor: Target) -> Any:
    """Return LLVM's code generator for ``processor``."""
    binding.initialize_native_target()
    binding.initialize_native_asmprinter()
    return binding.Target.from_triple(processor.triple).create_target_machine(
        cpu=processor.processor, features=processor.features, opt=2, jit=True
    )


def optimized(module: ir.Module, machine: Any) -> Any:
    """Return ``module`` parsed, with its variables in registers.

    Its loops are vectorised and unrolled as they are written, so LLVM's usual pipeline would only take time.
    """
    module.triple = machine.triple
    module.data_layout = str(machine.target_data)
    parsed = binding.parse_assembly(str(module))
    parsed.verify()
    passes = binding.create_new_module_pass_manager()
    passes.add_sroa_pass()
    passes.add_simplify_cfg_pass()
    passes.run(parsed, binding.create_pass_builder(machine, binding.create_pipeline_tuning_options()))
    return parsed


def in_compiler_thread[T](load: Callable[[], T]) -> T:
    """Return ``load()``, run in a thread with a large stack. Raises MemoryError if LLVM would run out of memory.

    In the main thread, a callback or finalizer of llvmlite would discard the exception that a signal raises.
    """
    allocate(LOADING_BYTES, np.uint8)
    check_address_space(LOADING_ADDRESSES)
    pool = Pool(1, "load")
    stack_bytes = threading.stack_size()  # 0 stands for the default, which is kept
    threading.stack_size(max(stack_bytes, COMPILER_STACK_BYTES) if stack_bytes else 0)
    try:
        return result_of(pool.submit(load))
    finally:
        threading.stack_size(stack_bytes)
        pool.close()


def code_file(function: Any, variant: object, versions: object = (), folders: Sequence[Path] = ()) -> CodeFile:
    """Return the cache file for one ``variant`` of the code of ``function``.

    The code is out of date if ``versions`` differ, or any source beside ``function`` or in ``folders``. Nothing is
    cached if the sources are missing, or were upgraded under this process: they do not describe its code.
    """
    source = Path(function.__code__.co_filename)
    digest = hashlib.sha256(repr((str(source), variant, tuple(target()), host.NAME)).encode()).hexdigest()
    sources = sorted(file for folder in {source.parent, *folders} for file in folder.glob("*.py"))
    sources += map(_PACKAGE.joinpath, _SHARED_SOURCES)
    texts = [file.read_bytes() for file in sources if os.access(file, os.R_OK)]
    made_from = b"\0".join([repr((versions, llvmlite.__version__, np.__version__)).encode(), *texts])
    name = f"{source.stem}.{function.__name__}-{digest[:24]}.nbc"
    if not os.access(source, os.R_OK) or any(map(_changed_since_import, sources)):
        return CodeFile([], name, made_from, "")
    return CodeFile(_cache_folders(source.parent), name, made_from, "NUMBA_CACHE_DIR")


def _changed_since_import(file: Path) -> bool:
    try:
        if not file.is_relative_to(_PACKAGE):
            return False
        return IMPORTED_NS < host.change_time_ns(str(file)) < time.time_ns() + MAX_CLOCK_SKEW_NS
    except OSError:  # such as an editor's lock, a link to nothing
        return False


def _cache_folders(package: Path) -> list[Path]:
    """The cache folders for functions in the folder ``package``: the places that Numba uses on Linux."""
    named = os.environ.get("NUMBA_CACHE_DIR")
    if named:
        return [Path(named, "cqsa_arrays")]
    user_cache = home_folder(os.path.join(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "numba", "cqsa_arrays"))
    return [package / "__pycache__", *user_cache]
