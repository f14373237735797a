"""Store pickles of a release's masks, tables, scores and biases, and of what its calls return and raise.

PYTHONPATH=CHECKOUT python tests/releases/store_pickles.py COMMIT
"""

import os
import pickle
import sys
from contextlib import chdir
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import h5py
import numpy as np
from store_release import STORED

import cqsa_arrays as cqsa

X = np.random.default_rng(0).standard_normal((2, 2, 12, 2))


def values_of(release):
    """Return pairs of an argument's name and its value."""
    if release == "dc534db":
        return [("mask", cqsa.causal(3))]
    ids, near, widths = cqsa.table(np.arange(12) % 3), cqsa.table([0, 1, 0, 2, 0]), cqsa.table([2, 5])
    masks = [
        cqsa.causal(3),
        cqsa.window(1, 2) | cqsa.global_tokens(1),
        cqsa.lengths([5, 9], [7, 12]) & cqsa.causal([0, 2]),
        cqsa.segments(np.arange(12) // 2 % 3),
        cqsa.block_sparse(X[0, :, :2] > 0, 6),
        cqsa.visible(lambda query, key: (ids[query] == ids[key]) | (near[key - query] > 0)),
        (cqsa.visible(lambda key, head, batch: key % 7 < widths[head] + batch) & cqsa.causal()) | cqsa.lengths([1, 3]),
    ]
    return [
        *(("mask", mask) for mask in masks),
        ("table", near),
        ("score", cqsa.gaussian([0.5, 2])),
        ("score", cqsa.laplacian(2)),
        ("bias", cqsa.alibi([0.5, 0.1], 2)),
        ("bias", cqsa.relative_bias([1, 2, 4])),
    ]


def attend(name, value):
    call = {"score": lambda product, query, key: product + value[key - query]} if name == "table" else {name: value}
    return cqsa.attention(X, X, X, device="cpu", **call)


def file_and_array():
    """Return the bytes of "x.h5", modified at time 0, and the array in it, which has that relative path."""
    with TemporaryDirectory() as folder, chdir(folder):
        with h5py.File("x.h5", "w") as file:
            file["k"] = file["v"] = file.create_dataset("q", data=X, chunks=X.shape)
        os.utime("x.h5", (0, 0))
        array = cqsa.open("x.h5").q
        array.stored = replace(array.stored, path="x.h5")
        return Path("x.h5").read_bytes(), array


def returned_values(release):
    """Return values other than arguments by name, each as a pickle of its own."""
    values = {
        "statistics": cqsa.statistics(X, X, X, device="cpu"),
        "report": cqsa.compare(X + 1e-3, X),
        "options": cqsa.Options(threads=3, lanes=2, restart=True),
        "file and array": file_and_array(),
        "covers": [
            cqsa.plan(X, X, X, causal=True, device="cpu", options=cqsa.Options(**options)).build_cover()
            for options in ({"cover": "cqs", "chunks": 3}, {"cover": "rectangular"})
        ],
    }
    try:
        cqsa.attention(X, X, X, device="cpu", memory=1)
    except cqsa.BudgetError as error:
        values["error"] = error
    if release not in ("dc534db", "2f2028e"):  # see the guide to upgrading
        values["plan"] = cqsa.plan(X, X, X, causal=True, device="cpu", options=cqsa.Options(durable=True), out="o.h5")
        values["plans"] = cqsa.attention_backward.plan(X, X, X, X, device="cpu") + cqsa.top_k.plan(
            X, X, 2, device="cpu"
        )
    pickles = {name: pickle.dumps(value) for name, value in values.items()}
    for name, data in list(pickles.items()):
        try:
            pickle.loads(data)
        except TypeError:  # the release cannot read it itself
            del pickles[name]
    return pickles


if __name__ == "__main__":
    (STORED / f"{sys.argv[1]}-values.pickle").write_bytes(pickle.dumps(returned_values(sys.argv[1])))
    cases = [(name, value, attend(name, value)) for name, value in values_of(sys.argv[1])]
    (STORED / f"{sys.argv[1]}.pickle").write_bytes(pickle.dumps(cases))
