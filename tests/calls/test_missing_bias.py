"""The warning about a missing value in a bias names its key, and its query if the bias has rows."""

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.storage.libraries.key_vectors import PIECE_KEYS

LONG = 2 * PIECE_KEYS + 50


def masked(bias, folder):
    return np.ma.masked_invalid(bias)


def in_file(fill):
    def form(bias, folder):
        with h5py.File(folder / "bias.h5", "w") as file:
            file["bias"] = np.where(np.isnan(bias), fill, bias)
            file["bias"].attrs["_FillValue"] = fill
        return f"{folder}/bias.h5:/bias"

    return form


@pytest.mark.parametrize("form", [masked, in_file(-999.0), in_file(np.nan)], ids=["masked", "number", "NaN"])
@pytest.mark.parametrize(
    ("key_count", "shape", "index", "place"),
    [
        (30, (30,), 17, "for key 17"),
        (30, (2, 1, 30), (1, 0, 17), "for key 17"),
        (30, (20, 30), (5, 17), "for query 5 and key 17"),
        (30, (2, 20, 30), (1, 19, 29), "for query 19 and key 29"),
        (30, (2, 20, 1), (1, 5, 0), "for query 5"),
        (LONG, (LONG,), LONG - 3, f"for key {LONG - 3}"),
        (LONG, (2, 1, LONG), (1, 0, PIECE_KEYS + 1), f"for key {PIECE_KEYS + 1}"),
    ],
)
def test_the_place_of_a_gap(key_count, shape, index, place, form, tmp_path, caplog):
    bias = np.random.default_rng(0).standard_normal(shape)
    bias[index] = np.nan
    k = np.ones((2, key_count, 1))
    cqsa.attention(np.ones((2, 20, 1)), k, k, bias=form(bias, tmp_path))
    [warning] = caplog.messages
    assert "(bias: " in warning
    assert f" {place})" in warning
