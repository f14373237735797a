"""``np.where`` refuses a mask as its condition. Everywhere else, array libraries take a mask for a plain object."""

import dask.array as da
import numpy as np
import pytest
import xarray as xr

import cqsa_arrays as cqsa

KEEP = np.arange(4) % 2 == 0
MASKS = {
    "causal": cqsa.causal(),
    "window": cqsa.window(1, 1),
    "segments": cqsa.segments([0, 0, 1, 1]),
    "function": cqsa.visible(lambda query, key: (query + key) % 3 == 0),
    "with an array": cqsa.causal() & KEEP,
}


@pytest.mark.parametrize("mask", MASKS.values(), ids=MASKS)
def test_a_mask_is_refused_as_the_condition_of_np_where(mask):
    for value in (0, np.zeros((4, 4)), da.zeros((4, 4)), *MASKS.values()):
        with pytest.raises(TypeError, match="Pass it as mask, and combine masks with &"):
            np.where(mask, value, -np.inf)


@pytest.mark.parametrize("mask", MASKS.values(), ids=MASKS)
def test_a_mask_is_neither_true_nor_false(mask):
    other = cqsa.window(1, 0)
    slips = (
        lambda: mask and other,
        lambda: mask or other,
        lambda: not mask,
        lambda: xr.where(mask, 0, -np.inf),
        lambda: np.ma.where(mask, 0, -np.inf),
    )
    for slip in slips:
        with pytest.raises(cqsa.ArgumentError, match=r"Combine masks with &, \| and ~"):
            slip()


def test_np_where_chooses_between_masks():
    first, second = MASKS["causal"], MASKS["segments"]
    assert np.where(False, first, second).item() is second
    assert np.where(KEEP, first, second).tolist() == [first, second, first, second]
    lazy = np.where(da.from_array(KEEP), first, second)
    assert isinstance(lazy, da.Array)
    assert lazy.compute().tolist() == [first, second, first, second]


def test_other_functions_take_a_mask_for_an_object():
    mask = MASKS["causal"]
    assert np.shape(mask) == ()
    assert np.repeat(a=mask, repeats=2).tolist() == [mask, mask]
    assert np.stack([mask, mask]).tolist() == [mask, mask]
    assert np.append(np.ma.masked_all(1), mask)[1] is mask
    assert isinstance(np.append(mask, da.ones(1)), da.Array)
    with pytest.raises(TypeError):
        np.ones(2, like=mask)


def test_xarray_takes_a_mask_for_a_single_value():
    mask = MASKS["causal"]
    assert xr.DataArray(mask).item() is mask
    assert xr.Dataset({"mask": mask})["mask"].item() is mask
