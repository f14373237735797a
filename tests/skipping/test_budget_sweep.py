"""Neither the budget nor the threads change the pairs of a call, and no budget makes its strips short."""

import os
from typing import NamedTuple

import numpy as np
import pytest
from support.cases.skipping_cases import RADIUS_FORMULAS, radius_score
from support.fresh_process import in_fresh_process
from support.peak import added_by, cache_kernels

import cqsa_arrays as cqsa
from cqsa_arrays.calls import skipping
from cqsa_arrays.skipping.search.strips import HeadStrips

MIB = 1 << 20
FLOOR_BYTES = 6 * MIB
# Below this, the bounds of two tables are coarser, and leave more pairs.
FLOOR_OF_TWO_TABLES_BYTES = 12 * MIB
# On average, a strip has at least the rows whose keys take this much.
STRIP_BYTES = 24 << 10


class Call(NamedTuple):
    function: str
    arrays: tuple
    arguments: dict

    def __call__(self, memory, threads, folder):
        options = cqsa.Options(threads=threads, overwrite=True, sync=False)
        out = os.path.join(folder, "out.h5")
        function = getattr(cqsa, self.function)
        return function(*self.arrays, **self.arguments, device="cpu", memory=memory, out=out, options=options)

    @property
    def size_bytes(self):
        return sum({id(array): array.nbytes for array in self.arrays}.values())

    @property
    def max_strips(self):
        q, *of_keys = self.arrays
        key_bytes = sum(array.shape[-1] * array.itemsize for array in of_keys)
        return 8 + q.size // q.shape[-1] * key_bytes // STRIP_BYTES


def drawn_call(seed, size_bytes):
    """Return a call whose keys and values take about ``size_bytes``."""
    rng = np.random.default_rng(seed)
    dtype = np.dtype(rng.choice(["float32", "float64"]))
    function = "log_sum_exp" if rng.integers(4) == 3 else "attention"
    dim = int(rng.integers(2, 4))
    value_dim = 0 if function == "log_sum_exp" else int(rng.choice([1, 3, 12]))
    keys = size_bytes // ((dim + value_dim) * dtype.itemsize)
    k = (rng.random((keys, dim)) * keys ** (1 / dim)).astype(dtype)
    is_square = rng.random() < 0.6
    heads = 1 if is_square else int(rng.choice([1, 2]))
    q = k if is_square else (rng.random((heads, keys // 4, dim)) * keys ** (1 / dim)).astype(dtype)
    arguments = {"score": cqsa.gaussian(0.15)}
    if rng.random() < 0.5:
        arguments["bias"] = rng.uniform(-2, 2, keys).astype(dtype)
    match rng.integers(4):
        case 0:
            arguments["mask"] = rng.random(keys if is_square else (heads, 1, keys)) < 0.8
        case 1 if is_square:
            arguments["mask"] = ~cqsa.window(0, 0)
        case 2 if is_square:
            arguments["mask"] = cqsa.segments(np.arange(keys) * 5 // keys)
    values = [rng.uniform(1, 2, (keys, value_dim)).astype(dtype)] if value_dim else []
    return Call(function, (q, k, *values), arguments)


def call_with_radii(seed, points):
    """Return a call with a radius for each query, each key or both, by turns."""
    rng = np.random.default_rng(seed)
    dtype = rng.choice(["float32", "float64"])
    dim = int(rng.integers(2, 4))
    x = (rng.random((points, dim)) * points ** (1 / dim)).astype(dtype)
    radii = rng.uniform(1, rng.choice([1.5, 4]), points)
    score = radius_score(RADIUS_FORMULAS["guarded"], *[(radii, None), (None, radii), (radii, radii)][seed % 3])
    if seed % 2:
        return Call("attention", (x, x, rng.uniform(1, 2, (points, 3)).astype(dtype)), {"score": score})
    return Call("log_sum_exp", (x, x), {"score": score})


class Outcome(NamedTuple):
    pairs: int
    checksum: int  # of the order and the runs
    strips: int
    tiles: int
    result: np.ndarray


@pytest.fixture
def outcome_of(monkeypatch, tmp_path):
    """Return a function that makes a call in a budget, and fails if that call computes all pairs."""
    plans = []
    strips = []
    with_verdict = skipping.with_verdict
    strip = HeadStrips.strip

    def planned(*arguments):
        job = with_verdict(*arguments)
        plans.append(job.plan)
        return job

    def outcome(call, memory, threads):
        strips.clear()
        result = call(memory, threads, tmp_path)
        [plan] = plans
        plans.clear()
        assert plan.memory_bytes <= memory
        checksum = plan.problem.skipping.checksum
        return Outcome(plan.problem.pairs, checksum, len(strips), plan.chosen.query_parts, np.array(result[...]))

    monkeypatch.setattr(skipping, "with_verdict", planned)
    monkeypatch.setattr(HeadStrips, "strip", lambda *arguments: strips.append(None) or strip(*arguments))
    return outcome


def assert_no_cliff(outcome_of, call, budgets, rng):
    ample = outcome_of(call, 1 << 30, 1)
    assert not ample.strips
    most_strips = 0
    for memory, threads in zip(
        budgets, np.resize(rng.permutation([1, 16, 2, 8, 1, 3, 12, 5]), len(budgets)), strict=True
    ):
        case = f"{memory / MIB:.2f} MiB, {threads} threads"
        tight = outcome_of(call, int(memory), int(threads))
        assert (tight.pairs, tight.checksum) == (ample.pairs, ample.checksum), case
        assert max(tight.strips, tight.tiles) <= call.max_strips, case
        np.testing.assert_allclose(tight.result, ample.result, rtol=1e-4, atol=1e-4, err_msg=case)
        most_strips = max(most_strips, tight.strips)
    assert most_strips


def test_a_short_sweep_of_budgets_and_threads(outcome_of):
    rng = np.random.default_rng(0)
    x = (rng.random((40_000, 2)) * 200).astype("float32")
    v = rng.uniform(1, 2, (len(x), 12)).astype("float32")
    call = Call("attention", (x, x, v), {"score": cqsa.gaussian(0.15), "bias": v[:, 0].copy()})
    assert_no_cliff(outcome_of, call, np.arange(6, 10, 0.5) * MIB, rng)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_a_sweep_of_budgets_and_threads(outcome_of, seed):
    rng = np.random.default_rng(seed)
    call = drawn_call(seed, int(rng.uniform(2, 4) * MIB))
    assert_no_cliff(outcome_of, call, np.geomspace(FLOOR_BYTES, 20 * MIB, 16), rng)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_a_sweep_with_radii(outcome_of, seed):
    floor_bytes = FLOOR_OF_TWO_TABLES_BYTES if seed % 3 == 2 else FLOOR_BYTES
    budgets = np.geomspace(floor_bytes, floor_bytes + 16 * MIB, 6)
    assert_no_cliff(outcome_of, call_with_radii(seed, 150_000), budgets, np.random.default_rng(seed))


@pytest.mark.slow
def test_two_tables_sort_from_the_floor_on(outcome_of, tmp_path):
    rng = np.random.default_rng(0)
    x = (rng.random((300_000, 2)) * 548).astype("float32")
    h = cqsa.table(4 * 10 ** -rng.random(len(x)))

    def score(squared_distance, query, key):
        return np.log(np.maximum(1 - squared_distance / ((h[query] + h[key]) / 2) ** 2, 0))

    call = Call("log_sum_exp", (x, x), {"score": score})
    ample = outcome_of(call, 1 << 30, 1)
    for memory in (FLOOR_BYTES, 12 * MIB):
        [plan] = cqsa.log_sum_exp.plan(x, x, score=score, device="cpu", memory=memory, out=tmp_path / "planned.h5")
        assert "sorted in space" in plan.may_skip  # all pairs would take minutes
        tight = outcome_of(call, memory, 2)
        assert tight.pairs < 1.5 * ample.pairs
        np.testing.assert_allclose(tight.result, ample.result, atol=1e-5)


@pytest.mark.slow
def test_threads_that_barely_fit_leave_long_tiles_and_the_same_bits(outcome_of):
    rng = np.random.default_rng(0)
    x = (rng.random((150_000, 2)) * 387).astype("float32")
    call = Call("attention", (x, x, rng.standard_normal((len(x), 1), "float32")), {"score": cqsa.gaussian(0.3)})
    ample = outcome_of(call, 1 << 30, 1)
    for mib in np.arange(10.5, 15.5, 0.5):  # a further thread just fits in some of these
        tight = outcome_of(call, int(mib * MIB), 8)
        assert not tight.strips
        assert tight.tiles <= call.max_strips
        np.testing.assert_array_equal(tight.result, ample.result)


def peak_bytes(seed, memory, threads, folder):
    call = drawn_call(seed, 4 * MIB)
    call(1 << 30, threads, folder)  # loads the kernels; a call of another size may draw other ones
    return added_by(call, memory, threads, folder)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "mib", "threads"), [(0, 6, 1), (1, 8, 16), (2, 10, 2), (3, 12, 8), (4, 15, 16)])
def test_the_peak_is_within_the_budget(tmp_path, seed, mib, threads):
    cache_kernels()
    assert in_fresh_process(peak_bytes, seed, mib * MIB, threads, str(tmp_path)) <= mib * MIB


def peak_bytes_with_radii(seed, memory, threads, folder):
    call_with_radii(seed, 100_000)(memory, threads, folder)  # loads the kernels
    return added_by(call_with_radii(seed, 600_000), memory, threads, folder)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "mib", "threads"), [(1, 6, 1), (2, 6, 1), (2, 12, 8)])
def test_the_peak_with_radii_is_within_the_budget(tmp_path, seed, mib, threads):
    cache_kernels()
    assert in_fresh_process(peak_bytes_with_radii, seed, mib * MIB, threads, str(tmp_path)) <= mib * MIB
