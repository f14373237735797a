"""A wrapper's mask means what NumPy's does, and an array with unusual slices is read or refused, in every argument."""

import dask.array
import numpy as np
import pytest
import xarray
from support.wrappers import ARGUMENTS, Forwarding, Holder, X, subclass

import cqsa_arrays as cqsa


def real(module):
    return pytest.importorskip(module)


WRAPPERS = {
    "subclass": lambda data, mask: subclass(data, mask=mask),
    "forwarding": lambda data, mask: Forwarding(np.ma.array(data, mask=mask), "K"),
    "forwarding to dask": lambda data, mask: Forwarding(dask.array.from_array(np.ma.array(data, mask=mask)), "K"),
    "holder": lambda data, mask: Holder(data, mask=mask),
    "pint": lambda data, mask: real("pint").Quantity(np.ma.array(data, mask=mask), "K"),
    "CCDData": lambda data, mask: real("astropy.nddata").CCDData(data, mask=mask, unit="K"),
    "Masked": lambda data, mask: real("astropy.utils.masked").Masked(data, mask=mask),
}


def outcome(call, array):
    """The result; None for a refusal."""
    try:
        return np.asarray(call(array))
    except cqsa.ArgumentError:
        return None


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("argument", ARGUMENTS)
def test_a_mask_acts_like_that_of_numpy(wrapper, argument):
    data, call = ARGUMENTS[argument]
    mask = np.zeros(data.shape, bool)
    plain = call(data)
    unmasked = outcome(call, WRAPPERS[wrapper](data, mask.copy()))
    if argument != "batches":  # only arrays that can be reshaped have several batch axes
        np.testing.assert_allclose(unmasked, plain, atol=1e-12)
    mask.flat[-1] = True
    expected = outcome(call, np.ma.array(data, mask=mask))
    result = outcome(call, WRAPPERS[wrapper](data, mask))
    if expected is None:
        assert result is None
    else:
        assert not np.allclose(expected, plain)
        np.testing.assert_allclose(result, expected, atol=1e-12)


def test_a_cached_call_notices_a_new_mask():
    values = Holder(X)
    for _ in range(2):
        assert np.isfinite(cqsa.attention(X, X, values)).all()
    values.mask = X > 0.9
    assert np.isnan(cqsa.attention(X, X, values)).any()


def test_masked_items_of_lists_and_formulas_are_refused():
    rows = [subclass(row, mask=row > 0.9) for row in X]
    for values in (rows, [rows], [list(np.ma.masked_greater(X, 0.9))]):
        with pytest.raises(cqsa.ArgumentError, match="v: it is a list with masked elements, whose masks would be lost"):
            cqsa.attention(X, X, values)
    with pytest.raises(cqsa.ArgumentError, match="a masked number"):
        cqsa.attention(X, X, X, score=lambda product: product * subclass(2.0, mask=np.True_))


def test_masks_of_other_forms():
    for mask in (True, (X > 0).tolist()):
        assert np.isnan(cqsa.attention(X, X, Holder(X, mask=mask))).all()
    with pytest.raises(cqsa.ArgumentError, match="v: its attribute mask has another shape than the array itself"):
        cqsa.attention(X, X, Holder(X, mask=X[:, 0] > 0.5))
    for call in (cqsa.gaussian, lambda scale: cqsa.attention(X, X, X, scale=scale)):
        with pytest.raises(cqsa.ArgumentError, match="found a masked number"):
            call(subclass(0.5, mask=np.True_))


def test_a_masked_result_of_a_row_function_is_refused():
    with pytest.raises(cqsa.ArgumentError, match="NaN for the masked elements"):
        cqsa.map_rows(lambda rows: subclass(rows, mask=rows > 0.5), X)


def test_a_coordinate_called_mask_is_none():
    values = xarray.DataArray(X[:, 0], {"mask": ("point", X[:, 0] > 0.5)}, "point")
    np.testing.assert_allclose(cqsa.attention(X, X, values), cqsa.attention(X, X, X[:, 0]))


class Convertible:
    def __init__(self, values, cut):
        self.values, self.cut, self.shape, self.dtype = values, cut, values.shape, values.dtype

    def __array__(self, dtype=None, copy=None):
        return self.values

    def __getitem__(self, key):
        return self.cut(self.values, key)


@pytest.mark.parametrize(
    "cut",
    [lambda x, key: x[int(key)], lambda x, key: x[key].ravel(), lambda x, key: object()],
    ids=["only rows", "flat", "no array"],
)
def test_other_slices_are_refused_with_a_remedy(cut):
    for call in (lambda a: cqsa.attention(X, X, a), lambda a: cqsa.linear(X, a), lambda a: cqsa.compare(a, X)):
        with pytest.raises(cqsa.ArgumentError, match=r"Convert it with np\.asarray\((v|weight|out)\)"):
            call(Convertible(X, cut))


@pytest.mark.parametrize("argument", ["v", "bias", "mask", "ids", "lengths", "bandwidth", "table"])
def test_a_column_that_takes_no_tuple_is_read(argument):
    data, call = ARGUMENTS[argument]
    np.testing.assert_allclose(call(Convertible(data, lambda x, key: x.tolist()[key])), call(data))
