"""The levels of an index are matched by their names."""

import itertools

import numpy as np
import pandas as pd
import pytest

import cqsa_arrays as cqsa


def grid(shape, names):
    index = pd.MultiIndex.from_product([range(length) for length in shape], names=names)
    return pd.DataFrame(np.random.default_rng(0).random((len(index), 2)), index)


@pytest.mark.parametrize("shape", [(3, 3, 3), (2, 3, 4)])
@pytest.mark.parametrize("names", ["zyx", (2, 0, 1)])
def test_any_order_of_levels_gives_the_same_result(shape, names):
    k = grid(shape, list(names))
    ids = (k[0] * 3).astype(int)

    def results(arrange):
        yield cqsa.attention(k, k, arrange(k))
        yield cqsa.attention(k, k, k, bias=arrange(k[0]))
        yield cqsa.attention(k, k, k, mask=cqsa.segments(arrange(ids)))
        yield cqsa.rms_norm(k, residual=arrange(k))

    expected = list(results(lambda x: x.to_numpy()))
    for order in itertools.permutations(names):

        def restacked(x, order=order):
            levels = [x.index.get_level_values(name) for name in order]
            return x.set_axis(pd.MultiIndex.from_arrays(levels)).sort_index()

        for result, wanted in zip(results(restacked), expected, strict=True):
            np.testing.assert_allclose(result, wanted)


@pytest.mark.parametrize("names", [("x", None), ("x", "z")])
def test_a_shared_name_in_another_place_is_refused(names):
    k = grid((3, 3), ["y", "x"])
    with pytest.raises(
        cqsa.ArgumentError, match=r"^v: its index has the levels \('x',.*but that of k has \('y', 'x'\)"
    ):
        cqsa.attention(k, k, k.rename_axis(names))


@pytest.mark.parametrize("names", [(None, None), ("row", "column"), ("y", None)])
def test_other_levels_count_by_position(names):
    k = grid((3, 3), ["y", "x"])
    np.testing.assert_allclose(cqsa.attention(k, k, k.rename_axis(names)[::-1]), cqsa.attention(k, k, k))


def test_a_refusal_shows_labels_that_differ():
    k = pd.Series(np.ones(12), [*range(8), 8, 9, 10, 10])
    with pytest.raises(cqsa.ArgumentError, match=r"\[\.\.\., 9, 8, 10, 10\].*\[\.\.\., 8, 9, 10, 10\]"):
        cqsa.attention(k, k, k.set_axis([*range(8), 9, 8, 10, 10]))
