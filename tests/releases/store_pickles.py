"""Store pickles of a release's masks, tables, scores and biases, and of what its calls return and raise.

PYTHONPATH=CHECKOUT:tests python tests/releases/store_pickles.py COMMIT

It works in a temporary folder, because plans and files record the folder in which they were made.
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
from cqsa_arrays.calls.run import work_on
from cqsa_arrays.durable import Share
from cqsa_arrays.verification.partial import verify_partial
from cqsa_arrays.verification.recomputation import compare_with_device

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


def opened_file():
    """Return the bytes of "x.h5", and that file as it was opened by its relative name. No array of it was used."""
    with TemporaryDirectory() as folder, chdir(folder):
        with h5py.File("x.h5", "w") as file:
            file["points"] = X
        return Path("x.h5").read_bytes(), cqsa.open("x.h5")


def result_in_a_file():
    """Return the bytes and modification times of "x.npy" and "out.h5", and the result, with that relative path."""
    with TemporaryDirectory() as folder, chdir(folder):
        np.save("x.npy", X)
        result = cqsa.attention("x.npy", "x.npy", "x.npy", device="cpu", out="out.h5")
        result.stored = replace(result.stored, path="out.h5")
        files = {name: (Path(name).read_bytes(), os.stat(name).st_mtime_ns) for name in ("x.npy", "out.h5")}
        return files, result


def failed_reports():
    """Return a report of each class, with its text and its JSON."""
    with TemporaryDirectory() as folder, chdir(folder):
        np.save("x.npy", X)
        inputs = ["x.npy"] * 3
        for name in ("good.h5", "bad.h5", "good.npy", "bad.npy"):
            cqsa.attention(*inputs, device="cpu", out=name)
        with h5py.File("bad.h5", "r+") as file:
            file["out"][...] = 42
        np.load("bad.npy", mmap_mode="r+")[...] = 42
        options = cqsa.Options(durable=True, lanes=2)
        work_on(cqsa.attention.request(*inputs, device="cpu", out="open.h5", options=options), Share(1))
        reports = [
            cqsa.verify("bad.h5"),
            cqsa.verify(X, cqsa.rms_norm, X),
            cqsa.compare((X, X), (X, 2 * X)),
            cqsa.compare("bad.h5", "good.h5"),
            cqsa.compare("bad.npy", "good.npy"),
            compare_with_device("bad.h5", "cpu"),
            verify_partial("open.h5", tolerance=0),
        ]
    return [(report, str(report), report.to_json()) for report in reports]


def returned_values(release):
    """Return values other than arguments by name, each as a pickle of its own."""
    values = {
        "statistics": cqsa.statistics(X, X, X, device="cpu"),
        "report": cqsa.compare(X + 1e-3, X),
        "options": cqsa.Options(threads=3, lanes=2, restart=True),
        "file and array": file_and_array(),
        "opened file": opened_file(),
        "result in a file": result_in_a_file(),
        "failed reports": failed_reports(),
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
    with TemporaryDirectory() as folder, chdir(folder):
        values = returned_values(sys.argv[1])
    (STORED / f"{sys.argv[1]}-values.pickle").write_bytes(pickle.dumps(values))
    cases = [(name, value, attend(name, value)) for name, value in values_of(sys.argv[1])]
    (STORED / f"{sys.argv[1]}.pickle").write_bytes(pickle.dumps(cases))
