"""Whole calls with the real CUDA kernels and no CuPy: the simulated GPU hands its launches to the PTX emulator."""

from contextlib import contextmanager
from importlib import import_module
from types import SimpleNamespace
from unittest.mock import patch

from support.ptx.compiled_kernels import compiled_text
from support.ptx.ptx_machine import Machine
from support.simulated_gpu.simulated_cuda import simulated_gpu
from support.simulated_gpu.simulated_streams import get_current_stream

# Unlike the mock of CUDA, the simulator has no list of its allocations, so accesses are not checked.
ALL_MEMORY = [(4096, 1 << 63)]


@contextmanager
def emulated_gpu(seed=0):
    """``device="cuda"`` is the emulator meanwhile. Yields a list that gets the variant of each launch."""
    launched = []

    def load(variant, device_index):
        def launch(grid, block, arguments, shared_mem=0):
            text, call = compiled_text(variant), arguments[0].tobytes()
            get_current_stream().put(Machine(text, *grid, *block, shared_mem, call, arrays=ALL_MEMORY).run)
            launched.append(variant)

        return SimpleNamespace(function=launch)

    with simulated_gpu(seed), patch.object(import_module("cqsa_arrays.kernels.cuda.kernel"), "load", load):
        yield launched
