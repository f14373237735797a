"""Patches that a GPU makes from boxes of cells have the bits of those that the host makes."""

from contextlib import closing

import numpy as np
import pytest
from support import mock_cuda
from support.cases.device_patch_cases import (
    check_job,
    check_random_slots,
    check_resumed_job,
    check_sliding_job,
    random_job,
)
from support.cases.gpu_cases import sized
from support.mock_cuda import memory
from support.mock_cuda.linking import FUNCTIONS

import cqsa_arrays as cqsa
from cqsa_arrays.planner import spare
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.system.workers import reusable_workers

pytestmark = pytest.mark.usefixtures("gpu", "no_race", "folder", "no_thread_is_left")


@pytest.mark.parametrize("seed", range(3))
def test_slots_have_the_bytes_of_the_host(seed):
    reached = check_random_slots(seed, sized(100, 15))
    assert min(reached.values()) >= 1, reached


@pytest.mark.mock_ci  # CuPy compiles its copy for each rank and size of elements
def test_slots_of_images_have_the_bytes_of_the_host():
    reached = check_random_slots(0, 15, max_rank=2, row_types=["float32"])
    assert min(reached.values()) >= 1, reached


@pytest.mark.mock_ci
@pytest.mark.parametrize("method", ["fill", "can_fill"])
def test_a_slot_is_overwritten_only_after_its_last_use(monkeypatch, method):
    """The mock runs that use only when something waits for it."""
    import cupy

    from cqsa_arrays.engine.cuda.arena import StagingPool
    from cqsa_arrays.engine.cuda.patches import DevicePatches
    from cqsa_arrays.engine.cuda.upload import Slot, UploadPipeline

    monkeypatch.setattr("cqsa_arrays.engine.cuda.patch_self_test._PASSED", set())
    rows = cqsa.patches(np.ones((6, 7), "f4"), 3)
    old_block = np.full(len(rows) * 9, 5, "f4")
    slot = Slot(cupy.asarray(old_block), cupy.cuda.Event(disable_timing=True))
    seen = cupy.empty_like(slot.memory)
    box = cupy.empty(4096, "u1")
    cupy.cuda.Device().synchronize()
    user, copy_stream = (cupy.cuda.Stream(non_blocking=True) for _ in range(2))
    seen.data.copy_from_device_async(slot.memory.data, seen.nbytes, user)
    with reusable_workers(2, "reader") as readers, closing(rows.source()) as source:
        upload = UploadPipeline(cupy.cuda.Device(), StagingPool(2, 1 << 20), copy_stream, None, readers, box=box)
        maker = DevicePatches(source, source.dtype, 14, upload)
        getattr(maker, method)(slot, (user.record(),), Range(0, len(rows)))
        slot.wait_enqueued()
        copy_stream.synchronize()
    user.synchronize()
    assert not np.array_equal(slot.memory.get(), old_block)
    np.testing.assert_array_equal(seen.get(), old_block)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.mock_ci(cases="1")
def test_resumed_jobs_keep_their_bits(seed):
    grid = [(1000,), (30, 33), (9, 10, 11), (31, 32)][seed]
    row_type = ["float64", "float32", "float32", "float16"][seed]
    job = random_job(np.random.default_rng(seed), grid, lanes=1 + seed % 2, row_type=row_type)
    check_resumed_job(job, 4096)


def test_a_sliding_job_keeps_its_bits():
    check_sliding_job(0, 4096)


@pytest.mark.usefixtures("two_gpus")
def test_each_gpu_has_its_own_box():
    check_job(random_job(np.random.default_rng(0), (30, 33), lanes=2, device=["cuda:0", "cuda:1"]), 2048)


@pytest.fixture
def uploads(monkeypatch):
    """The sizes of all copies to the GPU. The mock runs neither copies nor kernels."""
    if not mock_cuda.enabled():
        pytest.skip("needs the mock")
    sizes = []

    def count(to, to_pitch, source, pitch, width, height, kind, stream):
        if kind == memory._TO_DEVICE:
            sizes.append(width * height)

    monkeypatch.setattr("cqsa_arrays.engine.cuda.self_test._self_test", lambda *_: True)
    monkeypatch.setattr("cqsa_arrays.engine.cuda.patches.copy_passes", lambda *_: True)
    monkeypatch.setitem(FUNCTIONS, "cuLaunchKernel", lambda *_: None)
    monkeypatch.setattr(memory, "cudaMemcpy2DAsync", count)
    return sizes


def denoise(volume):
    rows, values = (cqsa.patches(volume, size, dtype="float32") for size in (3, 1))
    cqsa.attention(rows, rows, values, mask=cqsa.grid_window(volume.shape, 1), device="cuda:0", memory="256MiB")


@pytest.mark.mock_ci
@pytest.mark.parametrize("dtype", ["u2", "f4"])
def test_a_volume_is_uploaded_a_few_times_and_not_as_patches(uploads, dtype):
    volume = np.zeros((15, 250, 270), dtype)
    denoise(volume)
    assert 2 <= sum(uploads) / (4 * volume.size) <= 6


@pytest.mark.mock_ci
def test_without_a_box_the_host_cuts_its_patches_between_lines(uploads, monkeypatch):
    monkeypatch.setattr(spare, "MAX_BOX_BYTES", 0)
    volume = np.zeros((16, 256, 256), "u2")
    denoise(volume)
    of_patches = [size for size in uploads if size % 27 == 0]
    assert sum(of_patches) == 27 * 4 * volume.size
    assert len(of_patches) > len(volume)  # a staging buffer holds less than a plane
    assert all(size % (27 * 4 * 256) == 0 for size in of_patches)
