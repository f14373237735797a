"""``compare`` takes whatever the functions of the library return, and judges each array by its own type."""

import json
import pickle

import numpy as np
import pytest

import cqsa_arrays as cqsa

X = np.random.default_rng(0).standard_normal((200, 8), "float32")
CALLS = {
    "top_k": lambda x, **keywords: cqsa.top_k(x, x, 3, score=cqsa.laplacian(1), **keywords),
    "gradients": lambda x, **keywords: cqsa.attention_backward(x[:50], x, x, x[:50], **keywords),
    "statistics": lambda x: cqsa.statistics(x, x, x),
    "column_sums": lambda x: cqsa.column_sums(x, x),
    "log_sum_exp": lambda x: cqsa.log_sum_exp(x, x),
    "integers": lambda x: cqsa.map_rows(lambda rows: rows.argsort(axis=-1), x),
}


@pytest.mark.parametrize("name", CALLS)
def test_a_right_result_passes_and_a_wrong_one_fails(name):
    single = CALLS[name](X)
    report = cqsa.compare(single, CALLS[name](X.astype("float64")))
    assert report.passed, report
    assert json.loads(report.to_json())["passed"]
    assert str(pickle.loads(pickle.dumps(report))) == str(report)
    assert cqsa.compare(single, CALLS[name](X[::-1].astype("float64"))).verdict == "failed"


@pytest.mark.parametrize("name", ["top_k", "gradients"])
def test_results_in_files(name, tmp_path):
    on_disk = CALLS[name](X, out=tmp_path / "out.h5")
    exact = CALLS[name](X.astype("float64"))
    assert cqsa.compare(on_disk, exact).passed
    assert cqsa.compare(tmp_path / "out.h5", exact).passed
    assert cqsa.compare(list(CALLS[name](X)), list(exact)).passed
    assert not cqsa.compare(tmp_path / "out.h5", (2 * exact[0], *exact[1:])).passed


@pytest.mark.parametrize("library", ["pandas", "xarray"])
def test_labelled_results(library):
    module = pytest.importorskip(library)
    labelled = module.DataFrame if library == "pandas" else lambda x: module.DataArray(x, dims=("point", "axis"))
    for call in (CALLS["top_k"], CALLS["log_sum_exp"]):
        assert cqsa.compare(call(labelled(X)), call(labelled(X.astype("float64")))).passed
        assert cqsa.compare(call(labelled(X)), call(labelled(X[::-1].astype("float64")))).verdict == "failed"


def test_each_array_has_the_tolerance_of_its_type():
    exact = X.astype("float64")
    report = cqsa.compare((X.astype("float16"), X * np.float32(1.0001), exact), (exact, exact, exact))
    assert [array.verdict for array in report.arrays] == ["passed", "failed", "passed"]
    assert (report.verdict, report.rows, report.worst_row.index[0]) == ("failed", 600, 1)
    assert report.frobenius == pytest.approx(1e-4, rel=0.01)
    assert "[1] FAILED" in str(report)


def test_a_tuple_is_compared_with_a_stack_and_numbers_are_one_array():
    assert cqsa.compare((X, 2 * X), np.stack([X, 2 * X])).passed
    assert cqsa.compare((X, 2 * X), np.stack([X, 3 * X])).verdict == "failed"
    assert cqsa.compare((1.0, 2.0), (1.0, 3.0)).verdict == "failed"
    assert cqsa.compare((1.0, 2.0), (1.0, 2.0)).rows == 1


def test_integers_must_be_equal():
    large = np.array([1 << 60, 5])
    assert cqsa.compare(large, large.copy()).passed
    assert cqsa.compare(large + np.array([1, 0]), large).mismatches == 1
    assert not cqsa.compare((X, large + np.array([1, 0])), (X, large), tolerance=0.5).passed


@pytest.mark.parametrize(
    ("indices", "verdict"),
    [
        ([4, 5, 6, 7], "passed"),
        ([4, 6, 5, 7], "passed"),  # a near tie
        ([5, 4, 6, 7], "failed"),
        ([4, 5, 5, 7], "failed"),
        ([9, 5, 6, 7], "failed"),
        ([4, 5, 6, -1], "failed"),
        ([4, 5, 6, 9], "undetermined"),  # key 9 may tie with key 7
    ],
)
def test_only_near_ties_explain_other_indices(indices, verdict):
    scores = np.array([3, 2 + 1e-8, 2, 1])
    for shape in ((4,), (1, 1, 4)):
        result = scores.astype("float32").reshape(shape), np.reshape(indices, shape)
        report = cqsa.compare(result, (scores.reshape(shape), np.arange(4, 8).reshape(shape)))
        assert report.verdict == verdict
        assert ("verify tells a near tie" in str(report)) == (verdict == "undetermined")


@pytest.mark.parametrize(
    ("out", "reference", "message"),
    [
        ((X, X), (X, X, X), "it has 2 arrays, but the reference has 3"),
        ((X, X), X, "it is a single array, but the other result has several"),
        (
            X,
            cqsa.BlockStatistics(m=X[:, 0], l=X[:, 0] ** 2, acc=X),
            "it is a single array, but the other result has several",
        ),
        ((X, X[:9]), (X, X), r"it has the shape \(9, 8\), but the reference has \(200, 8\)"),
        ([[1.0], [1.0, 2.0]], X, "an array of numbers"),
        (X, X + 1j, "real numbers"),
        ({"out": X}, X, "real numbers"),
    ],
)
def test_compare_refuses_results_that_do_not_match(out, reference, message):
    with pytest.raises(cqsa.ArgumentError, match=message):
        cqsa.compare(out, reference)
