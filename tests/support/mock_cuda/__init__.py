"""A mock of CUDA's driver and runtime under the real CuPy. NVRTC compiles all kernels and ``support.ptx`` runs them.

    pytest --mock-gpus=90,90 tests/gpu
    PYTHONPATH=tests python -m support.mock_cuda --gpus=80,86 script.py

The mock is as strict as CUDA's documentation allows. Queued work runs as late as possible, so a missing wait gives a
wrong result. The host cannot read device addresses. Streams, events, modules and memory belong to one device.
Selecting a device opens it, which fails if a test has marked it as taken.
It cannot show speed, faults of machine code, work that truly overlaps, or quirks of a driver.

It needs Linux on x86-64, gcc, nm, and the wheel cupy-cuda13x 14.2 or 14.3.
"""

import os
import tempfile
from collections import Counter
from pathlib import Path

# Tests may read and clear these counts.
calls = Counter()  # by the name of the CUDA function
launches = Counter()  # by (device, name of the kernel)
peak_bytes = Counter()  # the most memory in use, by device


def enabled():
    """Whether this process has mock GPUs."""
    return bool(os.environ.get("MOCK_GPUS"))


def shrinks_cases():
    """Whether tests take their small sizes, as they do on mock GPUs unless ``use_real_sizes`` was called."""
    return enabled() and not os.environ.get("MOCK_REAL_SIZES")


def use_real_sizes():
    """Give the tests of this process and its children the sizes for a real GPU. Call it before they are imported."""
    os.environ["MOCK_REAL_SIZES"] = "1"


def enable(architectures):
    """Give this process and its children a GPU for each of ``architectures``, such as "80,90". Call it before CuPy."""
    from support.mock_cuda.linking import install

    if not enabled():
        # Compiled kernels are PTX here, so they must not mix with those for a real GPU.
        cache = Path(os.environ.get("CUPY_CACHE_DIR") or tempfile.gettempdir(), f"mock-gpus-{os.getuid()}")
        cache.mkdir(parents=True, exist_ok=True)
        paths = filter(None, [os.environ.get("PYTHONPATH"), str(Path(__file__).parents[2])])  # for sitecustomize.py
        # CUB, the default accelerator, is machine code with a runtime of its own.
        os.environ.update(CUPY_CACHE_DIR=str(cache), CUPY_ACCELERATORS="", PYTHONPATH=os.pathsep.join(paths))
    os.environ["MOCK_GPUS"] = architectures
    install()
