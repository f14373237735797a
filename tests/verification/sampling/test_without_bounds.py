"""The reference without error bounds has the values and verdicts of the whole one, and leaves out negligible keys."""

import subprocess
import sys
import threading
from contextlib import closing
from dataclasses import astuple

import numpy as np
import pytest
from support.campaigns import verify_campaign
from support.cases.skipping_cases import verdicts  # noqa: F401
from support.cases.uneven import draw_case

import cqsa_arrays as cqsa
from cqsa_arrays.operations import exact
from cqsa_arrays.operations.attention.reference import block_values, negligible, without_bounds
from cqsa_arrays.operations.attention.reference.score_limits import Interval, enclose, enclose_with_size
from cqsa_arrays.operations.attention.reference.steps import Steps
from cqsa_arrays.operations.attention.reference.values import ValueSums
from cqsa_arrays.scoring.expressions.formula import OPERATIONS, evaluate
from cqsa_arrays.scoring.expressions.tree import Table
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.skipping.verdict import Relevance
from cqsa_arrays.storage import describe_argument
from cqsa_arrays.storage.base.rawfile import RawFile
from cqsa_arrays.system import ordered
from cqsa_arrays.verification.sampling.checks import Computation, rows_of

KEYS = 9000
ROWS = 24
NARROW = cqsa.gaussian(0.004)


def points(dtype="float32", keys=KEYS, seed=0):
    """Return q, k and v: points in the unit square, and their values."""
    rng = np.random.default_rng(seed)
    return (
        rng.random((ROWS, 2)).astype(dtype),
        rng.random((keys, 2)).astype(dtype),
        rng.normal(size=(keys, 2)).astype(dtype),
    )


def tokens(dtype="float32", keys=KEYS, seed=0):
    """Return q, k and v of two query heads that share their keys."""
    rng = np.random.default_rng(seed)
    return [rng.normal(size=shape).astype(dtype) for shape in ((2, ROWS, 8), (1, keys, 8), (1, keys, 3))]


def of_keys(seed=1):
    return np.random.default_rng(seed).normal(size=KEYS).astype("float32")


SETTINGS = {
    "dense": (tokens, {}),
    "causal": (tokens, {"mask": cqsa.causal(KEYS // 2)}),
    "rows without keys": (tokens, {"mask": cqsa.causal(-3)}),
    "softcap": (tokens, {"scale": 2.0, "softcap": 5.0}),
    "condition": (tokens, {"mask": lambda query, key: (query + key) % 3 == 0}),
    "bias of pairs": (tokens, {"bias": of_keys() * np.arange(ROWS, dtype="float32")[:, None] / ROWS}),
    "padding": (tokens, {"bias": np.where(np.arange(KEYS) < 5000, -1e9, 0).astype("float32")}),
    "smooth formula": (tokens, {"score": lambda product: product + np.tanh(product), "bias": of_keys()}),
    "Cauchy": (points, {"score": lambda squared_distance: -3 * np.log(1 + 100 * squared_distance)}),
    "wide Gaussian": (points, {"score": cqsa.gaussian(0.5)}),
    "ALiBi": (tokens, {"bias": cqsa.alibi([0.5, 0.1])}),
    "ALiBi as a formula": (tokens, {"score": lambda product, query, key: product - 0.25 * abs(query - key)}),
    "Gaussian": (points, {"score": NARROW}),
    "Laplacian": (points, {"score": cqsa.laplacian([0.001, 0.0015])}),
    "weights": (points, {"score": NARROW, "bias": 3 * of_keys()}),
    "tiny weights": (points, {"score": NARROW, "bias": of_keys() - 70}),
    "mask of the keys": (points, {"score": NARROW, "mask": of_keys() > 0}),
    "formula": (points, {"score": lambda squared_distance: -np.sqrt(squared_distance) / 0.001}),
}
NEAR = list(SETTINGS)[list(SETTINGS).index("ALiBi") :]


@pytest.fixture
def references(monkeypatch):
    """Collect both references of each check: that without bounds, and the whole one."""
    found = []
    plain = Computation.expected_without_bounds

    def both(self, *arguments):
        found.append((plain(self, *arguments), self.expected(*arguments)))
        return found[-1][0]

    monkeypatch.setattr(Computation, "expected_without_bounds", both)
    return found


def with_bounds(monkeypatch, check):
    with monkeypatch.context() as patch:
        patch.setattr(Computation, "expected_without_bounds", lambda *_: None)
        return check()


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("name", SETTINGS)
def test_values_and_sizes_are_those_of_the_whole_reference(name, dtype, references, monkeypatch):
    score_errors = []
    results = ValueSums.results

    def recorded(self, limits):
        found = results(self, limits)
        score_errors.append(found.score_error)
        return found

    monkeypatch.setattr(ValueSums, "results", recorded)
    make, keywords = SETTINGS[name]
    arrays = make(dtype)
    assert cqsa.verify(cqsa.attention(*arrays, **keywords), *arrays, **keywords).passed
    [(plain, whole)] = references
    plain, whole = plain["out"].exact, whole["out"].exact
    assert (whole.rounding.lse.ravel() <= score_errors[-1].ravel()).all()
    np.testing.assert_allclose(plain.out, whole.out, rtol=0, atol=1e-12)
    np.testing.assert_allclose(plain.lse, whole.lse, rtol=1e-13, atol=1e-13)
    np.testing.assert_allclose(plain.rounding.running, whole.rounding.running, rtol=1e-11)
    np.testing.assert_allclose(plain.rounding.spread, whole.rounding.spread, rtol=1e-6, atol=1e-7)


@pytest.mark.parametrize("function", [cqsa.attention, cqsa.log_sum_exp])
@pytest.mark.parametrize("name", NEAR)
def test_few_pairs_are_scored_if_weights_fall_with_the_distance(name, function, monkeypatch):
    make, keywords = SETTINGS[name]
    arrays = make()[: 3 if function is cqsa.attention else 2]
    result = function(*arrays, **keywords)
    scored = []
    base = Steps.base

    def counted(self, score, queries, keys):
        scored.append(queries.shape[1] * len(keys))
        return base(self, score, queries, keys)

    monkeypatch.setattr(Steps, "base", counted)
    monkeypatch.setattr(block_values, "_BLOCK_TOKENS", 4096)
    monkeypatch.setattr(negligible, "_JOINED_PAIRS", 1)
    with monkeypatch.context() as patch:
        patch.setattr(Computation, "expected", None)
        # Scores far from 0 have errors that only the bounds explain.
        tolerance = 1e-4 if name == "tiny weights" else None
        assert cqsa.verify(result, function, *arrays, **keywords, tolerance=tolerance).passed
    assert 0 < sum(scored) < (0.5 if make is tokens else 0.1) * ROWS * KEYS


def test_a_query_far_from_all_keys_gets_them_all(references):
    q, k, v = points("float64")
    q[3] = 1.2
    assert cqsa.verify(cqsa.attention(q, k, v, score=NARROW), q, k, v, score=NARROW).passed
    [(plain, whole)] = references
    np.testing.assert_allclose(plain["out"].values, whole["out"].values, rtol=0, atol=1e-11)


@pytest.mark.parametrize(("array", "number"), [(2, 1e90), (2, np.nan), (2, np.inf), (1, np.nan), (0, np.nan)])
def test_a_result_that_ignores_what_counts_in_spite_of_its_distance_fails(array, number):
    arrays = points("float64")
    arrays[0][0] = 0.5
    arrays[1][0] = 0.5, 0.5 + 0.004 * 18  # its weight is exp(-162)
    result = cqsa.attention(*arrays, score=NARROW)
    arrays[array][0] = number
    if array == 0:
        result[0] = 0
    assert cqsa.verify(result, *arrays, score=NARROW).verdict == "failed"


@pytest.mark.parametrize("keywords", [{"mask": of_keys() > 0}, {"bias": np.where(of_keys() > 0, 0, -np.inf)}])
def test_hidden_keys_and_queries_with_nan_need_no_bounds(keywords, monkeypatch):
    q, k, v = points()
    k[of_keys() <= 0] = v[of_keys() <= 0] = q[5] = np.nan
    result = cqsa.attention(q, k, v, score=NARROW, **keywords)
    monkeypatch.setattr(Computation, "expected", None)
    assert cqsa.verify(result, q, k, v, score=NARROW, **keywords).passed


@pytest.mark.parametrize("function", [cqsa.attention, cqsa.log_sum_exp])
@pytest.mark.parametrize("name", ["Gaussian", "ALiBi"])
def test_a_fault_of_skipping_fails(name, function, verdicts, monkeypatch):  # noqa: F811
    rng = np.random.default_rng(0)
    x = rng.random((3000, 2), "float32")
    arrays = [x, x, rng.standard_normal((3000, 2), "float32")][: 3 if function is cqsa.attention else 2]
    keywords = {"score": cqsa.gaussian(0.01)} if name == "Gaussian" else {"bias": cqsa.alibi([0.2])}

    def verdict(scale):
        inputs = [scale * array for array in arrays]  # new arrays, so that no plan is reused
        result = function(*inputs, **keywords)
        assert verdicts[-1][1] < 0.6
        return cqsa.verify(result, function, *inputs, **keywords).verdict

    assert verdict(1) == "passed"
    monkeypatch.setattr(Relevance, "score_gap", lambda *_: 1)  # the fault stays while verify runs
    assert verdict(0.99) == "failed"


@pytest.mark.parametrize("repeats", [False, True])
def test_rows_that_only_equal_keys_leave_undetermined_do_not_pass(repeats, monkeypatch):
    keys = 40_000
    k = np.zeros((keys, 2), "float32")
    k[:, 0] = 3000
    k[:, 1] = np.arange(keys) % 2 * 1e-6 if repeats else np.linspace(0, 1e-6, keys)
    v = np.where(np.arange(keys) % 2, 1, -1).astype("float32")[:, None]
    q = np.array([[1, 0]], "float32")  # all scores are equal
    right = np.zeros((1, 1), "float32")

    def check():
        return cqsa.verify(right, q, k, v, scale=1.0).verdict

    assert check() == with_bounds(monkeypatch, check) == ("undetermined" if repeats else "passed")


@pytest.mark.filterwarnings("ignore:overflow encountered in cast")
@pytest.mark.parametrize("number", [number for number in range(130) if number % 13 < 3 and number % 5])
def test_uneven_data_have_the_same_verdict_and_worst_row(number, monkeypatch):
    case = draw_case(number, seed=1)
    result = case.compute(device="cpu")
    report = case.verify(result)
    whole = with_bounds(monkeypatch, lambda: case.verify(result))
    assert report.verdict == whole.verdict
    if case.operation != "log_sum_exp" and case.dtype != "float64":  # in float64, the reference rounds as much
        assert report.worst_row.error == pytest.approx(whole.worst_row.error, rel=1e-3, abs=1e-11)
        assert report.worst_element.error == pytest.approx(whole.worst_element.error, rel=1e-3, abs=1e-11)


def test_products_beyond_float64_keep_their_first_infinity():
    assert verify_campaign.verdicts_of(27)["unaltered"] == "passed"


def random_formula(rng, depth):
    if not depth:
        return ["product", "key", float(rng.choice([0, 1, -2.5, np.inf]))][rng.integers(3)]
    name = str(rng.choice([*sorted(OPERATIONS), "table"]))
    if name == "table":
        return name, "key", Table(rng.normal(size=5))
    is_unary = name in ("negative", "absolute", "floor", "exp", "log", "sqrt", "tanh", "not")
    count = 1 if is_unary else 3 if name == "where" else 2
    return name, *(random_formula(rng, rng.integers(depth)) for _ in range(count))


@np.errstate(all="ignore")
def test_the_limits_of_a_formula_hold_for_all_its_values():
    rng = np.random.default_rng(0)
    known = 0
    sized = 0
    for _ in range(2000):
        formula = random_formula(rng, 4)
        products = np.linspace(*np.sort(rng.integers(-3, 4, 2)), 13)[:, None]
        keys = np.arange(rng.integers(3), rng.integers(3, 6), dtype=float)
        intervals = {"product": Interval(products[0, 0], products[-1, 0]), "key": Interval(keys[0], keys[-1])}
        low, high = enclose(formula, intervals, 0.0)
        if not (np.isnan(low) or np.isnan(high)):
            known += 1
            values, _ = evaluate(formula, {"product": products, "key": keys}, {})
            assert ((low <= values) & (values <= high)).all(), formula
        _, limit = enclose_with_size(formula, intervals, {"product": 5.0}, 1e-7)
        if np.isfinite(limit):
            sized += 1
            _, sizes = evaluate(formula, {"product": products, "key": keys}, {"product": 5.0}, 1e-7)
            assert np.all(sizes <= limit * (1 + 1e-12)), formula
    assert known > 1000
    assert sized > 200


@pytest.mark.parametrize("name", ["dense", "Gaussian"])
def test_threads_share_the_blocks_and_change_no_bit(name, references, monkeypatch):
    make, keywords = SETTINGS[name]
    arrays = make()
    result = cqsa.attention(*arrays, **keywords)
    monkeypatch.setattr(block_values, "_SORTED_ELEMENTS", 1)
    monkeypatch.setattr(without_bounds, "_THREAD_PAIRS", 0)
    computing = set()
    compute = block_values.KeyBlocks.compute
    monkeypatch.setattr(
        block_values.KeyBlocks, "compute", lambda *call: computing.add(threading.get_ident()) or compute(*call)
    )
    for processors in (1, 3):
        computing.clear()
        monkeypatch.setattr(ordered, "processors", lambda count=processors: count)
        assert cqsa.verify(result, *arrays, **keywords).passed
        assert (threading.get_ident() in computing) == (processors == 1)
    alone, shared = (astuple(plain["out"].exact) for plain, _ in references)
    np.testing.assert_equal(shared, alone)


class BoundToItsThread:
    """An array that only the thread that made it may read, like a table of SQLite."""

    def __init__(self, array):
        self.array = array
        self.shape = array.shape
        self.dtype = array.dtype
        self.thread = threading.get_ident()

    def __getitem__(self, key):
        assert threading.get_ident() == self.thread
        return self.array[key]


@pytest.mark.parametrize("name", ["k", "v", "bias", "mask"])
def test_only_long_checks_call_the_slicing_of_a_user_from_threads(name, monkeypatch):
    q, k, v = tokens()
    given = {"k": k, "v": v, "bias": of_keys()[None] * q[0, :, :1], "mask": of_keys()[None] > q[0, :, :1]}
    result = cqsa.attention(q, **given)
    monkeypatch.setattr(without_bounds, "_THREAD_PAIRS", 0)
    monkeypatch.setattr(ordered, "processors", lambda: 3)
    given[name] = BoundToItsThread(given[name])
    assert cqsa.verify(result, q, given.pop("k"), given.pop("v"), **given).passed


def test_many_sampled_rows_of_a_file_share_their_reads(tmp_path, monkeypatch):
    x = np.random.default_rng(0).normal(size=(2, 20_000, 8)).astype("float32")
    np.save(tmp_path / "x.npy", x)
    rows = np.unique(np.random.default_rng(0).integers(20_000, size=300))
    reads = []
    read_into = RawFile.read_into
    monkeypatch.setattr(RawFile, "read_into", lambda *call: reads.append(1) or read_into(*call))
    with closing(describe_argument(cqsa.open(tmp_path / "x.npy"), "q").tokens()) as source:
        np.testing.assert_array_equal(exact.read_rows(source, 0, Range(0, 2), rows), x[:, rows])
        np.testing.assert_array_equal(rows_of(source, rows)[0], x[:, rows])
    assert len(reads) < 100


@pytest.mark.slow
@pytest.mark.parametrize("scale", [1.0, 100.0], ids=["without bounds", "with bounds"])
def test_a_tiny_check_loads_no_compiler(scale, tmp_path):
    np.save(tmp_path / "x.npy", np.random.default_rng(0).normal(size=(100, 8)).astype("float32"))
    cqsa.attention(*[tmp_path / "x.npy"] * 3, scale=scale, out=tmp_path / "out.h5")
    script = (
        "import sys; from cqsa_arrays.cli import main; assert main(['verify', sys.argv[1]]) == 0;"
        "assert not {'numba', 'llvmlite.binding'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-c", script, tmp_path / "out.h5"], check=True)
