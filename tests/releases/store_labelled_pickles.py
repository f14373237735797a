"""Store pickles of masks, scores and biases that have labels or causal offsets, for releases from 30536861 on.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_labelled_pickles.py COMMIT

Each is stored with the output that the release computes after loading it. Up to 0.10.8, some classes left their labels
out of a pickle, so their outputs pair them by position. The labels are integers, which every pandas pickles alike.
"""

import pickle
import sys

import numpy as np
import pandas as pd
import xarray as xr
from store_release import STORED

import cqsa_arrays as cqsa

LABELS = {"batch": [10, 20], "head": [1, 2], "token": list(range(100, 112)), "feature": [7, 8]}
X = xr.DataArray(np.random.RandomState(0).standard_normal((2, 2, 12, 2)), coords=LABELS)


def in_order(values, axis):
    return pd.Series(values, pd.Index(LABELS[axis], name=axis))


def in_reverse(values, axis):
    return in_order(values, axis).iloc[::-1]


def arguments():
    """Return the keyword and the value of each case, by its name."""
    runs = cqsa.segments(in_reverse([0] * 3 + [1] * 4 + [2] * 5, "token"))
    scattered = cqsa.segments(in_order(np.arange(12) % 3, "token").sort_values(kind="stable"))
    lengths = cqsa.lengths(in_reverse([5, 9], "batch"))
    slopes = cqsa.alibi(in_order([0.5, 0.1], "head"))
    masks = {
        "segments": runs,
        "sorted segments": scattered,
        "lengths": lengths,
        "offsets": cqsa.causal(in_order([0, 2], "batch")),
        "window": cqsa.window(2, 1, offset=in_order([0, 2], "batch")),
        "global tokens": cqsa.global_tokens(3, offset=in_order([0, 2], "batch")),
        "segments and causal": runs & cqsa.causal(1),
        "segments or lengths": runs | lengths,
        "other segments": ~runs,
        "segments and a condition": runs & cqsa.visible(lambda query, key: (query + key) % 3 > 0),
        "segments and an array": runs & (np.arange(12) % 4 > 0),
        "offset beside lengths": cqsa.lengths(9) & cqsa.causal(11),
        "offset beside a window": cqsa.window(None, 0) & cqsa.causal(8),
    }
    return {
        **{name: ("mask", mask) for name, mask in masks.items()},
        "gaussian": ("score", cqsa.gaussian(in_reverse([0.5, 2], "feature"))),
        "laplacian": ("score", cqsa.laplacian(in_reverse([0.5, 2], "feature"))),
        "alibi": ("bias", slopes),
        "sum of biases": ("bias", slopes + cqsa.relative_bias([1, 2, 4])),
    }


def attend(keyword, value):
    return cqsa.attention(X, X, X, device="cpu", **{keyword: value}).values


if __name__ == "__main__":
    cases = {}
    for name, (keyword, value) in arguments().items():
        data = pickle.dumps(value)
        cases[name] = (keyword, data, attend(keyword, pickle.loads(data)))
    (STORED / f"{sys.argv[1]}-labelled.pickle").write_bytes(pickle.dumps(cases))
