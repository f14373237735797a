"""Repeated whole calls replay their launches: with the same results, the same work, and little Python."""

import gc
import weakref
from unittest import mock

import numpy as np
import pytest
from support.call_sequences import OPERATIONS, Loop, assert_cache_changes_nothing, empty_caches
from support.cases.gpu_cases import normal, sized
from support.whole_calls import assert_same_both_ways, by_executor, described, operation_calls

import cqsa_arrays as cqsa

cupy = pytest.importorskip("cupy", reason="CuPy is not installed")
pytestmark = pytest.mark.usefixtures("gpu")


@pytest.fixture(autouse=True)
def empty_cache():
    with empty_caches():
        yield


@pytest.fixture
def replays():
    from cqsa_arrays.kernels.cuda.recording import Recording

    with mock.patch.object(Recording, "replay", autospec=True, side_effect=Recording.replay) as counted:
        yield counted


@pytest.mark.mock_ci(cases="attention|gradients with forward|linear_attention|rotary|linear")
@pytest.mark.parametrize("operation", OPERATIONS)
def test_sequences_of_calls_have_the_results_and_errors_of_an_empty_cache(operation, replays) -> None:
    # The mock compiles and tests a kernel for each type, bias and kind of mask array, which takes seconds.
    few_kernels = {"masks": ("none", "causal", "lengths", "two layers"), "biases": ("none",), "dtypes": ("f2",)}
    loop = Loop(operation, OPERATIONS.index(operation), cupy, **sized({}, few_kernels))
    reached = assert_cache_changes_nothing(loop, steps=sized(200, 25))
    assert reached["cached"] > 10
    assert replays.call_count > 3


@pytest.mark.parametrize("operation", ["attention", "gradients", "top_k"])
def test_sequences_of_calls_with_all_masks_biases_and_types(operation, replays) -> None:
    assert_cache_changes_nothing(Loop(operation, 99, cupy), steps=sized(200, 60))
    assert replays.call_count > 3


def all_calls():
    """The calls of every operation, and those of attention whose launches differ."""
    q, k = (cupy.asarray(normal(1, 2, tokens, 32, dtype="f2")) for tokens in (3, 1600))
    x = cupy.asarray(normal(1, 1, 200, 64, dtype="f2"))
    short = k[:, :, :40]
    return operation_calls("f2", cupy.asarray) | {
        "tensor maps": (cqsa.attention, (x, x[:, :, :70], x[:, :, 70:140]), {"causal": True}),
        "divided keys": (cqsa.attention, (q, k, k), {}),
        "two layers": (
            cqsa.attention,
            (q, short, short),
            {"mask": cqsa.window(1, 0, offset=9) | cqsa.global_tokens(2)},
        ),
        "alibi": (cqsa.statistics, (q, short, short), {"bias": cqsa.alibi([0.5, 0.25])}),
        "host mask": (cqsa.attention, (q, short, short), {"mask": np.arange(40) % 3 > 0}),
        "labels": (cqsa.attention, (x, x, x), {"mask": cqsa.segments(np.arange(200) % 3)}),
        "blocks": (cqsa.attention_backward, (x, x, x, x), {"mask": cqsa.block_sparse(np.eye(10)[::-1] > 0, 20)}),
    }


CALL_NAMES = *operation_calls(), "tensor maps", "divided keys", "two layers", "alibi", "host mask", "labels", "blocks"


@pytest.mark.mock_ci(cases="backward, out|top_k|feed_forward|tensor maps|divided keys|host mask|labels|blocks")
@pytest.mark.parametrize("name", CALL_NAMES)
def test_a_replay_on_other_arrays_has_the_bits_of_the_executor(name, replays) -> None:
    function, arguments, keywords = all_calls()[name]

    def moved(factor):
        return [factor * x if isinstance(x, cupy.ndarray) else x for x in arguments]

    kept = [moved(1), moved(2)]  # so that the third call has other addresses
    kept += [function(*arrays, **keywords) for arrays in kept]
    assert not replays.called
    result = described(function(*moved(-1), **keywords))
    assert replays.called
    with by_executor():
        assert result == described(function(*moved(-1), **keywords))


@pytest.mark.mock_ci
def test_arrays_that_overlapped_may_lie_elsewhere_in_the_next_call(replays) -> None:
    x = cupy.asarray(normal(1, 2, 60, 32, dtype="f2"))
    for _ in range(3):
        cqsa.attention(x[:, :, :3], x[:, :, :40], x[:, :, 8:48])
    assert replays.call_count == 1
    assert_same_both_ways(cqsa.attention, x[:, :, :3], x[:, :, 16:56], x[:, :, 8:48])


@pytest.mark.mock_ci
def test_a_recording_keeps_no_array_and_no_device_memory(replays) -> None:
    def loop():
        q, k = (cupy.asarray(normal(1, 2, tokens, 32, dtype="f2")) for tokens in (3, 1600))
        for _ in range(3):
            cqsa.attention(q, k, k, mask=mask)
        return weakref.ref(k)

    mask = cqsa.lengths(1599)
    pool = cupy.get_default_memory_pool()
    while gc.collect():  # some garbage of earlier tests takes a second collection
        pass
    before_bytes = pool.used_bytes()
    keys = loop()
    assert replays.called
    replays.reset_mock()
    gc.collect()
    assert keys() is None
    assert pool.used_bytes() == before_bytes


@pytest.mark.mock_ci
@pytest.mark.parametrize("function", [cqsa.log_sum_exp, cqsa.column_sums])
def test_the_tiles_of_a_mask_end_with_their_call(function) -> None:
    x = cupy.asarray(normal(1, 1, 200, 64, dtype="f2"))
    pool = cupy.get_default_memory_pool()
    gc.collect()
    before_bytes = pool.used_bytes()
    function(x, x, mask=cqsa.segments(np.arange(200) % 3))
    assert pool.used_bytes() <= before_bytes


@pytest.mark.mock_ci
def test_large_recordings_share_a_limit(replays, monkeypatch) -> None:
    from cqsa_arrays.engine.cuda import replays as module

    # In a batch of one, all offsets would share a recording.
    q, k = (cupy.asarray(normal(2, 1, tokens, 32, dtype="f2")) for tokens in (3, 40))
    monkeypatch.setattr(module, "MAX_SMALL_BYTES", 0)
    monkeypatch.setattr(module, "MAX_LARGE_BYTES", 8000)  # for two launches
    for offset in (0, 0, 1, 1, 2, 2, 2, 1):
        cqsa.attention(q, k, k, mask=cqsa.causal(offset))
    assert replays.call_count == 2
    cqsa.attention(q, k, k, mask=cqsa.causal(0))
    assert replays.call_count == 2


@pytest.mark.mock_ci
def test_a_kernel_is_not_replayed_once_its_self_test_is_in_doubt(replays, monkeypatch) -> None:
    q, k = (cupy.asarray(normal(1, 2, tokens, 32, dtype="f2")) for tokens in (3, 40))
    for _ in range(2):
        cqsa.attention(q, k, k)
    monkeypatch.setattr("cqsa_arrays.engine.cuda.self_test._CLEARED", set())  # as after a failure
    cqsa.attention(q, k, k)
    assert not replays.called
