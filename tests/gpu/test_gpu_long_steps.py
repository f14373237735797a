"""The keys of a long step go to several launches. The limit is lowered here, so that small steps are long."""

import os

import h5py
import numpy as np
import pytest
from support.cases.gpu_cases import host, normal

import cqsa_arrays as cqsa
from cqsa_arrays.engine.pace import Pace
from cqsa_arrays.kernels.cuda.call import CALL
from cqsa_arrays.kernels.cuda.parts import key_count
from cqsa_arrays.planner import launches
from cqsa_arrays.system.caches import clear_plan_caches

cupy = pytest.importorskip("cupy")
pytestmark = pytest.mark.usefixtures("gpu")
LIMIT = 128
TOKENS = 2 * 256 + 129  # three chunks, of which the last ends in a piece of one key
DIM = 16


@pytest.fixture
def launched_keys(monkeypatch):
    """Lower the limit. Return a list that collects the keys of each launch that has some, except in self-tests."""
    from cqsa_arrays.engine.cuda import self_test
    from cqsa_arrays.kernels.cuda import recording

    counts = []
    launch = recording.launch
    run_trial = self_test._run_trial

    def counted_launch(function, blocks, threads, arguments, *others):
        if arguments[0].dtype == CALL and key_count(arguments[0]):
            counts.append(key_count(arguments[0]))
        launch(function, blocks, threads, arguments, *others)

    def uncounted_trial(*arguments):
        before = len(counts)
        is_conclusive = run_trial(*arguments)
        del counts[before:]
        return is_conclusive

    monkeypatch.setattr(recording, "launch", counted_launch)
    monkeypatch.setattr(self_test, "_run_trial", uncounted_trial)
    monkeypatch.setattr(launches, "_keys_of_wave", lambda problem, gpu, is_full: LIMIT)
    clear_plan_caches()
    yield counts
    clear_plan_caches()


def inputs(dtype="f4", value_dim=DIM):
    """Return q, k and v, with two query heads for one key head."""
    shapes = (2, TOKENS, DIM), (1, TOKENS, DIM), (1, TOKENS, value_dim)
    return [normal(1, *shape, dtype=dtype, seed=seed) for seed, shape in enumerate(shapes)]


def booleans(*shape):
    return np.random.default_rng(5).random(shape) < 0.5


KEYWORDS = {
    "plain": dict,
    "causal": lambda: {"causal": True},
    "layers": lambda: {"mask": cqsa.window(20, 20) | cqsa.global_tokens(3)},
    "rows without keys": lambda: {"mask": cqsa.causal(-300)},
    "bounds": lambda: {"mask": cqsa.segments(np.arange(TOKENS) // 300), "bias": cqsa.alibi([0.02, 0.01])},
    "arrays": lambda: {"mask": booleans(TOKENS, TOKENS), "bias": normal(2, TOKENS, TOKENS)},
    "key mask": lambda: {"mask": booleans(1, TOKENS)},
    "tiles": lambda: {"mask": cqsa.block_sparse(booleans(41, 41), 16) & booleans(1, TOKENS)},
}
OPERATIONS = {
    "attention": cqsa.attention,
    "log_sum_exp": lambda q, k, v, **keywords: cqsa.log_sum_exp(q, k, **keywords),
    "backward": lambda q, k, v, **keywords: cqsa.attention_backward(q, k, v, q, **keywords),
    "column_sums": lambda q, k, v, **keywords: cqsa.column_sums(q, k, **keywords),
    "top_k": lambda q, k, v, **keywords: cqsa.top_k(q, k, 5, **keywords),
}


def assert_like_cpu(operation, arrays, options, tolerance=3e-5, **keywords):
    results = operation(*arrays, device="cuda:0", options=options, **keywords)
    expected = operation(*map(host, arrays), device="cpu", **keywords)
    pairs = zip(results, expected, strict=True) if isinstance(results, tuple) else [(results, expected)]
    for result, wanted in pairs:
        np.testing.assert_allclose(host(result), wanted, rtol=tolerance, atol=tolerance)


@pytest.mark.mock_ci(cases="attention-layers|backward-arrays")
@pytest.mark.parametrize("case", KEYWORDS)
@pytest.mark.parametrize("name", OPERATIONS)
def test_no_launch_exceeds_the_limit(launched_keys, name, case):
    assert_like_cpu(OPERATIONS[name], inputs(), cqsa.Options(chunks=3), **KEYWORDS[case]())
    assert max(launched_keys) == LIMIT


@pytest.mark.mock_ci(cases="f2-.*")
@pytest.mark.parametrize(("dtype", "tolerance"), [("f2", 2e-3), ("f8", 1e-12)])
def test_a_single_chunk_takes_each_key_once(launched_keys, dtype, tolerance):
    assert_like_cpu(cqsa.attention, inputs(dtype), cqsa.Options(chunks=1), tolerance)
    assert set(launched_keys) == {LIMIT, 1}
    assert launched_keys.count(LIMIT) == 5 * launched_keys.count(1)


def test_slices_of_long_values(launched_keys):
    q, k, v = inputs(value_dim=300)
    assert_like_cpu(cqsa.attention, (q[:, :1, :40], k, v), cqsa.Options(chunks=1))
    assert max(launched_keys) == LIMIT


@pytest.mark.parametrize("name", ["attention", "top_k"])
def test_few_rows_whose_keys_are_divided_among_thread_blocks(launched_keys, monkeypatch, name):
    monkeypatch.setattr(launches, "_keys_of_wave", lambda problem, gpu, is_full: 2048)
    arrays = [cupy.asarray(normal(1, 1, tokens, DIM, seed=seed)) for seed, tokens in enumerate((2, 5000, 5000))]
    assert_like_cpu(OPERATIONS[name], arrays, cqsa.Options(chunks=1))
    assert max(launched_keys) == 2048


def test_a_large_window_in_a_grid(launched_keys):
    x = normal(24 * 24, 2)
    keywords = {"mask": cqsa.grid_window((24, 24), 15)}
    assert "window.cu" in cqsa.plan(x, x, x, device="cuda:0", **keywords).arithmetic
    assert_like_cpu(cqsa.attention, (x, x, x), cqsa.Options(chunks=1), **keywords)
    assert max(launched_keys) == LIMIT


def test_a_budget_without_room_for_states_keeps_one_long_launch(launched_keys):
    arrays = [cupy.asarray(array) for array in inputs("f2")]
    result = cqsa.attention(*arrays, memory=1024, options=cqsa.Options(chunks=1))
    assert set(launched_keys) == {TOKENS}
    np.testing.assert_allclose(result.get(), cqsa.attention(*inputs("f2"), device="cpu"), atol=2e-3)


@pytest.mark.mock_ci(cases="attention")
@pytest.mark.parametrize("name", ["attention", "backward"])
def test_the_bits_do_not_depend_on_the_parts(launched_keys, monkeypatch, folder, name):
    def stored_bits():
        launched_keys.clear()
        options = cqsa.Options(chunks=1)
        OPERATIONS[name](*inputs(), device="cuda:0", out="out.h5", options=options, **KEYWORDS["layers"]())
        with h5py.File("out.h5") as file:
            bits = {key: array[...].tobytes() for key, array in file.items()}
        os.remove("out.h5")
        return bits

    monkeypatch.setattr(Pace, "rows", lambda pace, work: len(work.rows))
    in_one_part = stored_bits()
    launches_of_one_part = len(launched_keys)
    monkeypatch.setattr(Pace, "rows", lambda pace, work: 256)
    assert stored_bits() == in_one_part
    # Three parts, of which the later ones leave out the keys that their rows do not see.
    assert launches_of_one_part < len(launched_keys) < 3 * launches_of_one_part
