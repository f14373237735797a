"""Errors about shapes show the caller's own shapes, and advise only what would make them agree."""

import itertools
import re

import numpy as np
import pandas as pd
import pytest
import xarray as xr

import cqsa_arrays as cqsa


def message(*shapes, **keywords):
    """Return the error of attention for arrays of these shapes, or "" if they agree."""
    try:
        cqsa.plan(*map(np.ones, shapes), device="cpu", **keywords)
    except cqsa.ArgumentError as error:
        return str(error)
    return ""


def test_the_whole_message_for_vectors_of_other_lengths():
    assert message((100, 64), (100, 3), (100, 64)) == (
        "k: it has vectors of length 3, but q has vectors of length 64 (shapes (100, 3) and (100, 64))."
        " Its axes are read as tokens x head_dim."
    )


@pytest.mark.parametrize(
    ("shapes", "layout", "says"),
    [
        ([(9, 4), (9, 4), (1,)], None, "v: it has 1 token, but k has 9 tokens (shapes (1,) and (9, 4))"),
        (
            [(9, 4, 2), (9, 3, 2), (9, 3, 2)],
            "nhd",
            "4 heads, which is not a multiple of 3 (shapes (9, 3, 2) and (9, 4,",
        ),
        ([(2, 3, 1, 9, 4), (2, 3, 1, 9, 5), (2, 3, 1, 9, 5)], None, "(shapes (2, 3, 1, 9, 5) and (2, 3, 1, 9, 4))"),
        ([(9, 4), (0, 4), (0, 4)], None, "k: it is empty (shape (0, 4))."),
    ],
)
def test_shapes_are_shown_as_they_were_passed(shapes, layout, says):
    assert says in message(*shapes, layout=layout)


def test_a_mask_is_shown_in_its_own_shape():
    assert message((9, 4), (9, 4), (9, 4), mask=np.ones((3, 3), bool)).startswith("mask: its shape (3, 3) does not")


def test_an_advised_transposition_makes_the_shapes_agree():
    advised = 0
    for q, k, v in itertools.product(itertools.product((2, 3, 5), repeat=2), repeat=3):
        for code in re.findall(r"pass ([qkv]\.T(?: and k\.T)?)", message(q, k, v)):
            shapes = [
                shape[::-1] if f"{name}.T" in code else shape for name, shape in zip("qkv", (q, k, v), strict=True)
            ]
            remaining = message(*shapes)
            assert not remaining or "pass v.T" in remaining, (q, k, v, code)
            advised += 1
    assert advised > 100


def test_a_layout_is_advised_only_if_the_shapes_agree_in_it():
    shapes = (2, 10, 4, 8), (2, 7, 2, 8), (2, 7, 2, 8)
    assert "pass layout='bnhd'" in message(*shapes)
    assert not message(*shapes, layout="bnhd")
    assert "layout" not in message((2, 10, 4, 8), (2, 7, 3, 8), (2, 7, 3, 8))


POINTS = np.random.default_rng(0).standard_normal((30, 4))


def advised(call, **names):
    """Return the value of each piece of code that the refusal of ``call`` tells to pass."""
    with pytest.raises(cqsa.ArgumentError) as caught:
        call()
    codes = re.findall(r"pass (.*?)\.(?: |$)", caught.value.remedy)
    return {code: eval(code, {"np": np, **names}) for code in codes}


@pytest.mark.parametrize("kind", [np.asarray, list, tuple, pd.Series])
@pytest.mark.parametrize("name", "qk")
def test_the_advice_for_a_single_vector_works(name, kind):
    vector = kind(POINTS[0])
    arrays = {"q": POINTS, "k": POINTS, name: vector}
    [(code, row)] = advised(lambda: cqsa.log_sum_exp(**arrays), **arrays).items()
    assert ("np.asarray" in code) == (kind is not np.asarray)
    np.testing.assert_array_equal(row, POINTS[:1])


@pytest.mark.parametrize("kind", [np.asarray, np.ndarray.tolist, pd.DataFrame])
@pytest.mark.parametrize(
    ("name", "shape", "fitting_shape"),
    [
        ("bias", (30, 1), (1, 30)),
        ("mask", (30, 1), (1, 30)),
        ("mask", (2, 30), (2, 1, 1, 30)),
        ("mask", (30, 4), (30,)),
    ],
)
def test_the_advice_for_a_mask_or_bias_works(name, shape, fitting_shape, kind):
    given = kind(np.ones(shape, bool if name == "mask" else float))
    k = np.tile(POINTS, (2, 1, 1, 1))
    pairs = {name: given}
    [(code, array)] = advised(lambda: cqsa.log_sum_exp(k[:, :, :10], k, **pairs), **pairs).items()
    assert ("np.asarray" in code) == (kind is not np.asarray)
    assert array.shape == fitting_shape


@pytest.mark.parametrize("name", "qk")
def test_stacked_points_are_to_be_transposed(name):
    stations = xr.DataArray(POINTS[:7], dims=("station", "xy"))
    grid = xr.DataArray(POINTS.reshape(5, 6, 4), dims=("lat", "lon", "xy")).stack(cell=("lat", "lon"))
    arrays = {"q": stations, "k": stations, name: grid}
    [(code, points)] = advised(lambda: cqsa.log_sum_exp(**arrays), **arrays).items()
    assert code == f"{name}.T"
    expected = cqsa.log_sum_exp(**{"q": POINTS[:7], "k": POINTS[:7], name: POINTS})
    np.testing.assert_allclose(cqsa.log_sum_exp(**arrays | {name: points}), expected)


def test_a_mask_that_hides_all_keys_need_not_have_an_offset():
    assert "If it has an offset, check it" in message(*[(1, 1, 9, 4)] * 3, mask=cqsa.lengths([0]))
