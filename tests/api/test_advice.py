"""Refusals of what users pass by habit name the cause, and their advice works.

Each case quotes code from the message. The test runs that very text, and compares the result with what the user meant.
"""

import collections
import datetime
import fractions
import math
import os
import re
import shlex
from typing import Any, NamedTuple

import h5py
import numpy as np
import numpy.lib.recfunctions
import pandas
import pytest
import scipy.io
import scipy.sparse
import scipy.special
import scipy.stats

import cqsa_arrays as cqsa
from cqsa_arrays.cli import main
from cqsa_arrays.storage import describe

RNG = np.random.default_rng(0)
X, Y = RNG.standard_normal((30, 3)), RNG.standard_normal(30)
WIDTHS = RNG.uniform(0.5, 2, 30)
LABELS = np.arange(30) % 3
ONE_HOT = np.eye(3)[LABELS]
SEEN = Y > 0
SQUARES = np.square(X[:, None] - X).sum(axis=2)
NAMES = {"np": np, "numpy": np, "pandas": pandas, "os": os, "cqsa": cqsa, "Nk": 30, "name": "x", "h": 2.0, "label": "b"}
NAMES["classes"] = list("abc")
TABLE = np.rec.fromarrays([*X.T, LABELS.astype(str)], names="a,b,c,label")


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def refusal(call, *arguments, **keywords) -> str:
    with pytest.raises(cqsa.CqsaError) as caught:
        call(*arguments, **keywords)
    return re.sub(
        r""" in line \d+, (['"]).*?(?<!\\)\1\. """, ". ", str(caught.value)
    )  # without the quoted line of a test


def followed(message: str, code: str, **names: Any) -> Any:
    assert code in message
    return eval(code, NAMES | names)


def attend(q=X, k=X, v=Y, **keywords):
    return cqsa.attention(q, k, v, **keywords)


def with_scores(scores):
    return scipy.special.softmax(scores, axis=1) @ Y[:, None]


class Habit(NamedTuple):
    """An ``argument`` for which a user has ``given`` something, the ``code`` of the advice, and what was ``meant``."""

    argument: str
    given: Any
    code: str
    meant: Any


HABITS = [
    Habit("q", TABLE, "numpy.lib.recfunctions.structured_to_unstructured(q[:][['a', 'b', 'c']], float)", X),
    Habit("q", X.astype(object), "np.array(list(q), float)", X),
    Habit("q", pandas.MultiIndex.from_arrays(X.T), "np.array(list(q), float)", X),
    Habit("q", X.astype(str), "np.asarray(q).astype(float)", X),
    Habit("q", pandas.Series(list(X)), "np.stack(q)", X),
    Habit("q", {"x": X}, "q[name]", X),
    Habit("q", dict(enumerate(X)).values(), "np.array(list(q))", X),
    Habit("q", collections.deque(X), "np.asarray(q)", X),
    Habit("q", X.T, "q.T", X),
    Habit("q", X.reshape(5, 2, 3, 3), "q.reshape(-1, 3)", X),
    Habit("k", X.T, "k.T", X),
    Habit("v", Y[None], "v.T", Y),
    Habit("v", [None, *Y[1:]], "np.array(list(v), float)", [np.nan, *Y[1:]]),
    Habit("v", np.array(list("abc"))[LABELS], "np.ravel(v)[:, None] == np.unique(v)", ONE_HOT),
    Habit("v", list(np.array(list("abc"))[LABELS]), "np.ravel(v)[:, None] == np.unique(v)", ONE_HOT),
    Habit("v", np.array(list("abc"), object)[LABELS], "np.ravel(v)[:, None] == np.unique(v)", ONE_HOT),
    Habit("v", np.array(list("abc"))[LABELS, None], "np.ravel(v)[:, None] == np.unique(v)", ONE_HOT),
    Habit("q", np.array(list("abc"))[LABELS], "1.0 * (np.ravel(q)[:, None] == classes)", ONE_HOT),
    Habit("k", np.array(list("abc"))[LABELS % 2], "1.0 * (np.ravel(k)[:, None] == classes)", np.eye(3)[LABELS % 2]),
    Habit("mask", np.array(list("abc"))[LABELS], "np.asarray(mask) == label", LABELS == 1),
    Habit("v", pandas.Series(LABELS, dtype="category"), "pandas.get_dummies(v, dtype=float)", ONE_HOT),
    Habit("v", pandas.Series(np.array(list("abc"))[LABELS]), "pandas.get_dummies(v, dtype=float)", ONE_HOT),
    Habit("k", pandas.get_dummies(LABELS), "k.astype('float64')", ONE_HOT),
    Habit("mask", SEEN * 1.0, "mask == 1", SEEN),
    Habit("mask", scipy.sparse.identity(30), "mask == 1", np.eye(30, dtype=bool)),
    Habit("mask", np.ma.masked_less(Y, 0), "~np.ma.getmaskarray(mask)", SEEN),
    Habit("mask", np.flatnonzero(SEEN), "np.isin(np.arange(30), mask)", SEEN),
    Habit("mask", np.arange(30) // 2, "np.isin(np.arange(Nk), mask)", np.arange(30) < 15),
    Habit("mask", slice(9), "np.isin(np.arange(Nk), np.arange(Nk)[mask])", np.arange(30) < 9),
    Habit("mask", range(9), "np.isin(np.arange(Nk), list(mask))", np.arange(30) < 9),
    Habit("mask", X > -1, "mask.all(axis=-1)", (X > -1).all(axis=1)),
    Habit("mask", "causal", "cqsa.causal()", np.tri(30, dtype=bool)),
    Habit("bias", 2.0, "np.atleast_1d(bias)", None),
    Habit("bias", Y + 0j, "np.real(bias)", Y),
    Habit("scale", np.array(0.5), "float(scale)", 0.5),
    Habit("softcap", np.array(2.0), "float(softcap)", 2.0),
    Habit("score", "euclidean", "cqsa.laplacian(1)", lambda squared_distance: -np.sqrt(squared_distance)),
    Habit("score", "sqeuclidean", "lambda squared_distance: -squared_distance", cqsa.gaussian(0.5**0.5)),
]


@pytest.mark.parametrize("habit", HABITS, ids=lambda habit: f"{habit.argument}: {habit.code}")
def test_the_advice_gives_what_was_meant(habit):
    message = refusal(attend, **{habit.argument: habit.given})
    advised = followed(message, habit.code, **{habit.argument: habit.given})
    out = attend(**{habit.argument: advised})
    np.testing.assert_allclose(np.ravel(out), np.ravel(attend(**{habit.argument: habit.meant})), atol=1e-12)


def test_arrays_in_files():
    np.save("x.npy", X)
    with scipy.io.netcdf_file("x.nc", "w") as classic:
        classic.createDimension("point", 30)
        classic.createDimension("axis", 3)
        classic.createVariable("x", "d", ("point", "axis"))[:] = X
    with (
        h5py.File("x.h5", "w") as file,
        open("x.npy", "rb") as raw,
        scipy.io.netcdf_file("x.nc", mmap=False) as classic,
    ):
        file.update(table=np.rec.fromarrays(X.T, names="a,b,c"), text=X.astype("S32"))
        file.create_dataset("vectors", (30,), np.dtype(("f8", (3,))))[...] = X
        for given, code in [
            (b"x.npy", "os.fsdecode(q)"),
            (raw, "q.name"),
            (classic.variables["x"], "q[:]"),
            (file["table"], "numpy.lib.recfunctions.structured_to_unstructured(q[:][['a', 'b', 'c']], float)"),
            (file["text"], "np.asarray(q).astype(float)"),
            (file["vectors"], "q[:]"),
        ]:
            np.testing.assert_allclose(attend(followed(refusal(attend, given), code, q=given)), attend())


def test_anndata():
    anndata = pytest.importorskip("anndata")
    cells = anndata.AnnData(scipy.sparse.csr_matrix(X))
    np.testing.assert_allclose(attend(followed(refusal(attend, cells), "q.X", q=cells)), attend())
    with h5py.File("cells.h5ad", "w") as file:
        anndata.io.write_elem(file, "X", cells.X)
    message = refusal(attend, "cells.h5ad:/X")
    with h5py.File("cells.h5ad") as file:
        matrix = followed(message, "anndata.io.sparse_dataset(group)", anndata=anndata, group=file["X"])
        np.testing.assert_allclose(attend(matrix), attend())


def test_a_delayed_array():
    dask = pytest.importorskip("dask")
    pytest.importorskip("dask.array")
    message = refusal(attend, delayed := dask.delayed(X))
    array = followed(
        message, "dask.array.from_delayed(q, shape, dtype)", dask=dask, q=delayed, shape=X.shape, dtype="f8"
    )
    np.testing.assert_allclose(attend(array), attend())


@pytest.mark.parametrize("wrap", [pandas.Series, pandas.Index])
def test_times_with_a_zone(wrap):
    times = wrap(pandas.date_range("2020", periods=30, freq="s", tz="UTC"))
    code = "(times - origin) / np.timedelta64(1, 's')"
    seconds = followed(refusal(attend, v=times), code, times=times, origin=times[0])
    np.testing.assert_allclose(attend(v=seconds), attend(v=np.arange(30)))


def test_a_padding_mask():
    batches = np.stack([X, X])[:, None]
    padding = np.arange(30) < [[20], [30]]
    mask = followed(refusal(attend, *[batches] * 3, mask=padding), "mask[:, None, None, :]", mask=padding)
    counts = followed(refusal(cqsa.lengths, padding), "x.sum(axis=-1)", x=padding)
    np.testing.assert_allclose(attend(*[batches] * 3, mask=mask), attend(*[batches] * 3, mask=cqsa.lengths(counts)))


@pytest.mark.parametrize("labels", [LABELS / 4, np.array(list("abc"))[LABELS], LABELS.astype("M8[D]")])
def test_labels_of_segments(labels):
    code = "np.unique(query_ids, return_inverse=True)[1]"
    ids = followed(refusal(cqsa.segments, labels), code, query_ids=labels)
    np.testing.assert_allclose(attend(mask=cqsa.segments(ids)), attend(mask=LABELS[:, None] == LABELS))


def test_numbers_of_masks():
    for left in (30 / 2, np.array(15)):
        assert cqsa.window(followed(refusal(cqsa.window, left, 0), "int(left)", left=left), 0) == cqsa.window(15, 0)
    assert "int(" not in refusal(cqsa.window, np.timedelta64(5, "s"), 0)
    assert followed(refusal(cqsa.top_k, X, X, 3.0), "int(count)", count=3.0) == 3
    blocks = followed(refusal(cqsa.block_sparse, np.eye(3), 10), "blocks != 0", blocks=np.eye(3))
    expected = attend(mask=cqsa.segments(np.arange(30) // 10))
    np.testing.assert_allclose(attend(mask=cqsa.block_sparse(blocks, 10)), expected)


@pytest.mark.parametrize("rule", ["scott", None, lambda kde: 1])
def test_a_rule_as_bandwidth(rule):
    code = "k.std(axis=0) * N ** (-1 / (D + 4))"
    widths = followed(refusal(cqsa.gaussian, rule), code, k=X, N=30, D=3)
    np.testing.assert_allclose(cqsa.gaussian(widths).bandwidth, scipy.stats.gaussian_kde(X.T).factor * X.std(axis=0))


def test_a_covariance_as_bandwidth():
    estimate = scipy.stats.gaussian_kde(X.T)
    for given in (estimate, estimate.covariance):
        code = "np.linalg.cholesky(np.linalg.inv(C))"
        points = X @ followed(refusal(cqsa.gaussian, given), code, C=estimate.covariance)
        sums = cqsa.log_sum_exp(points, points, score=cqsa.gaussian(1))
        assert np.ptp(sums - estimate.logpdf(X.T)) < 1e-12


def test_other_forms_of_bandwidths():
    row = X.std(axis=0, keepdims=True)
    assert len(cqsa.gaussian(followed(refusal(cqsa.gaussian, row), "bandwidth.ravel()", bandwidth=row)).bandwidth) == 3
    hour = datetime.timedelta(hours=1)
    assert followed(refusal(cqsa.gaussian, hour), "bandwidth.total_seconds()", bandwidth=hour) == 3600
    assert cqsa.gaussian(fractions.Fraction(1, 2)) == cqsa.gaussian(0.5)
    assert "missing data" in refusal(cqsa.gaussian, np.nan)
    assert "does not vary" in refusal(cqsa.gaussian, [1, 0])


@pytest.mark.parametrize(
    ("score", "code", "scores"),
    [
        (cqsa.gaussian(WIDTHS), "-squared_distance / (2 * h[key] ** 2)", -SQUARES / 2 / WIDTHS**2),
        (cqsa.laplacian(WIDTHS), "-np.sqrt(squared_distance) / h[key]", -np.sqrt(SQUARES) / WIDTHS),
    ],
)
def test_a_bandwidth_of_each_key(score, code, scores):
    formula = followed(refusal(attend, score=score), f"lambda squared_distance, key: {code}", h=cqsa.table(WIDTHS))
    np.testing.assert_allclose(attend(score=formula), with_scores(scores))


@pytest.mark.parametrize(
    ("name", "code", "weights"),
    [
        ("epanechnikov", "np.log(np.maximum(1 - squared_distance / h**2, 0))", np.maximum(1 - SQUARES / 4, 0)),
        ("tophat", "np.log(squared_distance < h**2)", SQUARES < 4),
    ],
)
def test_the_name_of_a_kernel(name, code, weights):
    formula = followed(refusal(attend, score=name), f"lambda squared_distance: {code}")
    np.testing.assert_allclose(attend(score=formula), weights @ Y[:, None] / weights.sum(axis=1, keepdims=True))


@pytest.mark.parametrize(
    ("function", "code"),
    [
        (np.log1p, "np.log(1 + x)"),
        (np.expm1, "np.exp(x) - 1"),
        (np.log2, "np.log(x) / np.log(2)"),
        (np.log10, "np.log(x) / np.log(10)"),
        (np.exp2, "2**x"),
        (np.fabs, "abs(x)"),
        (np.sign, "np.where(x < 0, -1, x > 0)"),
        (np.ceil, "-np.floor(-x)"),
        (np.reciprocal, "1 / x"),
        (scipy.special.expit, "1 / (1 + np.exp(-x))"),
    ],
)
def test_a_function_that_formulas_spell_otherwise(function, code):
    message = refusal(attend, score=lambda squared_distance: function(squared_distance / 9 + 0.5))
    out = attend(score=lambda squared_distance: followed(message, code, x=squared_distance / 9 + 0.5))
    np.testing.assert_allclose(out, with_scores(function(SQUARES / 9 + 0.5)))


@pytest.mark.parametrize("array", [WIDTHS, list(WIDTHS), pandas.Series(WIDTHS)], ids=type)
def test_an_array_that_a_formula_indexes(array):
    message = refusal(attend, score=lambda squared_distance, key: -squared_distance / array[key])
    table = followed(message, "cqsa.table(array)", array=array)
    out = attend(score=lambda squared_distance, key: -squared_distance / table[key])
    np.testing.assert_allclose(out, with_scores(-SQUARES / WIDTHS))


@pytest.mark.parametrize("function", [cqsa.log_sum_exp, cqsa.kernel_matrix])
def test_the_keyword_kernel_is_directed_to_the_score_first(function):
    with pytest.raises(TypeError, match=r"'kernel'.*score=cqsa\.gaussian.*Options\(kernel="):
        function(X, X, kernel="rbf")


@pytest.mark.parametrize("function", [cqsa.attention, cqsa.plan, cqsa.statistics, cqsa.attention_backward.plan])
def test_the_keywords_of_pytorch_are_translated(function):
    with pytest.raises(TypeError, match=r"'is_causal'.*Pass causal=\.\.\. instead"):
        function(X, X, Y, is_causal=True)
    with pytest.raises(TypeError, match=r"'attn_mask'.*Pass mask=\.\.\. instead.*as the bias"):
        function(X, X, Y, attn_mask=SEEN)


def test_a_keyword_of_pytorch_gets_no_hint_that_would_fail_too():
    with pytest.raises(TypeError, match=r"'is_causal'$"):
        cqsa.linear(X, X, is_causal=True)
    with pytest.raises(TypeError, match=r"Pass mask=\.\.\. instead of attn_mask\.$"):
        cqsa.linear_attention(X, X, Y, attn_mask=SEEN)


def test_verify_says_which_arguments_it_needs():
    out = attend()
    assert followed(
        refusal(cqsa.verify, out), "verify(out, q, k, v)", verify=cqsa.verify, out=out, q=X, k=X, v=Y
    ).passed
    assert "verify(out, cqsa.top_k, q, k, count)" in refusal(cqsa.verify, out, cqsa.top_k, X)
    assert "Pass causal=... instead" in refusal(cqsa.verify, out, X, X, Y, is_causal=True)


def test_a_keyword_of_the_operations_in_the_options_says_where_it_belongs():
    with pytest.raises(TypeError, match=r"'memory'\. Pass memory=\.\.\., device=\.\.\. to the operation"):
        cqsa.Options(threads=1, memory="1GiB", device="cpu")
    with pytest.raises(TypeError, match="'colour'") as caught:
        cqsa.Options(colour="red")
    assert "operation" not in str(caught.value)


def test_advice_that_moves_an_argument():
    assert "as the bias, with a scale of 0" in refusal(attend, score=-SQUARES)
    np.testing.assert_allclose(attend(bias=-SQUARES, scale=0), with_scores(-SQUARES))
    factors = np.array([1.0, 2, 3])
    q = followed(refusal(attend, scale=factors), "q * scale", q=X, scale=factors)
    np.testing.assert_allclose(attend(q, scale=1), with_scores(X * factors @ X.T))
    code = "lambda product, query, key: product - abs(query - key)"
    formula = followed(refusal(attend, bias=lambda query, key: -abs(query - key)), code)
    np.testing.assert_allclose(attend(score=formula), attend(bias=cqsa.alibi(1)))
    assert "Add them with +" in refusal(attend, bias=[Y, cqsa.alibi(1)])
    np.testing.assert_allclose(attend(bias=Y + cqsa.alibi(1)), attend(score=formula, bias=Y))
    assert "Combine them with &" in refusal(attend, mask=[SEEN, cqsa.causal()])
    np.testing.assert_allclose(attend(mask=SEEN & cqsa.causal()), attend(mask=SEEN, causal=True))

    message = refusal(attend, mask=lambda squared_distance: squared_distance < 4)
    code = "np.where(squared_distance < limit, score, -np.inf)"
    out = attend(
        score=lambda squared_distance: followed(message, code, squared_distance=squared_distance, limit=4, score=0)
    )
    np.testing.assert_allclose(out, with_scores(np.where(SQUARES < 4, 0, -np.inf)))


@pytest.mark.parametrize(
    ("keywords", "says"),
    [
        ({"score": cqsa.gaussian}, "called first. Pass cqsa.gaussian(...)"),
        ({"mask": cqsa.causal}, "called first. Pass cqsa.causal(...)"),
        ({"bias": cqsa.alibi}, "called first. Pass cqsa.alibi(...)"),
        ({"score": cqsa.alibi(1)}, "Pass it as the bias"),
        ({"bias": cqsa.gaussian(1)}, "Pass it as the score"),
        ({"score": lambda q, k: q @ k}, "not their vectors"),
        ({"score": lambda query, key: query @ key}, "not their vectors"),
        ({"score": lambda product: math.exp(product)}, "such as math.exp"),
        ({"score": lambda product: scipy.stats.norm.logpdf(product)}, "because it calls scipy"),
        ({"mask": lambda query, key: 0 < query - key < 5}, "(a < b) & (b < c)"),
        ({"scale": [[1], [1, 2]]}, "differ in length"),
        ({"v": None}, "call log_sum_exp"),
        ({"q": "s3://bucket/q.zarr"}, "found the URL"),
        ({"out": "s3://bucket/out.zarr"}, "Write a local file"),
        ({"out": "~/out.h5"}, f"~, which is not expanded. Pass '{os.path.expanduser('~')[0]}"),
        ({"out": [np.empty(30)]}, "Pass one array, or a tuple"),
        ({"out": pandas.Series(Y)}, "a netCDF4 variable or a Zarr array"),
    ],
)
def test_the_cause_is_named(keywords, says):
    assert says in refusal(attend, **keywords)


@pytest.mark.parametrize(
    "function",
    [cqsa.attention, cqsa.plan, cqsa.top_k, cqsa.top_k.plan, cqsa.linear, cqsa.map_rows, cqsa.kernel_matrix],
    ids=lambda function: function.__name__,
)
def test_a_keyword_of_the_options_says_where_it_belongs(function):
    with pytest.raises(TypeError, match=r"'progress'.*options=cqsa\.Options\(progress=\.\.\., max_time=\.\.\.\)"):
        function(X, X, progress=True, memory="1GiB", max_time="1h")
    with pytest.raises(TypeError, match="'colour'") as caught:
        function(X, X, colour="red")
    assert "Options" not in str(caught.value)


@pytest.mark.parametrize(
    ("given", "code"),
    [
        (ONE_HOT > 0, "{}.astype('float64')"),
        (ONE_HOT.astype(str), "np.asarray({}).astype(float)"),
        ({"x": ONE_HOT}, "{}[name]"),
    ],
)
@pytest.mark.parametrize("name", ["x", "y"])
def test_advice_on_the_points_of_a_kernel_matrix_uses_their_names(name, given, code):
    points = {"x": X, "y": X, name: given}
    message = refusal(cqsa.kernel_matrix, **points, score=cqsa.gaussian(1))
    np.testing.assert_array_equal(followed(message, code.format(name), **points), ONE_HOT)


def inverse_distance(squared_distance):
    return -0.5 * np.log(squared_distance)


@pytest.mark.parametrize("multiply", [lambda K, v: K @ v, lambda K, v: v @ K, lambda K, v: K @ np.c_[v, v]])
@pytest.mark.parametrize("points", [(X,), (X.astype("f4"),), (X, X[::-1])], ids=["f8", "f4", "two sets"])
def test_a_kernel_that_is_infinite_at_distance_zero(points, multiply, caplog):
    matrix = cqsa.kernel_matrix(*points, score=inverse_distance)
    assert np.isnan(multiply(matrix, Y * np.nan)).all()
    assert not caplog.records
    for _ in range(2):
        assert np.isnan(multiply(matrix, Y)).all()
    [message] = caplog.messages

    def advised(squared_distance):
        code = "np.where(squared_distance > 0, score, -np.inf)"
        return followed(message, code, squared_distance=squared_distance, score=inverse_distance(squared_distance))

    squares = np.square(points[0][:, None] - points[-1]).sum(axis=2)
    expected = multiply(np.where(squares > 0, squares, np.inf) ** -0.5, Y)
    np.testing.assert_allclose(multiply(cqsa.kernel_matrix(*points, score=advised), Y), expected, atol=1e-5)
    assert len(caplog.records) == 1


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"options": cqsa.Options(chunks=7)},
        {"out": "out.h5"},
        {"out": "out.h5", "options": cqsa.Options(durable=True)},
    ],
    ids=["whole", "executor", "file", "durable"],
)
@pytest.mark.parametrize("operation", [attend, cqsa.log_sum_exp])
def test_a_score_that_is_infinite_at_distance_zero(operation, settings, caplog):
    arrays = (X, X) if operation is cqsa.log_sum_exp else (X, X, Y)
    operation(X * np.nan, *arrays[1:], score=inverse_distance)
    operation(*arrays, score=inverse_distance, mask=~cqsa.window(0, 0))
    assert not caplog.records
    np.save("x.npy", X)
    operation("x.npy" if settings else X, *arrays[1:], score=inverse_distance, **settings)
    [message] = caplog.messages
    assert "np.where(squared_distance > 0, score, -np.inf)" in message


def test_a_floor_under_the_distance_interpolates(caplog):
    attend(score=inverse_distance)
    [message] = caplog.messages

    def advised(squared_distance):
        code = "np.maximum(squared_distance, 1e-30)"
        return inverse_distance(followed(message, code, squared_distance=squared_distance))

    np.testing.assert_allclose(attend(score=advised).ravel(), Y, atol=1e-12)


def test_a_compact_kernel_that_is_negative_beyond_its_bandwidth(caplog):
    assert np.isnan(attend(score=lambda squared_distance: np.log(1 - squared_distance / 4))).all()
    [message] = caplog.messages

    def advised(squared_distance):
        return np.log(followed(message, "np.maximum(x, 0)", x=1 - squared_distance / 4))

    weights = np.maximum(1 - SQUARES / 4, 0)
    np.testing.assert_allclose(attend(score=advised).ravel(), weights @ Y / weights.sum(axis=1))


@pytest.mark.parametrize(
    ("score", "causes"),
    [
        (inverse_distance, {"distance 0"}),
        (lambda squared_distance: np.log(1 - squared_distance), {"negative"}),
        (lambda squared_distance: np.sqrt(squared_distance - 1), {"negative"}),
        (lambda squared_distance: np.log(1 / squared_distance - 1), {"negative", "distance 0"}),
        (lambda squared_distance: np.exp(1000 * squared_distance), {"overflow"}),
        (lambda squared_distance, key: key - np.log(squared_distance), {"distance 0"}),
        (lambda product: np.log(product), {"negative"}),
        (lambda product, query, key: product + 1 / (query - key), {"overflow"}),
    ],
)
def test_advice_on_nan_names_only_the_causes_that_the_score_allows(score, causes, caplog):
    cqsa.statistics(X, X, Y, score=score)
    [message] = caplog.messages
    assert {cause for cause in ("negative", "distance 0", "overflow") if cause in message} == causes


def test_a_kernel_is_not_blamed_for_a_point_that_is_nan(caplog):
    matrix = cqsa.kernel_matrix(np.r_[X, [[np.nan] * 3]], X + 1, score=inverse_distance)
    assert np.isnan(matrix @ Y).sum() == 1
    assert not caplog.records


@pytest.mark.parametrize("given", ["x.npy", "x.h5:/points", "x*.npy"])
def test_a_single_array_as_the_input_file_of_a_command(given, capsys):
    np.save("x.npy", X)
    with h5py.File("x.h5", "w") as file:
        file["points"] = X
    rest = ["--count", "2", "--laplacian", "1", "-o", "near.h5"]
    assert main(["top-k", given, *rest]) != 0
    advised = shlex.split(capsys.readouterr().err.partition("such as ")[2])
    assert main(["top-k", *advised, *rest]) == 0
    np.testing.assert_array_equal(cqsa.open("near.h5:/indices")[:], SQUARES.argsort()[:, :2])


def test_an_output_in_an_existing_file_is_not_advised_to_replace_it():
    h5py.File("data.h5", "w").close()
    assert refusal(attend, out="data.h5:/result").endswith("pass a new name, such as data-out.h5.")


def test_a_fault_of_the_function_itself_is_not_renamed():
    with pytest.raises(ZeroDivisionError):
        attend(score=lambda product: product + 1 / 0)


def test_info_fits_a_terminal_and_gives_no_advice_on_names_and_tables():
    with h5py.File("cells.h5", "w") as file:
        file.update(names=np.array([b"cell"] * 30), table=np.zeros(30, "i4,f4"), phases=X + 0j)
        file["elsewhere"] = h5py.ExternalLink("../other.h5", "/x")
    np.savez("cells.npz", names=np.array(["cell"] * 30))
    texts = [str(describe(path)) for path in ("cells.h5", "cells.npz")]
    assert [text.count("no: unsupported dtype") for text in texts] == [3, 1]
    assert "np." not in "".join(texts)
    assert max(map(len, texts[0].splitlines())) <= 120
    [link] = (row for row in describe("cells.h5").datasets if row.link)
    assert len(link.note) > 100
    assert f"/elsewhere: {link.note}" in " ".join(texts[0].split())
