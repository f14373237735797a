"""The advice for a FITS table of astropy joins its columns one by one, so that their scales apply."""

import re

import numpy as np
import pytest

import cqsa_arrays as cqsa

COUNTS = np.random.default_rng(0).integers(0, 10_000, (3, 20), "int32")


class FITS_rec(np.recarray):
    """Like that of astropy, it takes no list of names, and scales the column that it is asked for."""

    def __getitem__(self, name):
        return np.asarray(self)[str(name)] * (0.001 if name == "x" else 1)


def advised(q):
    with pytest.raises(cqsa.ArgumentError, match="a FITS table") as refusal:
        cqsa.log_sum_exp(q, q, score=cqsa.gaussian(1))
    return eval(re.search(r"you need: (.*float\))\.", str(refusal.value))[1], {"np": np, "q": q})


@pytest.mark.parametrize("shape", [(), (2,)])
def test_the_advice_takes_one_field_at_a_time(shape):
    other = COUNTS[1:].T if shape else COUNTS[1]
    table = np.rec.fromarrays([COUNTS[0], other, ["star"] * 20], [("x", "i4"), ("y", "i4", shape), ("kind", "U4")])
    np.testing.assert_allclose(advised(table.view(FITS_rec)), np.column_stack([COUNTS[0] / 1000, other]))


def test_the_advice_applies_the_scale_of_a_fits_table(tmp_path):
    fits = pytest.importorskip("astropy.io.fits")
    path = tmp_path / "stars.fits"
    columns = [fits.Column(name, "J", array=counts) for name, counts in zip("xyz", COUNTS, strict=True)]
    fits.BinTableHDU.from_columns(columns).writeto(path)
    fits.setval(path, "TSCAL1", value=0.001, ext=1)
    np.testing.assert_allclose(advised(fits.getdata(path, memmap=False)), COUNTS.T * [0.001, 1, 1])
