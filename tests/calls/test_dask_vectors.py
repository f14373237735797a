"""A call pages a long Dask mask or bias of the keys. One with a reduction is computed once, if it fits the budget."""

import threading

import dask
import numpy as np
import pandas as pd
import pytest
import xarray as xr
from support.cases.dense import dense
from support.cases.key_vector_calls import assert_close, exact_results
from support.fresh_process import in_fresh_process
from support.peak import added_by

import cqsa_arrays as cqsa
from cqsa_arrays.calls import prepare
from cqsa_arrays.calls.inputs.large_reads import with_reads
from cqsa_arrays.planner import enumeration
from cqsa_arrays.planner import key_vectors as planned_vectors
from cqsa_arrays.storage.libraries import key_vectors, recomputation

da = pytest.importorskip("dask.array")

KEYS = 2000
LONG = 1 << 22
OPERATIONS = ("attention", "log_sum_exp", "column_sums", "attention_backward")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(autouse=True)
def _no_sample(monkeypatch):
    """The function that counts reads is the user's, so a call would also compute a sample twice."""
    monkeypatch.setattr("cqsa_arrays.storage.libraries.changing_rows._compare_two_computes", lambda _: None)


@pytest.fixture
def short_pieces(monkeypatch):
    """Let vectors of ``KEYS`` count as long."""
    monkeypatch.setattr(key_vectors, "PIECE_KEYS", 100)
    monkeypatch.setattr(planned_vectors, "MAX_WHOLE_KEYS", 500)
    monkeypatch.setattr(enumeration, "KEY_BLOCK_TOKENS", 384)


class Weights:
    """Positive ``values``, and their Dask array ``lazy``, which counts its reads."""

    def __init__(self, rng, shape, chunk_keys=100):
        self.values = rng.random(shape) + 1
        self._sizes = []
        lazy = da.from_array(self.values, chunks=(*[1] * (len(shape) - 1), chunk_keys))
        self.lazy = lazy.map_blocks(self._counted, meta=np.empty((0,) * len(shape)), name=f"weights-{id(self)}")

    def _counted(self, block):
        self._sizes.append(block.size)
        return block

    @property
    def reads(self):
        return sum(self._sizes) / self.values.size


def log_shares(weights):
    return np.log(weights / weights.sum())


def is_heavy(weights):
    return weights > weights.mean()


def draw_inputs(rng, batch=1, heads=1, keys=KEYS):
    q = rng.standard_normal((batch, heads, 5, 2))
    k, v = rng.standard_normal((2, batch, heads, keys, 2))
    return q, k, v


def run(operation, q, k, v, **keywords):
    further = {"attention": [v], "attention_backward": [v, q]}.get(operation, [])
    result = getattr(cqsa, operation)(q, k, *further, device="cpu", **keywords)
    return [np.asarray(array) for array in (result if isinstance(result, tuple) else (result,))]


@pytest.mark.usefixtures("short_pieces")
@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("operation", OPERATIONS)
def test_all_passes_lanes_and_hashes_share_one_computation(operation, durable, caplog):
    rng = np.random.default_rng(0)
    q, k, v = draw_inputs(rng)
    weights = Weights(rng, (KEYS,))
    job = {"out": "out.h5", "options": cqsa.Options(durable=True, lanes=2, sync=False)} if durable else {}

    results = run(operation, q, k, v, bias=log_shares(weights.lazy), **job)

    assert weights.reads == 1
    assert "slow to read" not in caplog.text
    assert_close(results, exact_results(operation, q, k, v, added=log_shares(weights.values)), "float64")


@pytest.mark.usefixtures("short_pieces")
@pytest.mark.parametrize("seed", range(12))
def test_drawn_masks_and_biases(seed):
    rng = np.random.default_rng([8, seed])
    operation = OPERATIONS[seed % len(OPERATIONS)]
    batch, heads = map(int, rng.integers(1, 3, 2))
    q, k, v = draw_inputs(rng, batch, heads)
    shapes = [(KEYS,), (heads, 1, KEYS), (batch, heads, 1, KEYS)]
    of_bias, of_mask = (Weights(rng, shapes[rng.integers(3)], int(rng.integers(50, 400))) for _ in range(2))
    bias = log_shares(of_bias.lazy)
    flags = is_heavy(of_mask.lazy).astype(rng.choice(["bool", "int8"]))
    if seed % 3 == 0:
        bias, flags = xr.DataArray(bias), xr.DataArray(flags)
    out = "out.h5" if rng.integers(2) else None

    results = run(operation, q, k, v, bias=bias, mask=cqsa.causal(KEYS - 20) & flags, out=out)

    assert of_bias.reads == 1
    assert of_mask.reads == 2  # one slice tells the type of its elements
    seen = is_heavy(of_mask.values) & np.tri(5, KEYS, KEYS - 20, dtype=bool)
    assert_close(results, exact_results(operation, q, k, v, seen, log_shares(of_bias.values)), "float64")


@pytest.mark.usefixtures("short_pieces")
def test_labels_reorder_the_computed_values():
    rng = np.random.default_rng(0)
    q, k, v = (array[0] for array in draw_inputs(rng, heads=3))
    weights = Weights(rng, (3, 1, KEYS))
    heads = pd.Index([2, 0, 1])
    keys = pd.Index(rng.permutation(KEYS))
    bias = xr.DataArray(log_shares(weights.lazy), {"head": heads, "key": keys}, ("head", "one", "key"))
    queries = xr.DataArray(q, {"head": range(3)}, ("head", "time", "feature"))
    labelled = [xr.DataArray(x, {"head": range(3), "key": range(KEYS)}, ("head", "key", "feature")) for x in (k, v)]

    out = cqsa.attention(queries, *labelled, bias=bias, device="cpu")

    assert weights.reads == 1
    added = log_shares(weights.values)[heads.argsort()][..., keys.argsort()]
    np.testing.assert_allclose(out, dense(q, k, v, bias=added), atol=1e-11)


@pytest.mark.usefixtures("short_pieces")
def test_the_next_call_computes_it_again():
    rng = np.random.default_rng(0)
    q, k, v = draw_inputs(rng)
    weights = Weights(rng, (KEYS,))
    bias = log_shares(weights.lazy)
    cqsa.plan(q, k, v, bias=bias, device="cpu")
    assert weights.reads == 0
    for calls in (1, 2):
        cqsa.attention(q, k, v, bias=bias, device="cpu")
        assert weights.reads == calls


@pytest.mark.usefixtures("short_pieces")
def test_a_pass_without_room_frees_the_values_of_an_earlier_pass(monkeypatch):
    rng = np.random.default_rng(0)
    q, k, v = draw_inputs(rng)
    weights = Weights(rng, (KEYS,))
    bias = log_shares(weights.lazy)
    plan_with_large_reads = prepare.plan_with_large_reads

    def with_room_in_first_pass(checked, problem, budget, gpu, plan_of):
        if checked.request.state.is_earlier_pass:
            return plan_with_large_reads(checked, problem, budget, gpu, plan_of)
        return plan_of(with_reads(problem, checked.inputs, gpu, has_room=False))

    execute = cqsa.calls.run.execute
    is_kept = []

    def recorded(*arguments):
        report = execute(*arguments)
        is_kept.append(recomputation.kept_results_of(bias).values is not None)
        return report

    monkeypatch.setattr(prepare, "plan_with_large_reads", with_room_in_first_pass)
    monkeypatch.setattr(cqsa.calls.run, "execute", recorded)
    results = run("attention_backward", q, k, v, bias=bias)
    assert is_kept == [True, False]
    assert_close(results, exact_results("attention_backward", q, k, v, added=log_shares(weights.values)), "float64")


@pytest.mark.usefixtures("short_pieces")
@pytest.mark.parametrize("change", [np.log, lambda lazy: lazy * da.ones(3).mean()])
def test_a_window_computes_only_the_chunks_that_it_sees(change):
    rng = np.random.default_rng(0)
    q, k, v = draw_inputs(rng, keys=10 * KEYS)
    weights = Weights(rng, (10 * KEYS,))
    mask = cqsa.window(20, 0, offset=550)
    out = cqsa.attention(q, k, v, bias=change(weights.lazy), mask=mask, device="cpu")
    assert weights.reads < 0.1
    np.testing.assert_allclose(out, cqsa.attention(q, k, v, bias=np.asarray(change(weights.values)), mask=mask))


SHARED_WORK = {
    "cumulative sum": lambda lazy: lazy.cumsum(0) / KEYS,
    "reversed cumulative sum": lambda lazy: lazy[::-1].cumsum(0)[::-1] / KEYS,
    "permutation": lambda lazy: lazy[np.random.default_rng(0).permutation(KEYS)],
    "one chunk": lambda lazy: np.log(lazy.rechunk(-1)).rechunk(100),
    "delayed": lambda lazy: da.from_delayed(dask.delayed(np.log)(lazy), (KEYS,), float).rechunk(100),
    "optimized": lambda lazy: dask.optimize(log_shares(lazy))[0],
}


@pytest.mark.usefixtures("short_pieces")
@pytest.mark.parametrize("change", SHARED_WORK.values(), ids=SHARED_WORK)
def test_work_that_chunks_share_is_done_once(change):
    rng = np.random.default_rng(0)
    weights = Weights(rng, (KEYS,))
    cqsa.attention(*draw_inputs(rng), bias=change(weights.lazy), device="cpu")
    assert weights.reads == 1


@pytest.mark.usefixtures("short_pieces")
@pytest.mark.parametrize(("memory", "is_serial"), [("48MiB", True), ("4GiB", False)])
@pytest.mark.parametrize("flags_of", [lambda sums: sums > 0, lambda sums: sums >= sums.mean()])
def test_dask_gets_only_the_threads_that_have_room_for_a_wide_source(flags_of, memory, is_serial):
    threads = set()

    def row_sums(block):
        threads.add(threading.get_ident())
        return block[:, 0] * block.shape[1]

    wide = da.ones((KEYS, 1 << 15), chunks=(50, -1))  # 12.5 MiB in a chunk
    mask = flags_of(wide.map_blocks(row_sums, drop_axis=1, meta=np.empty(0)))
    q, k, v = draw_inputs(np.random.default_rng(0))
    with dask.config.set(scheduler="threads", num_workers=16):
        out = cqsa.attention(q, k, v, mask=mask, memory=memory, device="cpu")
    np.testing.assert_allclose(out, dense(q, k, v), atol=1e-11)
    assert (threads == {threading.get_ident()}) == is_serial


def long_call(memory, function=cqsa.attention, keys=LONG, **keywords):
    """Call ``function`` with a bias of 8 bytes for each key. Its Dask array has no other memory behind it."""
    x = np.broadcast_to(np.ones(2), (keys, 2))
    v = np.broadcast_to(np.linspace(0, 1, keys)[:, None], (keys, 2))
    bias = da.linspace(0, 3, keys, chunks=1 << 15)
    bias = bias - bias.min()
    return lambda: function(x[:2], x, v, bias=bias, memory=memory, device="cpu", **keywords)


def kept_bytes(plan):
    return plan.problem.named["bias"].held_bytes - (1 << 20)


def test_a_plan_counts_the_values_only_if_they_fit():
    roomy = long_call("256MiB", cqsa.plan)()
    assert kept_bytes(roomy) == 8 * LONG
    assert roomy.memory_bytes > 2 * 8 * LONG
    tight = long_call("24MiB", cqsa.plan)()
    assert kept_bytes(tight) == 0
    assert tight.problem.paged_names == ("bias",)


@pytest.mark.parametrize(("memory", "is_kept"), [("48MiB", False), ("256MiB", True)])
def test_a_plan_counts_the_source_that_waits_for_a_reduction(memory, is_kept):
    keys = 3_000_000
    x = np.broadcast_to(np.ones(2), (keys, 2))
    features = da.random.default_rng(0).random((keys, 8), chunks=(1 << 17, 8))
    bias = (features - features.mean(0)).max(1).astype("f2")
    plan = cqsa.plan(x[:2], x, x, bias=bias, memory=memory, device="cpu")
    assert (kept_bytes(plan) > 0) == is_kept
    assert (plan.memory_bytes > features.nbytes) == is_kept


def added_by_long_call(memory):
    long_call(memory, keys=LONG // 16)()
    return added_by(long_call(memory))


@pytest.mark.slow
@pytest.mark.parametrize("memory", [24 << 20, 80 << 20])
def test_a_call_stays_within_its_budget(memory):
    assert (kept_bytes(long_call(memory, cqsa.plan)()) > 0) == (memory > 8 * LONG)
    assert in_fresh_process(added_by_long_call, memory) < memory


@pytest.mark.slow
@pytest.mark.parametrize("memory", ["24MiB", "128MiB"])
def test_a_job_that_began_without_keeping_the_values_continues(monkeypatch, memory):
    def job(**options):
        return long_call(memory, out="out.h5", options=cqsa.Options(durable=True, sync=False, **options))()

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("cqsa_arrays.storage.libraries.sliced.kept_results_of", lambda array: None)
        with pytest.raises(cqsa.JobStopped):
            job(max_time=1e-9)

    weights = np.exp(np.linspace(0, 3, LONG))
    np.testing.assert_allclose(job()[...], weights @ np.linspace(0, 1, LONG) / weights.sum(), rtol=1e-10)
