"""The sample of a long mask or bias of the keys is all of it, and no call relies on the hash of an earlier call."""

import os

import numpy as np
import pytest
from support.cases.dense import assert_close, dense
from support.cases.key_vector_calls import choose_paging

import cqsa_arrays as cqsa
from cqsa_arrays.durable.provenance.inputs import Hints
from cqsa_arrays.storage.libraries.key_vectors import KeyVectors

KEYS = 3000
LANES = 3
X = "x.npy"


@pytest.fixture(autouse=True)
def x(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    choose_paging(monkeypatch, is_paged=True)
    x = np.random.default_rng(0).standard_normal((LANES, KEYS, 2), "f4")
    np.save(X, x)
    return x


def run(operation=cqsa.attention, argument="bias", **options):
    arrays = [X] * (3 if operation is cqsa.attention else 4)
    options = cqsa.Options(durable=True, lanes=LANES, sync=False, **options)
    return operation(*arrays, **{argument: "vector.npy"}, device="cpu", out="out.h5", options=options)


def stop(*arguments):
    with pytest.raises(cqsa.JobStopped):
        run(*arguments, max_time=1e-9)


@pytest.mark.parametrize(("seed", "argument"), [(0, "bias"), (1, "mask"), (2, "bias")])
@pytest.mark.parametrize("is_finished", [False, True])
def test_an_edit_through_a_map_is_noticed_by_the_next_call(monkeypatch, x, seed, argument, is_finished):
    rng = np.random.default_rng(seed)
    vector = np.lib.format.open_memmap("vector.npy", "w+", "f4" if argument == "bias" else bool, (KEYS,))
    vector[:] = rng.random(KEYS) < 0.5
    # A write to a dirty page leaves the times of the file, until the system happens to write that page back.
    first_hints = {}
    hints_of = Hints.of
    monkeypatch.setattr(Hints, "of", lambda path, **parts: first_hints.setdefault(path, hints_of(path, **parts)))
    if is_finished:
        run(cqsa.attention, argument)
    else:
        stop(cqsa.attention, argument)

    key = rng.integers(KEYS)
    vector[key] = not vector[key]

    with pytest.raises(cqsa.CqsaError, match="already exists" if is_finished else "is not the input"):
        run(cqsa.attention, argument)
    with pytest.raises(cqsa.StorageError, match="has changed"):
        (cqsa.verify if is_finished else cqsa.resume)("out.h5")
    out = run(cqsa.attention, argument, restart=True, overwrite=True)
    exact = dense(x[:, :50], x, x, bias=vector) if argument == "bias" else dense(x[:, :50], x, x, seen=vector)
    assert_close(out[:, :50], exact)


def test_a_call_hashes_a_vector_a_few_times_however_many_lanes_it_computes(monkeypatch):
    np.save("vector.npy", np.zeros(KEYS, "f4"))
    hashes = []
    pieces = KeyVectors.pieces
    monkeypatch.setattr(KeyVectors, "pieces", lambda *arguments: hashes.append(1) or pieces(*arguments))
    monkeypatch.setattr("cqsa_arrays.durable.provenance.watch.cheap_to_hash", lambda *arguments: [])

    def count(function, *arguments, **keywords):
        hashes.clear()
        function(*arguments, **keywords)
        return len(hashes)

    counts = {"begin": count(stop)}
    counts["lane"] = count(cqsa.run_lane, "out.h5")
    counts["resume"] = count(cqsa.resume, "out.h5")
    counts["verify"] = count(cqsa.verify, "out.h5", rows=4)
    counts["job"] = count(run, overwrite=True)
    counts["gradients"] = count(run, cqsa.attention_backward, overwrite=True)
    assert counts == {"begin": 1, "lane": 0, "resume": 2, "verify": 1, "job": 1, "gradients": 2}


def test_a_lane_hashes_a_vector_whose_time_has_changed():
    np.save("vector.npy", np.zeros(KEYS, "f4"))
    stop()
    np.load("vector.npy", "r+")[KEYS // 2] = 1
    os.utime("vector.npy", (1e9, 1e9))
    with pytest.raises(cqsa.StorageError, match="has changed"):
        cqsa.run_lane("out.h5")
