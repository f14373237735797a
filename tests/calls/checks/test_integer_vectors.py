"""A missing or wrong integer in a long mask or bias of the keys is refused before the work starts."""

import os
from collections import Counter

import h5py
import numpy as np
import pandas as pd
import pytest
from support.cases.dense import assert_close, dense
from support.cases.key_vector_calls import PLACES, choose_paging, stored
from support.fresh_process import in_fresh_process
from support.peak import added_by

import cqsa_arrays as cqsa
from cqsa_arrays.cli.main import main
from cqsa_arrays.storage.libraries.key_vectors import KeyVectors

KEYS = 1500
X = "x.npy"
OPERATIONS = {"attention": 3, "log_sum_exp": 2, "column_sums": 2, "attention_backward": 4}  # their numbers of arrays


@pytest.fixture(autouse=True)
def x(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    x = np.random.default_rng(0).standard_normal((2, 2, KEYS, 2), "f4")
    np.save(X, x)
    return x


@pytest.fixture
def runs(monkeypatch):
    """The plans that have begun to run."""
    return choose_paging(monkeypatch, is_paged=True)


@pytest.fixture
def checked_keys(monkeypatch, runs):
    """Counts the elements that the check reads, by their type."""
    counts = Counter()

    class Counted(KeyVectors):
        def read_box(self, *box):
            elements = super().read_box(*box)
            counts[self.innermost.dtype.name] += elements.size
            return elements

    monkeypatch.setattr("cqsa_arrays.calls.checks.integer_vectors.KeyVectors", Counted)
    return counts


def call(operation="attention", **keywords):
    return getattr(cqsa, operation)(*[X] * OPERATIONS[operation], device="cpu", **keywords)


def assert_refused_at_once(runs, message, operation="attention", **keywords):
    files = sorted(os.listdir())
    with pytest.raises(cqsa.ArgumentError, match=message):
        call(operation, **keywords)
    assert not runs
    assert sorted(os.listdir()) == files


def write_flags(last, dtype="i1"):
    flags = (np.random.default_rng(1).random(KEYS) < 0.8).astype(dtype)
    flags[-1] = last
    with h5py.File("flags.h5", "w") as file:
        file["x"] = flags
        if dtype != "bool":
            file["x"].attrs["_FillValue"] = np.array(-1, dtype)
    return flags


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("operation", ["attention", "attention_backward"])
def test_a_missing_flag(runs, operation, durable):
    write_flags(-1)
    options = cqsa.Options(durable=durable)
    assert_refused_at_once(runs, "missing elements", operation, mask="flags.h5:/x", out="out.h5", options=options)


@pytest.mark.parametrize("seed", range(14))
def test_a_drawn_wrong_flag(runs, seed):
    rng = np.random.default_rng([9, seed])
    shape = [(KEYS,), (2, 1, KEYS), (2, 1, 1, KEYS), (2, 2, 1, KEYS)][rng.integers(4)]
    flags = rng.integers(0, 2, shape).astype(rng.choice(["i1", ">i2", "i8"]))
    wrong = rng.choice([-1, 2, 100])
    flags.flat[-rng.integers(1, KEYS // 2)] = wrong
    mask = cqsa.causal() & np.ones(KEYS, bool) & stored(flags, PLACES[seed % len(PLACES)], "flags")
    job = {"out": "out.h5", "options": cqsa.Options(durable=True, lanes=2)} if rng.integers(2) else {}
    assert_refused_at_once(runs, f"the integer {wrong}", rng.choice(list(OPERATIONS)), mask=mask, **job)


def with_last_masked(dtype):
    return np.ma.masked_array(np.ones(KEYS, dtype), np.arange(KEYS) == KEYS - 1)


def with_last_missing(dtype):
    return pd.Series([1] * (KEYS - 1) + [None]).astype(dtype)


@pytest.mark.parametrize(
    "keywords",
    [
        {"mask": with_last_masked("i1")},
        {"mask": with_last_masked(bool)},
        {"mask": with_last_missing("boolean")},
        {"bias": with_last_masked("i2")},
        {"bias": with_last_missing("Int32")},
    ],
)
def test_a_masked_element_that_cannot_be_nan(runs, keywords):
    assert_refused_at_once(runs, "masked elements", **keywords)


def test_a_wrong_flag_of_a_cell(runs):
    flags = np.ones((30, KEYS // 30), "i1")
    flags[-1, -1] = 2
    assert_refused_at_once(runs, "the integer 2", mask=cqsa.patches(flags, 1))


def test_a_command_prepares_no_job(runs, capsys):
    write_flags(2)
    assert main(["attend", "--q", X, "--k", X, "--v", X, "--mask", "flags.h5:/x", "-o", "out.h5", "--prepare"]) != 0
    assert "the integer 2" in capsys.readouterr().err
    assert sorted(os.listdir()) == ["flags.h5", X]


def test_a_fill_value_in_a_bias_is_nan_and_needs_no_check(checked_keys, caplog):
    write_flags(-1)
    assert np.isnan(call(bias="flags.h5:/x")).all()
    assert "missing values were read as NaN" in caplog.text
    assert not checked_keys


def test_booleans_and_plans_are_not_checked(checked_keys):
    flags = write_flags(True, "bool")
    call(mask="flags.h5:/x")
    call(mask=np.ma.masked_array(flags, False))
    call(mask=pd.Series(flags))
    call(mask=cqsa.patches(flags.reshape(30, -1), 1))
    write_flags(2)
    cqsa.plan(X, X, X, mask="flags.h5:/x", device="cpu")
    assert not checked_keys


@pytest.mark.parametrize("durable", [False, True])
def test_the_passes_and_lanes_of_a_call_share_one_check(checked_keys, durable):
    write_flags(1)
    call("attention_backward", mask="flags.h5:/x", out="out.h5", options=cqsa.Options(durable=durable, lanes=2))
    assert checked_keys == {"int8": KEYS}


@pytest.mark.parametrize("operation", ["attention", "attention_backward"])
def test_only_the_call_that_begins_a_job_checks(x, checked_keys, operation):
    flags = write_flags(1)

    def job(**options):
        return call(operation, mask="flags.h5:/x", out="out.h5", options=cqsa.Options(durable=True, lanes=3, **options))

    for _ in range(2):
        with pytest.raises(cqsa.JobStopped):
            job(max_time=1e-9)
    assert cqsa.run_lane("out.h5") is not None
    out = cqsa.resume("out.h5")
    job()  # returns the finished output
    assert checked_keys == {"int8": KEYS}
    if operation == "attention":
        assert_close(out[:, :, :20], dense(x[:, :, :20], x, x, flags == 1))

    job(overwrite=True)
    assert checked_keys == {"int8": 2 * KEYS}


def added_by_refusal():
    def refuse(name):
        keys = np.broadcast_to(np.ones(2, "f4"), (len(cqsa.open(name)), 2))
        with pytest.raises(cqsa.ArgumentError, match="the integer 2"):
            cqsa.attention(keys[:2], keys, keys, mask=name, memory="8MiB", device="cpu")

    refuse("short.npy")
    return added_by(refuse, "long.npy")


@pytest.mark.slow
def test_the_check_stays_within_a_budget_that_is_a_quarter_of_the_mask():
    for name, keys in (("short.npy", 1 << 18), ("long.npy", 1 << 22)):
        np.save(name, np.r_[np.ones(keys - 1, "i8"), 2])
    assert in_fresh_process(added_by_refusal) < 8 << 20


@pytest.mark.parametrize("second_length", [0, 1000])
def test_flags_that_the_run_does_not_read_may_be_missing(second_length, runs):
    keys = 200_000
    k = np.random.default_rng(0).standard_normal((2, 1, keys, 2))
    flags = np.ones((2, 1, 1, keys), "i1")
    flags[1, ..., 150_000:] = -1
    np.save("flags.npy", flags)
    padding = cqsa.lengths([keys, second_length])
    out = cqsa.attention(k[:, :, :4], k, k, mask=padding & "flags.npy", device="cpu")
    assert_close(out, cqsa.attention(k[:, :, :4], k, k, mask=padding, device="cpu"))

    runs.clear()
    with pytest.raises(cqsa.ArgumentError, match="the integer -1"):
        cqsa.attention(k[:, :, :4], k, k, mask=cqsa.lengths([0, 150_001]) & "flags.npy", device="cpu")
    assert not runs


@pytest.mark.parametrize("is_paged", [False, True])
def test_hidden_flags_that_the_run_reads_are_refused_at_once(is_paged, monkeypatch):
    """Both entries are in one group, and so are read up to the same key."""
    runs = choose_paging(monkeypatch, is_paged=is_paged)
    flags = np.ones((2, 1, 1, KEYS), "i1")
    flags[1, ..., 1400:] = -1
    np.save("flags.npy", flags)
    assert_refused_at_once(runs, "the integer -1", mask=cqsa.lengths([KEYS, 500]) & "flags.npy")


def test_a_shared_vector_is_checked_for_the_entry_that_sees_most(runs):
    assert_refused_at_once(runs, "the integer 2", mask=cqsa.lengths([5, KEYS]) & write_flags(2))


def test_the_heads_of_a_chunk_are_checked_together(monkeypatch, runs):
    with h5py.File("flags.h5", "w") as file:
        file.create_dataset("x", data=np.ones((2, 2, 1, KEYS), "i1"), chunks=(2, 2, 1, 50), compression="gzip")
    boxes = []

    class Listed(KeyVectors):
        def read_box(self, *box):
            boxes.append(box)
            return super().read_box(*box)

    monkeypatch.setattr("cqsa_arrays.calls.checks.integer_vectors.KeyVectors", Listed)
    call(mask="flags.h5:/x")
    assert {(len(entries), len(heads)) for entries, heads, _ in boxes} == {(2, 2)}
    assert sum(len(keys) for *_, keys in boxes) == KEYS
