"""Work on other GPUs does not open cuda:0. Each test has a new process, in which the mock shows what is open."""

import subprocess
import sys
import textwrap

import pytest
from support import mock_cuda

pytestmark = [pytest.mark.usefixtures("two_gpus", "folder"), pytest.mark.mock_ci]
pytestmark += [pytest.mark.skipif(not mock_cuda.enabled(), reason="needs the mock")]
START = """
import gc
import sys
import cupy
import h5py
import numpy as np
from support.mock_cuda.devices import device_at
import cqsa_arrays as cqsa
x = np.random.default_rng(0).standard_normal((2, 100, 16)).astype("f2")
np.save("x.npy", x)
with h5py.File("x.h5", "w") as file:
    file.create_dataset("x", data=x, chunks=(1, 30, 16))
expected = cqsa.attention(x, x, x, device="cpu")

def check(out):
    np.testing.assert_allclose(cupy.asnumpy(out[...]), expected, atol=5e-3)
"""


def run(code):
    ended = subprocess.run([sys.executable, "-c", START + textwrap.dedent(code)], capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr


def test_no_thread_opens_the_first_gpu():
    run("""
        cupy.cuda.Device(1).use()
        gc.set_debug(gc.DEBUG_SAVEALL)
        for array in cupy.asarray(x), x, "x.npy", "x.h5:/x":
            check(cqsa.attention(array, array, array, device="cuda:1"))
        on_gpu = cupy.asarray(x)
        check(cqsa.attention(on_gpu, on_gpu, x, mask=cupy.asarray(np.ones((100, 100), bool)).T, out=np.empty_like(x)))
        for device in "cuda:1", "cuda:1,cuda:1":
            check(cqsa.attention(x, x, x, device=device, options=cqsa.Options(chunks=3)))
            job = cqsa.Options(chunks=3, durable=True, overwrite=True)
            cqsa.attention(*["x.h5:/x"] * 3, device=device, out="out.h5", options=job)
        cqsa.rms_norm(x, device="cuda:1")
        cqsa.kernel_matrix(x[0, :, :2], score=cqsa.gaussian(1)) @ on_gpu[0, :, 0]
        gc.collect()  # it would free cycles in any thread, which opens the GPU of that thread
        assert not [item for item in gc.garbage if isinstance(item, (cupy.ndarray, cupy.cuda.Event, cupy.cuda.Stream))]
        assert device_at(1).is_open and not device_at(0).is_open
    """)


def test_readers_make_patches_on_their_own_gpu():
    """All inputs are such patches, so nothing else has selected the GPU in a reader before its first box."""
    run("""
        from support.cases.device_patch_cases import boxes_of_at_most
        cupy.cuda.Device(1).use()
        rows = cqsa.patches(x[0], 3, dtype="float32")
        arguments = {"mask": cqsa.grid_window(x[0].shape, 1), "score": cqsa.gaussian(3)}
        expected = cqsa.attention(rows, rows, rows, **arguments, device="cpu")
        with boxes_of_at_most(4096) as blocks:
            check(cqsa.attention(rows, rows, rows, **arguments, device="cuda:1"))
        assert blocks
        assert device_at(1).is_open and not device_at(0).is_open
    """)


def test_the_command_does_not_open_the_first_gpu():
    run("""
        from cqsa_arrays.cli import main
        sys.argv = "cqsa attend --q x.npy --k x.npy --v x.h5:/x -o out.h5 --device cuda:1".split()
        assert main() == 0
        check(h5py.File("out.h5")["out"])
        assert device_at(1).is_open and not device_at(0).is_open
    """)


def test_the_first_gpu_may_be_taken_although_it_is_the_current_one():
    run("""
        device_at(0).is_taken = True
        try:
            cupy.cuda.Device(0).use()
        except cupy.cuda.runtime.CUDARuntimeError:
            check(cqsa.attention("x.npy", x, "x.h5:/x", device="cuda:1"))
        else:
            sys.exit("the mock has opened a device that is taken")
    """)
