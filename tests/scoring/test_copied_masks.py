"""Copies and pickles of masks, scores and biases keep their labels and causal offsets. What made them cannot change."""

import copy
import operator
import pickle
from collections import Counter

import dask.array as da
import h5py
import numpy as np
import pandas as pd
import pytest
import xarray as xr
from support.cases.dense import assert_close

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.masking.condition import causal_offsets

BATCH, HEADS, N = 3, 2, 12
VALUES = np.random.default_rng(0).standard_normal((BATCH, HEADS, N, 4))
LABELS = {"entry": [7, 8, 9], "head": [20, 30], "time": 5 + np.arange(N), "feature": list("abcd")}
X = xr.DataArray(VALUES, LABELS, list(LABELS))
IDS = np.arange(N) % 3
DUPLICATES = {"pickle": lambda value: pickle.loads(pickle.dumps(value)), "copy": copy.copy, "deepcopy": copy.deepcopy}
each_duplicate = pytest.mark.parametrize("duplicate", DUPLICATES.values(), ids=DUPLICATES)


def shuffled(values, dimension, rng):
    return pd.Series(values, LABELS[dimension]).iloc[rng.permutation(len(values))]


def draw_part(rng):
    """Return a mask with labels in a drawn order, and the same mask without labels."""
    kind = rng.integers(9)
    if kind < 3:
        ids = rng.integers(3, size=N)
        if kind == 2:
            ids.sort()
        labelled = shuffled(ids, "time", rng)
        return cqsa.segments(labelled.sort_values() if kind == 1 else labelled), cqsa.segments(ids)
    if kind == 3:
        counts = rng.integers(1, N, BATCH)
        return cqsa.lengths(shuffled(counts, "entry", rng)), cqsa.lengths(counts)
    width = int(rng.integers(N))
    plain = [
        cqsa.causal(width),
        cqsa.window(width, 2),
        cqsa.grid_window((3, 4), 1),
        cqsa.visible(lambda query, key: (query + key) % 3 != 1),
        rng.random(N) < 0.8,
    ][kind - 4]
    return plain, plain


def draw_mask(seed):
    rng = np.random.default_rng(seed)
    labelled = cqsa.segments(shuffled(0 * IDS, "time", rng))
    plain = cqsa.segments(0 * IDS)
    for step in range(rng.integers(1, 4)):
        combine = operator.or_ if step and rng.random() < 0.3 else operator.and_
        labelled_part, plain_part = draw_part(rng)
        labelled = combine(labelled, labelled_part)
        plain = combine(plain, plain_part)
    return (~labelled | cqsa.window(0, 0), ~plain | cqsa.window(0, 0)) if rng.random() < 0.1 else (labelled, plain)


@each_duplicate
def test_drawn_masks_keep_their_labels(duplicate):
    kinds = Counter()
    for seed in range(60):
        labelled, plain = draw_mask(seed)
        kinds[type(labelled).__name__] += 1
        expected = cqsa.attention(VALUES, VALUES, VALUES, mask=plain)
        assert_close(cqsa.attention(X, X, X, mask=duplicate(labelled)).values, expected)
        assert causal_offsets(duplicate(labelled)) == causal_offsets(labelled)
    assert min(kinds[kind] for kind in ("Pieces", "Layers", "Condition", "EntryLayers")) >= 2, kinds


@each_duplicate
@pytest.mark.parametrize(
    "mask",
    [cqsa.lengths(9), cqsa.window(None, 0), cqsa.window(3, 20), cqsa.grid_window((3, 4), 1), cqsa.lengths([3, 4, 5])],
    ids=str,
)
def test_causal_offsets_are_kept(mask, duplicate):
    assert causal_offsets(duplicate(mask & cqsa.causal(11))) == (11,)


@each_duplicate
def test_a_decay_counts_from_the_kept_offset(duplicate):
    q, k, v = VALUES[:, 0]
    mask = duplicate(cqsa.lengths(9) & cqsa.causal(11))
    out = cqsa.linear_attention(q[:1], k, v, mask=mask, decay=0.5, normalize=False, feature_map="identity")
    assert_close(out, (q[:1] @ k[:9].T * 0.5 ** (11 - np.arange(9))) @ v[:9])


def test_several_batch_axes_keep_the_offset_of_a_condition():
    q, k, v = VALUES[:, 0]
    mask = cqsa.visible(lambda key: key < 9) & cqsa.causal(11)
    expected = cqsa.linear_attention(q[:1], k, v, mask=mask, decay=0.5)
    out = cqsa.linear_attention(*(array[None, None, None] for array in (q[:1], k, v)), mask=mask, decay=0.5)
    assert_close(out[0, 0, 0], expected)


@each_duplicate
def test_a_long_chain_of_masks_keeps_its_labels(duplicate):
    mask = cqsa.segments(pd.Series(IDS, LABELS["time"]).sort_values())
    for width in range(600, 0, -1):
        mask = mask & cqsa.window(width + 3, 0)
    expected = cqsa.attention(VALUES, VALUES, VALUES, mask=cqsa.segments(IDS) & cqsa.window(4, 0))
    assert_close(cqsa.attention(X, X, X, mask=duplicate(mask)).values, expected)


@each_duplicate
def test_bandwidths_keep_their_labels(duplicate):
    widths = np.array([0.5, 1, 2, 4])
    score = duplicate(cqsa.gaussian(pd.Series(widths, LABELS["feature"])[::-1]))
    expected = cqsa.attention(VALUES, VALUES, VALUES, score=cqsa.gaussian(widths))
    assert_close(cqsa.attention(X, X, X, score=score).values, expected)


SLOPES = pd.Series([0.5, 0.25], LABELS["head"])[::-1]
COMPARED = {
    "alibi": {"bias": cqsa.alibi(SLOPES)},
    "sum": {"bias": cqsa.relative_bias([1, 2, 3]) + cqsa.alibi(SLOPES) + np.zeros(N)},
    "causal": {"mask": cqsa.causal(pd.Series([0, 1, 2], LABELS["entry"])[::-1])},
}


@each_duplicate
@pytest.mark.parametrize("keywords", COMPARED.values(), ids=COMPARED)
def test_labels_that_are_only_compared_are_still_refused(keywords, duplicate):
    with pytest.raises(cqsa.ArgumentError, match="do not match those of q"):
        cqsa.attention(X, X, X, **{name: duplicate(value) for name, value in keywords.items()})


@pytest.mark.parametrize("combine", [operator.and_, operator.or_])
def test_a_function_beside_labels_is_traced_once(combine):
    traces = []

    def near(query, key):
        traces.append(None)
        return abs(query - key) <= len(traces)

    mask = combine(cqsa.segments(pd.Series(IDS)), near)
    visible = combine(IDS[:, None] == IDS, abs(np.subtract.outer(range(N), range(N))) <= 1)
    for each in (mask, mask, pickle.loads(pickle.dumps(mask))):
        assert_close(cqsa.attention(*VALUES, mask=each), cqsa.attention(*VALUES, mask=visible))
    assert len(traces) == 1


@pytest.mark.parametrize(("make", "numbers"), [(cqsa.segments, IDS), (cqsa.lengths, np.array([3, 9, 5]))])
def test_an_array_beside_labels_is_read_once(make, numbers, tmp_path):
    expected = cqsa.attention(VALUES, VALUES, VALUES, mask=make(numbers, numbers))
    reused = numbers.copy()
    with h5py.File(tmp_path / "ids.h5", "w") as file:
        file["ids"] = numbers
        lazy = xr.DataArray(da.from_array(file["ids"]))
        masks = [make(pd.Series(numbers), reused), make(file["ids"], pd.Series(numbers))]
        masks.append(pickle.loads(pickle.dumps(make(lazy, file["ids"]))))
    reused[:] = 1
    for mask in masks:
        assert_close(cqsa.attention(VALUES, VALUES, VALUES, mask=DUPLICATES["pickle"](mask)), expected)
