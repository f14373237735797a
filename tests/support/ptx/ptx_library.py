"""Compiles the interpreter, machine.c, for this processor. The library is kept in __pycache__."""

import ctypes
import functools
import hashlib
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

from support.systems import processor_features

HERE = Path(__file__).parent
# Results must not depend on the processor, so the compiler may not fuse operations.
FLAGS = (
    "-shared", "-fPIC", "-O2", "-march=native", "-fopenmp-simd", "-ffp-contract=off", "-fno-math-errno",
    "-fno-trapping-math", "-fno-strict-aliasing", "-fwrapv",
)  # fmt: skip


@functools.cache
def library():
    sources = [path.read_bytes() for path in sorted(HERE.glob("*.[ch]"))]
    cache_key = hashlib.sha256(repr((sources, FLAGS, sorted(processor_features().items()))).encode()).hexdigest()
    path = HERE / "__pycache__" / f"machine-{cache_key[:16]}.so"
    if not path.exists():
        if not shutil.which("gcc"):
            raise unittest.SkipTest("the emulator of PTX needs gcc")
        path.parent.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=path.parent) as folder:
            subprocess.run(["gcc", *FLAGS, HERE / "machine.c", "-lm", "-o", f"{folder}/new.so"], check=True)
            Path(folder, "new.so").replace(path)
    return ctypes.CDLL(path)


@functools.cache
def function_address(name):
    """Raises KeyError if the interpreter has no such instruction."""
    if not hasattr(library(), name):
        raise KeyError(name)
    return ctypes.cast(library()[name], ctypes.c_void_p).value
