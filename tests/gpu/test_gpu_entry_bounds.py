"""New lengths or offsets of batch entries are an input of the replay, and give the outcome of an empty cache."""

import gc
import weakref
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import numpy as np
import pytest
from support.call_sequences import empty_caches
from support.cases.gpu_cases import normal, sized
from support.whole_calls import by_executor, described

import cqsa_arrays as cqsa
from cqsa_arrays.system.caches import clear_plan_caches

cupy = pytest.importorskip("cupy", reason="CuPy is not installed")
pytestmark = pytest.mark.usefixtures("gpu")

BATCH, ROWS, KEYS = 3, 2, 40
# The keywords of a call, from a number for each batch entry.
MASKS = {
    "lengths": lambda n: {"mask": cqsa.lengths(n)},
    "padded queries": lambda n: {"mask": cqsa.lengths(n, n % ROWS + 1)},
    "offsets": lambda n: {"mask": cqsa.causal(n - 2)},
    "windows": lambda n: {"mask": cqsa.window(5, 1, offset=n - 3)},
    "offsets and lengths": lambda n: {"mask": cqsa.causal(n[::-1]) & cqsa.lengths(n)},
    "causal lengths": lambda n: {"mask": cqsa.lengths(n), "causal": True},
}
# The first call is checked, the second makes the shared step, and the third records it.
CALLS_BEFORE_REPLAY = 3


@pytest.fixture(autouse=True)
def empty_cache():
    with empty_caches():
        yield


@pytest.fixture
def replays():
    from cqsa_arrays.kernels.cuda.recording import Recording

    with mock.patch.object(Recording, "replay", autospec=True, side_effect=Recording.replay) as counted:
        yield counted


def inputs(rows=ROWS, keys=KEYS, batch=BATCH):
    return [cupy.asarray(normal(batch, 2, tokens, 32, dtype="f2")) for tokens in (rows, keys, keys)]


def outcome(function, *arrays, **keywords):
    try:
        return described(function(*arrays, **keywords))
    except cqsa.CqsaError as error:
        return f"{type(error).__name__}: {error}"


def outcome_of_executor(function, *arrays, **keywords):
    with empty_caches(), by_executor():
        return outcome(function, *arrays, **keywords)


def warm_up(function, *arrays, **keywords):
    for step in range(CALLS_BEFORE_REPLAY):
        function(*arrays, mask=cqsa.lengths([step + 1, 7, 9]), **keywords)


@pytest.mark.mock_ci
@pytest.mark.parametrize("name", MASKS)
def test_new_masks_are_replayed_with_the_bits_of_the_executor(name, replays):
    arrays = inputs()
    for numbers in np.random.default_rng(0).integers(4, KEYS, (CALLS_BEFORE_REPLAY + 2, BATCH)):
        result = outcome(cqsa.attention, *arrays, **MASKS[name](numbers))
        assert result == outcome_of_executor(cqsa.attention, *arrays, **MASKS[name](numbers))
    assert replays.call_count == 2


@pytest.mark.mock_ci
@pytest.mark.parametrize("name", MASKS)
def test_a_batch_of_one_is_replayed_too(name, replays):
    arrays = inputs(batch=1)
    for numbers in np.arange(10, 10 + CALLS_BEFORE_REPLAY + 2)[:, None]:
        result = outcome(cqsa.attention, *arrays, **MASKS[name](numbers))
        assert result == outcome_of_executor(cqsa.attention, *arrays, **MASKS[name](numbers))
    assert replays.call_count == 2
    for mask in (cqsa.lengths(KEYS + 1), cqsa.lengths(0), cqsa.causal(-ROWS), cqsa.lengths([5, 6])):
        assert outcome(cqsa.attention, *arrays, mask=mask) == outcome_of_executor(cqsa.attention, *arrays, mask=mask)


@pytest.mark.mock_ci
def test_a_mask_for_all_entries_does_not_get_the_step_of_their_own():
    arrays = inputs()
    warm_up(cqsa.attention, *arrays)
    mask = cqsa.lengths(5)
    assert outcome(cqsa.attention, *arrays, mask=mask) == outcome_of_executor(cqsa.attention, *arrays, mask=mask)


@pytest.mark.mock_ci
def test_a_new_offset_of_one_sequence_can_be_captured():
    arrays = inputs(batch=1)
    for offset in range(CALLS_BEFORE_REPLAY + 1):
        expected = cqsa.attention(*arrays, mask=cqsa.causal(offset))
    out = cupy.zeros_like(expected)
    for offset in range(CALLS_BEFORE_REPLAY + 1):
        cqsa.attention(*arrays, mask=cqsa.causal(offset), out=out)
    out[...] = 0
    cupy.cuda.get_current_stream().synchronize()
    with cupy.cuda.Stream(non_blocking=True) as stream:
        stream.begin_capture()
        cqsa.attention(*arrays, mask=cqsa.causal(CALLS_BEFORE_REPLAY), out=out)
        stream.end_capture().launch(stream)
        stream.synchronize()
    assert described(out) == described(expected)


@pytest.mark.mock_ci(cases="divided keys|statistics|alibi")
@pytest.mark.parametrize("name", ["divided keys", "many rows", "statistics", "log_sum_exp", "alibi", "bias array"])
def test_other_launches_take_new_lengths(name, replays):
    function, arrays, keywords = {
        "divided keys": (cqsa.attention, inputs(keys=1600), {}),
        "many rows": (cqsa.attention, inputs(rows=200), {}),
        "statistics": (cqsa.statistics, inputs(), {}),
        "log_sum_exp": (cqsa.log_sum_exp, inputs()[:2], {}),
        "alibi": (cqsa.attention, inputs(), {"bias": cqsa.alibi([0.5, 0.25])}),
        "bias array": (cqsa.attention, inputs(), {"bias": normal(ROWS, KEYS, dtype="f2")}),
    }[name]
    warm_up(function, *arrays, **keywords)
    mask = cqsa.lengths([arrays[1].shape[2], 0, 33])
    result = outcome(function, *arrays, mask=mask, **keywords)
    assert replays.call_count == 1
    assert result == outcome_of_executor(function, *arrays, mask=mask, **keywords)


@pytest.mark.mock_ci
def test_drawn_masks_have_the_results_and_errors_of_an_empty_cache(replays):
    rng = np.random.default_rng(1)
    arrays = inputs()
    errors = 0
    keywords = {}
    for _ in range(sized(300, 60)):
        if not keywords or rng.random() < 0.8:  # else the next layer uses the same mask
            numbers = rng.integers(0, rng.choice([1, KEYS, KEYS, KEYS, 2 * KEYS]), BATCH + (rng.random() < 0.1))
            keywords = MASKS[rng.choice(list(MASKS))](numbers)
        result = outcome(cqsa.attention, *arrays, **keywords)
        with empty_caches():
            assert result == outcome(cqsa.attention, *arrays, **keywords)
        errors += isinstance(result, str)
    assert errors > 5
    assert replays.call_count > 15


@pytest.mark.mock_ci
def test_distances_keep_the_padded_queries_of_each_mask():
    arrays = [array.astype("f4") for array in inputs()]
    for step in range(CALLS_BEFORE_REPLAY + 1):
        keywords = {"mask": cqsa.lengths([0, 7, 9], [step % 3, 2, 1]), "score": cqsa.gaussian(3.0)}
        assert outcome(cqsa.attention, *arrays, **keywords) == outcome_of_executor(cqsa.attention, *arrays, **keywords)


@pytest.mark.mock_ci
def test_statistics_remember_their_own_mask():
    q, k, v = inputs()
    warm_up(cqsa.statistics, q, k, v)
    forward = cqsa.statistics(q, k, v, mask=cqsa.lengths([30, 20, 10]))
    with empty_caches():
        uncached = cqsa.statistics(q, k, v, mask=cqsa.lengths([30, 20, 10]))
    for lengths in ([30, 20, 10], [2, 7, 9]):
        mask = cqsa.lengths(lengths)
        result = outcome(cqsa.attention_backward, q, k, v, q, forward=forward, mask=mask)
        assert result == outcome(cqsa.attention_backward, q, k, v, q, forward=uncached, mask=mask)
        assert isinstance(result, str) == (lengths == [2, 7, 9])


@pytest.mark.mock_ci
def test_threads_run_ahead_of_their_streams_while_the_lengths_change(replays, no_race):
    arrays = inputs()
    warm_up(cqsa.attention, *arrays)
    all_lengths = np.random.default_rng(2).integers(1, KEYS, (3, 4, BATCH))
    cupy.cuda.get_current_stream().synchronize()

    def decode(steps):
        lengths = np.empty(BATCH, np.int64)
        results = []
        with cupy.cuda.Stream(non_blocking=True):
            for step in steps:
                lengths[:] = step
                results.append(cqsa.attention(*arrays, mask=cqsa.lengths(lengths)))
            lengths[:] = 0
            return [described(result) for result in results]

    with ThreadPoolExecutor(3) as pool:
        results = [result for of_thread in pool.map(decode, all_lengths) for result in of_thread]
    assert replays.call_count == len(results)
    masks = map(cqsa.lengths, all_lengths.reshape(-1, BATCH))
    assert results == [outcome_of_executor(cqsa.attention, *arrays, mask=mask) for mask in masks]


@pytest.mark.mock_ci
def test_a_capture_is_refused_as_with_an_empty_cache():
    arrays = inputs()
    warm_up(cqsa.attention, *arrays)
    with cupy.cuda.Stream(non_blocking=True) as stream:
        stream.begin_capture()
        try:
            result = outcome(cqsa.attention, *arrays, mask=cqsa.lengths([3, 4, 5]))
            with empty_caches():
                expected = outcome(cqsa.attention, *arrays, mask=cqsa.lengths([3, 4, 5]))
        finally:
            stream.end_capture()
    assert "cannot be captured" in result
    assert result == expected


@pytest.mark.mock_ci
def test_the_shared_step_keeps_no_mask_and_no_device_memory(replays):
    arrays = inputs()
    pool = cupy.get_default_memory_pool()
    while gc.collect():  # some garbage of earlier tests takes a second collection
        pass
    before_bytes = pool.used_bytes()
    references = []
    for step in range(CALLS_BEFORE_REPLAY + 1):
        lengths = np.array([step + 1, 7, 9])
        mask = cqsa.lengths(lengths)
        cqsa.attention(*arrays, mask=mask)
        references += weakref.ref(lengths), weakref.ref(mask), weakref.ref(mask.limits.keys)
    del lengths, mask
    assert replays.called
    replays.reset_mock()
    clear_plan_caches()  # they keep the last few masks
    gc.collect()
    assert [reference() for reference in references] == [None] * len(references)
    assert pool.used_bytes() == before_bytes


@pytest.mark.mock_ci
@pytest.mark.parametrize("name", ["lengths", "offsets"])
def test_the_keys_may_grow_with_the_masks(name):
    q, k, v = inputs()
    for keys in range(KEYS - 4, KEYS):
        arrays = q, k[:, :, :keys], v[:, :, :keys]
        keywords = MASKS[name](np.array([keys, 7, keys - 9]))
        for _ in range(CALLS_BEFORE_REPLAY):  # the layers of a model
            result = outcome(cqsa.attention, *arrays, **keywords)
        assert result == outcome_of_executor(cqsa.attention, *arrays, **keywords)
