"""The Numba loops and threads agree with NumPy, little is read, and progress is shown."""

import platform
import threading
import tracemalloc
from dataclasses import astuple
from types import SimpleNamespace

import h5py
import numpy as np
import pytest
from support.fresh_process import in_fresh_process

import cqsa_arrays as cqsa
from cqsa_arrays.calls.masks import checked_mask
from cqsa_arrays.cli import main
from cqsa_arrays.engine import progress
from cqsa_arrays.kernels.numba import loops
from cqsa_arrays.operations import exact
from cqsa_arrays.operations.attention.reference import numba_steps, sweeps, tasks
from cqsa_arrays.operations.attention.reference import rows as reference
from cqsa_arrays.operations.attention.reference.numba_steps import CompiledBounds
from cqsa_arrays.operations.attention.reference.rounding import ScoreRounding
from cqsa_arrays.operations.attention.reference.steps import Steps
from cqsa_arrays.operations.attention.reference.sums import exponentials
from cqsa_arrays.planner.sample import Sample
from cqsa_arrays.scoring.attention import Attention
from cqsa_arrays.scoring.masking.intervals import Causal, Full
from cqsa_arrays.scoring.scores.score import Distance, DotProduct
from cqsa_arrays.storage import InputSpec, make_inputs
from cqsa_arrays.storage.base.rawfile import RawFile
from cqsa_arrays.storage.sources.inputs import Inputs
from cqsa_arrays.system import ordered
from cqsa_arrays.verification.sampling.checks import Computation

KEYS = 2503
PRODUCT = DotProduct(0.7)
OUTER_LOOPS = {
    "products", "squared_distances", "exponentials", "weighted_sums",
    "product_sizes", "rounding_sums", "largest_of", "key_hashes", "has_repeats",
}  # fmt: skip


class Blocks:
    def __init__(self, array):
        self.array, self.shape = array, array.shape

    def read(self, batch, heads, tokens, out):
        out[:] = self.array[batch.slice, heads.slice, tokens.slice]


def results(
    dims=(5, 3), score=PRODUCT, mask=None, bias=None, k=None, v=None, arithmetic="float32", block_tokens=1100,
    loops=True,
):  # fmt: skip
    """Output, log-sum-exp and rounding of 3 heads of 7 rows. ``k`` and ``v`` change the random arrays."""
    rng = np.random.default_rng(0)
    q, keys, values = (rng.normal(size=(1, *s)) for s in ((3, 7, dims[0]), (1, KEYS, dims[0]), (1, KEYS, dims[1])))
    rows = reference.reference_rows(
        Blocks(q), Blocks(k(keys) if k else keys), Blocks(v(values) if v else values), np.arange(7),
        attention=Attention(Full() if mask is None else mask, score), arithmetic=arithmetic, block_tokens=block_tokens,
        bias=None if bias is None else Blocks(np.where(np.arange(KEYS) % 2, 0.5, bias)[None, None, None]),
        loops=loops,
    )  # fmt: skip
    return rows.out, rows.lse, *astuple(rows.rounding)


def poisoned(number):
    return lambda array: np.where(np.arange(KEYS)[:, None] == 2202, number, array)


CASES = {
    "plain": {},
    "one coordinate": {"dims": (1, 1), "arithmetic": "float64"},
    "long vectors": {"dims": (43, 41)},
    "causal": {"mask": Causal(2197)},
    "rows without keys": {"mask": Causal(-3)},
    "softcap": {"score": DotProduct(0.7, 2.0)},
    "distance": {"score": Distance("laplacian")},
    "low bias": {"bias": np.finfo("f8").min},
    "high bias": {"bias": 1e9},
    "equal keys": {"k": np.round},
    "huge scores": {"score": DotProduct(1e25)},
    "huge keys": {"k": lambda k: k * 1e200, "score": DotProduct(1e-200)},
    "tiny values": {"v": lambda v: v * 1e-200},
    "zeros first": {"v": lambda v: v * (np.arange(KEYS) > 1500)[:, None]},
    "NaN key": {"k": poisoned(np.nan), "mask": Causal(2199)},
    "infinite key": {"k": poisoned(np.inf), "mask": Causal(2199)},
    "infinite value": {"v": poisoned(np.inf), "mask": Causal(2199)},
}


def treat_as_long(monkeypatch):
    monkeypatch.setattr(reference, "LONG_PAIRS", 0)
    monkeypatch.setattr(reference, "_COMPILED_BOUNDS_PAIRS", 0)


@pytest.mark.parametrize("is_long", [False, True], ids=["short", "long"])
@pytest.mark.parametrize("case", CASES)
def test_compiled_loops_give_the_results_and_bounds_of_numpy(case, is_long, monkeypatch):
    expected = results(**CASES[case], loops=False)
    monkeypatch.setattr(tasks, "_COMPILED_DIFFERENCES", 0)
    if is_long:
        treat_as_long(monkeypatch)
    for i, (actual, wanted) in enumerate(zip(results(**CASES[case]), expected, strict=True)):
        scale = np.abs(wanted[np.isfinite(wanted)]).max()
        np.testing.assert_allclose(actual, wanted, rtol=1e-5 * (i > 1), atol=1e-14 * scale)


def test_the_number_of_threads_changes_no_bit(monkeypatch):
    treat_as_long(monkeypatch)
    monkeypatch.setattr(ordered, "processors", lambda: 1)
    alone = results(block_tokens=100)
    monkeypatch.setattr(ordered, "processors", lambda: 3)
    np.testing.assert_equal(results(block_tokens=100), alone)


@pytest.mark.parametrize(
    ("score", "is_long", "needed"),
    [
        (PRODUCT, False, set()),
        (Distance("gaussian"), False, set()),
        (PRODUCT, True, {"product_sizes", "rounding_sums", "largest_of", "key_hashes", "has_repeats"}),
        (Distance("gaussian"), True, {"squared_distances", "rounding_sums", "largest_of", "key_hashes", "has_repeats"}),
    ],
)
def test_a_check_compiles_the_loops_that_it_runs_and_no_others(score, is_long, needed, monkeypatch):
    called = set()

    def record_calls(name, loop):
        return lambda *arrays: (called.add(name), loop(*arrays))[1]

    def compile_by_calling(call, what):
        call()
        compiled.update(called)
        called.clear()

    compiled = set()
    for module in (loops, numba_steps):
        monkeypatch.setattr(module, "compile_by_calling", compile_by_calling)
        for name in vars(module).keys() & OUTER_LOOPS:
            monkeypatch.setattr(module, name, record_calls(name, getattr(module, name)))
    if is_long:
        treat_as_long(monkeypatch)
    results(score=score)
    assert compiled == called == needed


def test_a_bias_of_minus_infinity_hides_nan():
    hidden = results(bias=-np.inf, k=poisoned(np.nan), v=poisoned(np.nan))
    np.testing.assert_allclose(hidden[0], results(bias=-np.inf)[0], rtol=0, atol=1e-14)


def test_the_exponential_is_exact_to_the_last_place():
    x = -np.concatenate([np.linspace(0, 750, 20_001), np.logspace(-20, 300, 999), [np.inf]])
    by_loop = np.empty((1, len(x)))
    loops.exponentials(x[None], np.zeros(1), by_loop, np.zeros(1))
    exact = np.exp(x.astype(np.longdouble))
    for weights in (by_loop[0], exponentials(x)):
        assert (np.abs(weights - exact) <= np.spacing(exact.astype("f8"))).all()


@pytest.mark.parametrize("steps", [Steps(), CompiledBounds()], ids=["NumPy", "compiled"])
@pytest.mark.parametrize("pair", [None, (3, 4000), (3, 19_999), (9000, 12_000)])
def test_only_equal_float16_keys_count_as_repeats(steps, pair):
    keys = np.random.default_rng(0).normal(size=(20_000, 8)).astype("f2").astype("f8")
    if pair:
        keys[pair[1]] = keys[pair[0]]
        keys[pair, 0] = 0.0, -0.0
    hashes = steps.hashes(keys)
    assert steps.has_repeats(hashes[4096:], hashes[:4096]) == bool(pair)


@pytest.mark.parametrize("number", [0.0, -7.5, 5e-324, -np.inf, np.nan, -np.nan])
def test_the_compiled_loop_finds_the_largest_magnitude(number):
    array = np.zeros((3, 37))
    array[1, 5] = number
    np.testing.assert_equal(CompiledBounds().largest(array), abs(number))


@pytest.fixture(scope="module")
def window_output(tmp_path_factory):
    folder = tmp_path_factory.mktemp("window")
    make_inputs(folder / "in.h5", InputSpec(tokens=1 << 16, head_dim=8, dtype="float16"))
    arrays = cqsa.open(folder / "in.h5")
    cqsa.attention(arrays.q, arrays.k, arrays.v, mask=cqsa.window(127, 0), out=folder / "out.h5")
    return str(folder / "out.h5")


def test_each_row_of_a_window_reads_only_its_keys(window_output, monkeypatch):
    sizes, read_into = [], RawFile.read_into
    monkeypatch.setattr(RawFile, "read_into", lambda *call: (sizes.append(call[1].nbytes), read_into(*call)))

    def bytes_read(rows):
        sizes.clear()
        assert cqsa.verify(window_output, rows=rows).passed
        return sum(sizes)

    # Keys, values, the query, the output and its log-sum-exp. The samples that identify the inputs cancel.
    assert bytes_read(12) - bytes_read(2) == 10 * ((2 * 128 + 2) * 16 + 4)
    monkeypatch.setattr(Computation, "expected_without_bounds", lambda *_: None)
    assert bytes_read(12) - bytes_read(2) == 10 * ((2 * 128 + 2) * 16 + 4)
    monkeypatch.setattr(sweeps, "_MAX_KEPT_ELEMENTS", 8)  # too many keys to keep, so each sweep reads them
    assert bytes_read(12) - bytes_read(2) == 10 * ((3 * 128 + 2) * 16 + 4)


@pytest.mark.parametrize("case", ["plain", "causal", "equal keys"])
def test_keeping_the_keys_for_the_second_sweep_changes_no_bit(case, monkeypatch):
    kept = results(**CASES[case])
    monkeypatch.setattr(sweeps, "_MAX_KEPT_ELEMENTS", 0)
    np.testing.assert_equal(results(**CASES[case]), kept)


def test_the_bounds_of_numpy_reuse_their_arrays():
    rng = np.random.default_rng(0)
    queries = rng.normal(size=(1, 64, 4))
    keys = rng.normal(size=(4096, 4))
    scores = queries @ keys.T
    weights = np.exp(scores)
    rounding = ScoreRounding(np.zeros((1, 64)), 4, "float32", repeats=False)

    def peak_arrays(function, *arguments):
        tracemalloc.start()
        try:
            function(*arguments)
            return tracemalloc.get_traced_memory()[1] / scores.nbytes
        finally:
            tracemalloc.stop()

    assert peak_arrays(Steps().sizes, PRODUCT, queries, keys, scores) < 3.5
    assert peak_arrays(rounding.add, scores, weights, weights, np.empty(0, np.int64), keys) < 4.5


@pytest.mark.parametrize(("largest_error", "count"), [(1e-6, 1), (9e-4, 1), (0.1, 2), (50.0, 2)])
def test_small_errors_of_a_log_sum_exp_need_no_second_exponential(largest_error, count, monkeypatch):
    rng = np.random.default_rng(0)
    scores = rng.normal(size=(5, 300))
    errors = rng.uniform(0, largest_error, scores.shape)
    expected = np.logaddexp.reduce(scores + errors, axis=1) - np.logaddexp.reduce(scores, axis=1)
    calls = []
    weights_of = exact._largest_and_weights
    monkeypatch.setattr(exact, "_largest_and_weights", lambda scores: calls.append(1) or weights_of(scores))
    tile = exact._tile_lse(SimpleNamespace(scores=scores, errors=errors, overflows=None))
    np.testing.assert_allclose(tile.upper - tile.lse, expected, rtol=2e-7)
    assert len(calls) == count


@pytest.mark.parametrize(
    ("function", "inputs"),
    [(cqsa.log_sum_exp, "qk"), (cqsa.column_sums, "qk"), (cqsa.attention_backward, "qkvg")],
    ids=["log_sum_exp", "column_sums", "gradients"],
)
def test_sampled_rows_are_not_read_again_for_each_tile(function, inputs, monkeypatch, tmp_path):
    sampled_reads = []
    read_rows = exact.read_rows

    def counted(source, batch, heads, rows):
        if exact.as_run(rows) is None:
            sampled_reads.append(source)
        return read_rows(source, batch, heads, rows)

    monkeypatch.setattr(exact, "read_rows", counted)
    monkeypatch.setattr(Computation, "expected_without_bounds", lambda *_: None)
    monkeypatch.setattr(exact, "TILE_PAIRS", 1 << 12)

    def reads_for(tokens):
        source = tmp_path / f"in{tokens}.h5"
        out = tmp_path / f"out{tokens}.h5"
        with h5py.File(source, "w") as file:
            file.update(zip(inputs, np.random.default_rng(0).normal(size=(4, tokens, 3)), strict=False))
        function(*(f"{source}:/{name}" for name in inputs), causal=True, out=out)
        sampled_reads.clear()
        assert cqsa.verify(out, rows=8).passed
        return len(sampled_reads)

    assert 0 < reads_for(200) == reads_for(3100)


def test_threads_share_a_long_log_sum_exp_and_change_no_bit(monkeypatch):
    rng = np.random.default_rng(0)
    inputs = Inputs(q=Blocks(rng.normal(size=(1, 2, 20, 3))), k=Blocks(rng.normal(size=(1, 1, 40_000, 3))))
    sample = Sample(inputs, Inputs(), Attention(Full(), Distance("gaussian")), np.arange, "float32", lambda _: None)
    computing = set()
    score_tile = exact.score_tile
    monkeypatch.setattr(exact, "score_tile", lambda *call: computing.add(threading.get_ident()) or score_tile(*call))
    monkeypatch.setattr(ordered, "processors", lambda: 3)
    alone = exact.exact_lse(sample)
    assert computing == {threading.get_ident()}
    computing.clear()
    monkeypatch.setattr(exact, "LONG_PAIRS", 0)
    shared = exact.exact_lse(sample)
    assert threading.get_ident() not in computing
    np.testing.assert_equal(astuple(shared), astuple(alone))


def page_faults_of_a_second_check():
    import resource

    rng = np.random.default_rng(0)
    inputs = Inputs(q=Blocks(rng.normal(size=(1, 1, 256, 3))), k=Blocks(rng.normal(size=(1, 1, 20_000, 3))))
    sample = Sample(inputs, Inputs(), Attention(Full(), Distance("gaussian")), np.arange, "float32", lambda _: None)
    exact.exact_lse(sample)
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    exact.exact_lse(sample)
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other heaps have other rules")
def test_the_temporaries_of_each_tile_do_not_fault_again():
    assert in_fresh_process(page_faults_of_a_second_check, steady_heap=False) < 10_000  # 500 for each array of 20 tiles


def test_a_check_that_takes_a_fraction_of_a_second_does_not_compile_the_bounds(monkeypatch):
    monkeypatch.setattr(CompiledBounds, "load", None)
    x = Blocks(np.random.default_rng(0).normal(size=(1, 1, 20_000, 3)))
    reference.reference_rows(x, x, x, np.arange(256), attention=Attention(Full(), PRODUCT), arithmetic="float32")


def test_the_first_rows_of_a_long_causal_check_use_the_compiled_bounds(monkeypatch):
    monkeypatch.setattr(tasks, "_ROWS_AT_ONCE", 2)
    monkeypatch.setattr(reference, "_COMPILED_BOUNDS_PAIRS", 1000)
    monkeypatch.setattr(Steps, "sizes", None)
    x = Blocks(np.random.default_rng(0).normal(size=(1, 1, 1000, 3)))
    rows = np.array([0, 1, 998, 999])
    reference.reference_rows(x, x, x, rows, attention=Attention(Causal(0), PRODUCT), arithmetic="float32")


def scored_blocks(mask, monkeypatch):
    """Run a long check of 64 rows against 2^17 keys. Return the rows and keys of each product in both sweeps."""
    shapes = []
    base = Steps.base

    def counted(self, score, queries, keys):
        shapes.append((queries.shape[1], len(keys)))
        return base(self, score, queries, keys)

    monkeypatch.setattr(Steps, "base", counted)
    treat_as_long(monkeypatch)
    x = Blocks(np.broadcast_to(np.zeros(128), (1, 1, 1 << 17, 128)))
    rows = np.arange(1, 65) * 2048 - 1
    reference.reference_rows(x, x, x, rows, attention=Attention(mask, PRODUCT), arithmetic="float32")
    return np.array(shapes).T


@pytest.mark.parametrize("as_condition", [False, True], ids=["intervals", "condition"])
def test_a_sliding_window_scores_few_hidden_pairs(as_condition, monkeypatch):
    mask = cqsa.window(4095, 0)
    if as_condition:
        mask = checked_mask(lambda query, key: (query - key) // 4096 == 0)
    rows, keys = scored_blocks(mask, monkeypatch)
    visible_pairs = 2048 + 63 * 4096
    assert visible_pairs <= rows @ keys / 2 <= 2 * visible_pairs


@pytest.mark.parametrize("mask", [Full(), Causal(0)], ids=["full", "causal"])
def test_a_dense_check_takes_long_blocks(mask, monkeypatch):
    _, keys = scored_blocks(mask, monkeypatch)
    assert set(keys) == {16_384}


def test_progress_is_shown_by_the_command_and_on_request(window_output, monkeypatch, capsys):
    monkeypatch.setattr(progress, "LINE_S", 0)
    assert main(["verify", window_output, "--rows", "4"]) == 0
    assert capsys.readouterr().err.splitlines()[-1].startswith("verify: 100.0% done")
    cqsa.verify(window_output, rows=4, progress=True)
    assert "verify: 100.0% done" in capsys.readouterr().err
    assert main(["verify", window_output, "--rows", "4", "--quiet"]) == 0
    cqsa.verify(window_output, rows=4)
    assert not capsys.readouterr().err


@pytest.mark.parametrize("gpu_weights", ["float16", "float32"])
def test_a_longer_block_does_not_widen_the_errors_of_small_weights(gpu_weights):
    rng = np.random.default_rng(0)
    k, v = rng.normal(size=(2, 1, 1, 20_000, 1))
    k[0, 0, 5000] = -40  # the only small weight

    def errors_above(block_tokens):
        rows = reference.reference_rows(
            Blocks(np.ones((1, 1, 1, 1))), Blocks(k), Blocks(v), np.array([0]), attention=Attention(Full(), PRODUCT),
            arithmetic="float32", gpu_weights=gpu_weights, block_tokens=block_tokens,
        )  # fmt: skip
        return rows.range_errors.above

    in_short_blocks = errors_above(4096)
    assert in_short_blocks > 1e-14
    # Split weights have a little more room at the ends of a block, where their neighbours are unknown.
    assert 0.9 < errors_above(1 << 15) / in_short_blocks < 1.000001
