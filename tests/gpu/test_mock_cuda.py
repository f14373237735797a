"""The mock and its emulator show the faults that the other tests rely on them to show."""

import os
import threading
import time
from contextlib import suppress

import numpy as np
import pytest
from support import mock_cuda
from support.cases.gpu_cases import BFLOAT16
from support.mock_cuda import linking
from support.mock_cuda.streams import recorded_races

if not mock_cuda.enabled():
    pytest.skip("needs --mock-gpus", allow_module_level=True)

import cupy

pytestmark = pytest.mark.mock_ci
CUDA_ERRORS = cupy.cuda.runtime.CUDARuntimeError, cupy.cuda.driver.CUDADriverError


def kernel_of(body):
    head = 'extern "C" __global__ void test(int *a) { extern __shared__ int shared[]; int i = threadIdx.x;'
    return cupy.RawKernel(f"{head} {body} }}", "test")


def run(body, array=None):
    """Run 128 threads on an allocation of exactly 128 numbers."""
    if array is None:
        array = cupy.ndarray(128, "i4", cupy.cuda.MemoryPointer(cupy.cuda.Memory(512), 0))
    kernel_of(body)((1,), (128,), (array,), shared_mem=512)
    cupy.cuda.Device().synchronize()
    return array.get()


def test_work_that_is_not_waited_for_has_not_run():
    array = cupy.zeros(128, "i4")
    cupy.cuda.Device().synchronize()
    with cupy.cuda.Stream(non_blocking=True) as stream:
        kernel_of("a[i] = 1;")((1,), (128,), (array,))
    assert not array.get().any()
    cupy.cuda.get_current_stream().wait_event(stream.record())
    assert array.get().all()


def test_polls_end_work_only_if_the_host_does_nothing_else():
    with cupy.cuda.Stream(non_blocking=True) as stream:
        event = stream.record()
    for _ in range(2000):
        assert not event.done
        stream.record()
    assert any(event.done for _ in range(2000))


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize("first", ["launch", "copy"])
def test_a_copy_and_a_launch_on_the_same_bytes_must_be_ordered(first, waits):
    array, other = cupy.zeros((2, 128), "i4")
    zeros = np.zeros(128, "i4")
    cupy.cuda.Device().synchronize()
    steps = [lambda: kernel_of("a[i] = 1;")((1,), (128,), (array,)), lambda: (array.set(zeros), other.set(zeros))]
    if first == "copy":
        steps.reverse()
    with recorded_races() as races:
        with cupy.cuda.Stream(non_blocking=True) as earlier:
            steps[0]()
        with cupy.cuda.Stream(non_blocking=True) as later:
            if waits:
                later.wait_event(earlier.record())
            steps[1]()
    cupy.cuda.Device().synchronize()
    assert len(races) == (0 if waits else 1)


@pytest.mark.parametrize("waits", [False, True])
def test_a_strided_copy_of_cupy_counts_as_a_copy(waits):
    source, target = cupy.zeros((2, 256), "i4")
    cupy.cuda.Device().synchronize()
    with recorded_races() as races:
        with cupy.cuda.Stream(non_blocking=True) as earlier:
            target.reshape(2, 128)[...] = source.reshape(128, 2).T
        with cupy.cuda.Stream(non_blocking=True) as later:
            if waits:
                later.wait_event(earlier.record())
            kernel_of("a[i] = 1;")((1,), (128,), (target[128:],))
    cupy.cuda.Device().synchronize()
    assert len(races) == (0 if waits else 1)


def test_a_queued_copy_reads_pageable_memory_when_it_runs():
    source = np.zeros(128, "i4")
    array = cupy.empty(128, "i4")
    array.set(source)
    source[:] = 1
    assert array.get().all()

    array.data.copy_from_host(source.ctypes.data, source.nbytes)  # this copy is synchronous
    source[:] = 0
    assert array.get().all()


@pytest.mark.parametrize("forbidden", ["stream", "device", "event", "query", "other work"])
def test_a_wait_invalidates_a_capture(forbidden):
    earlier = cupy.cuda.Stream(non_blocking=True).record()
    with cupy.cuda.Stream(non_blocking=True) as stream:
        stream.begin_capture()
        event = stream.record()
        with suppress(*CUDA_ERRORS):
            {
                "stream": stream.synchronize,
                "device": cupy.cuda.Device().synchronize,
                "event": event.synchronize,
                "query": lambda: event.done,
                "other work": lambda: stream.wait_event(earlier),
            }[forbidden]()
        with pytest.raises(CUDA_ERRORS, match="Invalidated"):
            stream.end_capture()


@pytest.mark.parametrize("forbidden", ["allocation", "default stream", "query"])
def test_a_strict_capture_of_a_blocking_stream_forbids_more(forbidden):
    with cupy.cuda.Stream() as stream:
        stream.begin_capture(cupy.cuda.runtime.streamCaptureModeGlobal)
        with suppress(*CUDA_ERRORS):
            {
                "allocation": lambda: cupy.cuda.Memory(1),
                "default stream": cupy.cuda.Stream.null.record,
                "query": lambda: stream.done,
            }[forbidden]()
        with pytest.raises(CUDA_ERRORS, match="Invalidated"):
            stream.end_capture()


def test_only_copies_reach_another_device(two_gpus, capsys):
    array = cupy.asarray(np.arange(128, dtype="i4"))
    cupy.cuda.Device().synchronize()
    with cupy.cuda.Device(1):
        assert np.array_equal(run("a[i] += 1;", array.copy()), np.arange(1, 129))
        with pytest.raises(CUDA_ERRORS):
            run("a[i] += 1;", np.uint64(array.data.ptr))
    assert "no array has 4 bytes" in capsys.readouterr().err


@pytest.mark.mock_ci(80, 86)
def test_shared_memory_has_the_limit_of_the_architecture(gpu):
    kernel, limit = kernel_of("shared[i] = i;"), cupy.cuda.Device().attributes["MaxSharedMemoryPerBlockOptin"]
    with pytest.raises(CUDA_ERRORS, match="INVALID_VALUE"):
        kernel((1,), (1,), (0,), shared_mem=limit)
    with pytest.raises(CUDA_ERRORS, match="INVALID_VALUE"):
        kernel.max_dynamic_shared_size_bytes = limit + 1
    kernel.max_dynamic_shared_size_bytes = limit
    kernel((1,), (1,), (0,), shared_mem=limit)
    cupy.cuda.Device().synchronize()


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("a[i + 1] = 0;", "no array has 4 bytes"),
        ("shared[i + 1] = 0;", "beyond the end of shared memory"),
        ("*(int *)((char *)a + i) = 0;", "misaligned"),
        ('asm volatile("bar.sync %0, 128;" :: "r"(i / 64));', "deadlock"),
        ('asm volatile("pmevent 1;");', "lacks this instruction: pmevent"),
    ],
)
def test_faults_of_a_kernel(body, message, capsys):
    with pytest.raises(CUDA_ERRORS):
        run(body)
    assert message in capsys.readouterr().err


@pytest.mark.parametrize("missing", ["nothing", "__syncthreads();", "cp.async.wait_group 0;"])
def test_a_missing_wait_gives_a_wrong_result(missing):
    body = """
        asm volatile("cp.async.ca.shared.global [%0], [%1], 4; cp.async.commit_group; cp.async.wait_group 0;"
                     :: "r"((int)__cvta_generic_to_shared(shared + i)), "l"(a + i) : "memory");
        __syncthreads();
        a[i] = shared[127 - i];"""
    numbers = np.arange(128, dtype="i4")
    is_reversed = np.array_equal(run(body.replace(missing, ""), cupy.asarray(numbers)), numbers[::-1])
    assert is_reversed == (missing == "nothing")


@pytest.mark.parametrize(("name", "dtype"), [("f16", np.dtype("f2")), ("bf16", BFLOAT16)])
def test_rounding_at_every_tie_is_that_of_numpy(name, dtype):
    ties = np.arange(1 << 20, dtype="u4") << 12
    numbers = np.concatenate([ties - 1, ties, ties + 1]).view("f4")
    array = cupy.asarray(numbers)
    there_and_back = f"{{.reg .b16 h; cvt.rn.{name}.f32 h, %0; cvt.f32.{name} %0, h;}}"
    kernel = kernel_of(f'asm("{there_and_back}" : "+f"(((float *)a)[1024 * blockIdx.x + i]));')
    kernel((len(numbers) // 1024,), (1024,), (array,))
    with np.errstate(all="ignore"):
        assert np.array_equal(array.get(), numbers.astype(dtype).astype("f4"), equal_nan=True)


@pytest.mark.mock_ci(80)  # it has other instructions for bfloat16
@pytest.mark.parametrize("dtype", [np.dtype("f2"), BFLOAT16], ids=str)
def test_comparisons_of_16_bit_floats_are_those_of_numpy(dtype):
    numbers = np.array([-np.inf, -2, -1, -0.0, 0, 1e-7, 1, np.inf, np.nan], dtype)
    on_gpu = cupy.asarray(numbers)
    for compare in np.greater, np.less_equal, np.equal, np.not_equal:
        expected = compare(numbers[:, None].astype("f8"), numbers.astype("f8"))
        assert np.array_equal(compare(on_gpu[:, None], on_gpu).get(), expected), compare.__name__
    assert np.array_equal(cupy.isnan(on_gpu).get(), np.isnan(numbers))


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_a_child_that_is_forked_during_a_call_of_another_thread_does_not_hang(monkeypatch):
    in_call = threading.Event()

    def slow_call(*_):
        in_call.set()
        time.sleep(0.2)

    monkeypatch.setitem(linking.FUNCTIONS, "cudaDeviceSynchronize", slow_call)
    thread = threading.Thread(target=cupy.cuda.runtime.deviceSynchronize)
    thread.start()
    in_call.wait()
    child = os.fork()
    if not child:
        os._exit(0 if linking._lock.acquire(blocking=False) else 1)
    thread.join()
    assert os.waitpid(child, 0)[1] == 0
