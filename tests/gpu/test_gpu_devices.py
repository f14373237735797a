"""Arrays on a GPU that is not the current one, and a GPU whose memory is taken."""

from contextlib import contextmanager

import numpy as np
import pytest
from support import mock_cuda
from support.cases.foreign_arrays import ByDlpack, ByInterface
from support.cases.gpu_cases import assert_close, assert_lse_close, device_free, exact, qkv, sized
from support.mock_cuda.devices import device_at

import cqsa_arrays as cqsa
from cqsa_arrays.system.gpu_scope import to_host

cupy = pytest.importorskip("cupy")
pytestmark = [pytest.mark.usefixtures("gpu"), pytest.mark.mock_ci]
ARRAYS = qkv(1, 2, 70, 64, dtype="f2")
OUT, LSE = exact(*ARRAYS)


def on(device, *arrays):
    with cupy.cuda.Device(device):
        return [cupy.asarray(array) for array in arrays]


@pytest.fixture
def second(two_gpus):
    """``ARRAYS`` on GPU 1. GPU 0 is current, with a stream of the caller's, and must stay so."""
    with cupy.cuda.Device(0), cupy.cuda.Stream(non_blocking=True):
        yield on(1, *ARRAYS)
        assert cupy.cuda.Device().id == 0


@pytest.mark.parametrize("device", ["auto", "cuda", "cuda:1"])
def test_repeated_calls_stay_on_the_gpu_of_their_arrays(second, device):
    (given,) = on(1, np.zeros_like(ARRAYS[0]))
    mock_cuda.launches.clear()
    for out in (None, None, given, given):
        result = cqsa.attention(*second, device=device, out=out)
        assert result.device.id == 1
        assert_close(result, OUT)
    assert all(index == 1 for index, _ in mock_cuda.launches)


@pytest.mark.parametrize("wrap", [ByDlpack, ByInterface])
def test_arrays_of_other_libraries_stay_there_too(second, wrap):
    result = cqsa.attention(*map(wrap, second))
    assert getattr(result, "array", result).device.id == 1
    assert_close(result, OUT, "f2")


def test_statistics_stay_there(second):
    q, k, v = second
    lse = cqsa.log_sum_exp(q, k)
    first = cqsa.statistics(q, k[:, :, :30], v[:, :, :30])
    assert lse.device.id == 1
    assert_lse_close(to_host(lse), LSE)
    for device in (1, 0):
        rest = cqsa.statistics(*on(device, ARRAYS[0], *(array[:, :, 30:] for array in ARRAYS[1:])))
        both = cqsa.merge(first, rest)
        assert {part.device.id for part in (both.acc, both.output(), both.lse(), both.saw_no_key)} == {1}
        assert_close(both.output(), OUT, "f2")
    with pytest.raises(cqsa.ArgumentError, match="which does not fit acc"):
        cqsa.BlockStatistics(first.acc, rest.m, rest.l)
    with pytest.raises(cqsa.ArgumentError, match="expected an array of cupy on cuda:1"):
        first.lse(out=rest.m)


def test_out_decides_and_inputs_are_copied_to_it(second):
    for _ in range(2):
        (out,) = on(0, np.zeros_like(ARRAYS[0]))
        assert cqsa.attention(*second, out=out) is out
        assert_close(out, OUT)


def test_several_batch_axes_and_a_durable_job(second, tmp_path):
    assert_close(cqsa.attention(*(array.reshape(2, 1, 1, 70, 64) for array in second)), OUT.reshape(2, 1, 1, 70, 64))
    assert_close(cqsa.attention(*second, out=tmp_path / "out.h5", options=cqsa.Options(durable=True))[...], OUT)


@pytest.mark.parametrize("wrap", [lambda array: array, ByDlpack, ByInterface], ids=["cupy", "dlpack", "interface"])
@pytest.mark.parametrize(
    ("make", "values"),
    [
        (lambda blocks: cqsa.block_sparse(blocks, 35), np.tri(2, dtype=bool)),
        (cqsa.segments, np.arange(70) // 30),
        (cqsa.lengths, np.array([5, 9])),
        (cqsa.causal, np.array([5, 9])),
        (cqsa.alibi, np.array([0.5, 0.25])),
        (cqsa.gaussian, np.array([0.5, 0.25])),
        (lambda scale: cqsa.plan(*ARRAYS, scale=scale).problem.attention, np.array([0.5, 0.25])),
    ],
    ids=["blocks", "segments", "lengths", "offsets", "slopes", "bandwidths", "scales"],
)
def test_numbers_of_masks_and_scores_may_be_on_a_gpu(second, make, values, wrap):
    assert make(wrap(*on(1, values))).to_dict() == make(values).to_dict()


@contextmanager
def full_device(pool, spare_bytes=0):
    """Yield a list of blocks of ``pool`` that leave only ``spare_bytes`` free, largest first."""
    spare = cupy.cuda.Memory(spare_bytes)
    blocks, size = [], device_free()
    while size := min(size, max(cupy.cuda.runtime.memGetInfo()[0], pool.free_bytes())) // 512 * 512:
        try:
            blocks.append(pool.malloc(size))
        except MemoryError:
            size //= 2
    del spare
    try:
        yield blocks
    finally:
        blocks.clear()
        pool.free_all_blocks()


@pytest.mark.parametrize("own_pool", [False, True])
@pytest.mark.parametrize("split", [False, True], ids=["whole block", "split block"])
@pytest.mark.whole_gpu
def test_idle_memory_of_a_pool_is_used(own_pool, split):
    spare_bytes = sized(32 << 20, 0)  # a real driver needs memory for each stream
    arrays, call = qkv(1, 2, sized(1 << 17, 70), 64, dtype="f2"), {"device": "cuda:0"}
    assert cqsa.plan(*arrays, **call).memory_bytes > spare_bytes
    expected = cqsa.attention(*arrays, **call)
    pool = cupy.cuda.MemoryPool() if own_pool else cupy.get_default_memory_pool()
    with cupy.cuda.using_allocator(pool.malloc), full_device(pool, spare_bytes) as blocks:
        del blocks[0]
        blocks += [pool.malloc(512)] * split
        assert np.array_equal(cqsa.attention(*arrays, **call), expected)


@pytest.mark.whole_gpu
@pytest.mark.parametrize("reserved_bytes", [0, 3 << 20] if mock_cuda.enabled() else [None])
def test_no_room_for_a_result(monkeypatch, reserved_bytes):
    if mock_cuda.enabled():
        monkeypatch.setattr(device_at(0), "reserved_bytes", reserved_bytes)
    q, k, v = on(0, *qkv(1, 2, 71, 64, dtype="f2"))
    kept = cqsa.attention(q, k, v), cqsa.statistics(q, k, v)
    calls = (
        lambda: cqsa.attention(q, k, v),  # a repeated call
        lambda: cqsa.attention(q, k, v, scale=0.3),
        lambda: cqsa.statistics(q, k, v),
        lambda: cqsa.merge(kept[1], kept[1]),
    )
    with full_device(cupy.get_default_memory_pool()):
        for call in calls:
            with pytest.raises(cqsa.DeviceError, match=r"cuda:0 has no room for the result.*Free memory") as caught:
                call()
            assert isinstance(caught.value, MemoryError)
        # A real driver may already refuse the first stream.
        refusal = sized("out of memory|", "") + "No smaller plan fits.*Free memory there"
        if reserved_bytes:
            refusal = f"takes 2 MiB in the driver's pages. The device has 3 MiB free, but.*{refusal}"
        with pytest.raises(sized(cqsa.CqsaError, cqsa.BudgetError), match=refusal):
            cqsa.attention(*ARRAYS, device="cuda:0")
    assert_close(cqsa.attention(q, k, v), exact(q, k, v)[0])
