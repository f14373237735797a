"""Tables of queries and keys may hold NaN and infinities, which behave as in NumPy."""

import pickle

import h5py
import numpy as np
import pytest
from support.cases.radii import BEHIND, Points, score_of

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.expressions.formula import needs_float64
from cqsa_arrays.scoring.expressions.tracing import trace
from cqsa_arrays.scoring.expressions.tree import PADDING, Table

TOKENS = 70


def radii_with(*special):
    radii = np.random.default_rng(0).uniform(0.2, 1, TOKENS)
    radii[5 : 5 + len(special)] = special
    return radii


def dense_attention(scores, v):
    with np.errstate(all="ignore"):
        weights = np.exp(scores - scores.max(axis=1, keepdims=True))
        return weights @ v / weights.sum(axis=1, keepdims=True)


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("token", ["query", "key"])
def test_infinite_and_nan_radii_give_what_numpy_gives(token, dtype):
    x = np.random.default_rng(1).random((TOKENS, 2)).astype(dtype)
    radii = radii_with(np.inf, np.nan, -np.inf)
    h = cqsa.table(radii)

    def score(squared_distance, query, key):
        return -squared_distance / h[query if token == "query" else key] ** 2

    # The key with the radius NaN is hidden from the first rows only.
    mask = cqsa.causal()
    squares = ((x[:, None].astype(float) - x) ** 2).sum(axis=2)
    scores = -squares / (radii[:, None] if token == "query" else radii) ** 2
    expected = dense_attention(np.where(np.tri(TOKENS, dtype=bool), scores, -np.inf), x)
    assert np.isnan(expected).any(axis=1).sum() == (1 if token == "query" else TOKENS - 6)

    out = cqsa.attention(x, x, x, score=score, mask=mask)
    np.testing.assert_allclose(out, expected, rtol=1e-5 if dtype == "float32" else 1e-12)
    assert cqsa.verify(out, q=x, k=x, v=x, score=score, mask=mask).passed
    out[0] += 0.01
    assert not cqsa.verify(out, q=x, k=x, v=x, score=score, mask=mask).passed


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("operation", ["log_sum_exp", "attention_backward", "column_sums"])
def test_nan_reaches_only_the_pairs_that_the_mask_shows(operation, dtype):
    points = Points.drawn(41, 90, dtype)
    points.of_queries[[3, 12, -1]] = np.nan, np.inf, np.nan  # kernels repeat the last entry beyond the end
    points.of_keys[[0, -20, -12]] = np.nan, np.nan, np.inf
    tables = points.tables()
    results = points.computed(operation, tables)
    points.assert_close(operation, results)

    arrays = points.x, points.y, *((points.v, points.grad) if operation == "attention_backward" else ())
    keywords = {"score": score_of(*tables), "mask": cqsa.window(BEHIND, 0, offset=points.offset)}
    result = tuple(results) if len(results) > 1 else results[0]
    assert cqsa.verify(result, getattr(cqsa, operation), *arrays, **keywords).passed


def test_minus_infinity_hides_a_key():
    q, k, v = np.random.default_rng(1).standard_normal((3, TOKENS, 4))
    added = radii_with(-np.inf)
    t = cqsa.table(added)
    expected = dense_attention(q @ k.T / 2 + added, v)
    np.testing.assert_allclose(cqsa.attention(q, k, v, score=lambda product, key: product + t[key]), expected)


@pytest.mark.parametrize("special", [np.nan, np.inf, -np.inf])
def test_other_indices_and_conditions_refuse_them(special):
    x = np.zeros((3, 3, 1))
    t = cqsa.table([1, special, 2])
    with pytest.raises(cqsa.ArgumentError, match="uses head to index a table that holds NaN or an infinity"):
        cqsa.attention(x, x, x, score=lambda product, head: product * t[head])
    with pytest.raises(cqsa.ArgumentError, match="uses key - query to index a table that holds NaN or an infinity"):
        cqsa.attention(x, x, x, score=lambda query, key: t[key - query])
    with pytest.raises(cqsa.ArgumentError, match=r"holds NaN or an infinity .* computes with whole numbers"):
        cqsa.visible(lambda query, key: t[key] < query)


def test_masked_entries_and_fill_values_are_refused(tmp_path):
    with pytest.raises(cqsa.ArgumentError, match="it has masked entries"):
        cqsa.table(np.ma.array([1.0, 2.0], mask=[False, True]))
    with h5py.File(tmp_path / "radii.h5", "w") as file:
        file["filled"] = [1.0, -9.0]
        file["filled"].attrs["_FillValue"] = -9.0
        file["infinite"] = [1.0, np.inf]
    with pytest.raises(cqsa.ArgumentError, match="it contains NaN or fill values"):
        cqsa.table(f"{tmp_path}/radii.h5:/filled")
    assert cqsa.table(f"{tmp_path}/radii.h5:/infinite")[1] == np.inf
    assert cqsa.table([np.nan, -1e30, np.inf])[1] == -1e30


@pytest.mark.parametrize("dtype", [np.float32, np.float64, np.longdouble])
@pytest.mark.parametrize("sign", [1, -1])
def test_the_largest_finite_number_is_not_taken_for_infinite(dtype, sign):
    numbers = np.array([1, sign * np.finfo(dtype).max, np.inf], dtype)
    if np.finfo(dtype).max <= np.finfo(np.float64).max:
        assert cqsa.table(numbers)[1] == numbers[1]
        return
    with pytest.raises(cqsa.ArgumentError, match=r"e\+\d+.*; expected numbers from"):
        cqsa.table(numbers)


def test_the_fill_values_of_xarray_are_refused(tmp_path):
    xarray = pytest.importorskip("xarray")
    radii = xarray.DataArray([1.0, np.nan], name="radii")
    assert np.isnan(cqsa.table(radii)[1])
    radii.to_netcdf(tmp_path / "radii.nc", encoding={"radii": {"_FillValue": -9.0}})
    with xarray.open_dataarray(tmp_path / "radii.nc") as stored, pytest.raises(cqsa.ArgumentError, match="fill values"):
        cqsa.table(stored)


def test_the_nulls_of_arrow_are_refused():
    pyarrow = pytest.importorskip("pyarrow")
    with pytest.raises(cqsa.ArgumentError, match="it has masked entries"):
        cqsa.table(pyarrow.chunked_array([[1.0, None]]))


@pytest.mark.parametrize(("other", "is_needed"), [(3.0, False), (2.0**24 + 1, True)])
def test_only_the_finite_numbers_decide_on_float64(other, is_needed):
    t = cqsa.table([np.nan, np.inf, other, -np.inf])
    lengths = {"query": 4, "key": 4, "head": 1}
    assert needs_float64(trace(lambda query, key: t[query] - t[key]), lengths) == is_needed
    assert needs_float64(trace(lambda query, key: t[query] == t[key]), lengths) == is_needed
    assert needs_float64(trace(lambda product, key: product ** t[key]), lengths) == is_needed


def test_tables_with_nan_in_the_same_places_are_equal():
    t = Table([2.0, np.nan, -np.inf, -1.0])
    same = Table([2.0, -np.nan, -np.inf, -1.0])
    assert len({t, same, pickle.loads(pickle.dumps(t))}) == 1
    assert t != Table([2.0, np.inf, -np.inf, -1.0])
    assert t.extremes == (-1, 2)
    assert Table([np.nan, np.inf]).extremes == (0, 0)


def test_a_permuted_table_equals_one_of_the_permuted_numbers():
    rng = np.random.default_rng(0)
    numbers = np.append(rng.random(20_000), np.nan)
    order = rng.permutation(len(numbers)).astype(np.int32)
    permuted = Table(numbers).permuted(order)
    assert permuted == Table(numbers[order])
    np.testing.assert_array_equal(permuted.padded("float64"), np.pad(numbers[order], PADDING, "edge"))
