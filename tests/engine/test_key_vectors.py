"""Masks and biases of the keys that are paged with the blocks of keys."""

import logging
from collections import Counter

import h5py
import numpy as np
import pytest
from support.cases.dense import dense
from support.cases.key_vector_calls import (
    OPERATIONS,
    assert_close,
    choose_paging,
    denoise_with_gaps,
    draw_call,
    run_in_small_budget,
)
from support.fresh_process import in_fresh_process
from support.peak import added_by
from support.requests import attention_request

import cqsa_arrays as cqsa
from cqsa_arrays.calls.prepare import prepared
from cqsa_arrays.calls.resumable.share import run_share
from cqsa_arrays.durable import Share
from cqsa_arrays.durable.records.folder import JobFolder
from cqsa_arrays.durable.records.job_record import read_job_record
from cqsa_arrays.operations.attention.cpu import HostAttention
from cqsa_arrays.planner import streaming
from cqsa_arrays.storage.reading.contiguous import ContiguousSource
from cqsa_arrays.verification.partial import verify_partial
from cqsa_arrays.verification.recomputation import compare_with_device

LONG = (1 << 20) + 777
SLIDING = {"cover": "rectangular"}
QUIET = cqsa.Options(progress=False, overwrite=True, sync=False)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_inputs(tokens, name="in.h5", dim=2):
    """Write /x, /weights in float64 and /flags in uint8, and return them."""
    rng = np.random.default_rng(0)
    arrays = {
        "x": rng.standard_normal((tokens, dim), "f4"),
        "weights": rng.standard_normal(tokens),
        "flags": (rng.random(tokens) < 0.8).astype("u1"),
    }
    with h5py.File(name, "w") as file:
        file.update(arrays)
    return arrays.values()


def check_drawn_calls(monkeypatch, seeds):
    """Return how often each operation has run with several blocks of each cover, and more."""
    reached = Counter()
    plans = choose_paging(monkeypatch, is_paged=True)
    for seed in seeds:
        plans.clear()
        call = draw_call(seed)
        assert_close(run_in_small_budget(call, "cpu"), call.exact(), call.q.dtype, f"call {seed}")
        for plan in plans:
            if plan.problem.paged_names and plan.chosen.key_parts > 1:
                reached.update([(call.operation, plan.cover_name), call.other_mask, *call.places])
                reached.update({"lanes": plan.lanes > 1, "keys as rows": not plan.problem.launches_each_key_block})
    return reached


def test_drawn_calls_agree_with_their_formulas(monkeypatch):
    reached = check_drawn_calls(monkeypatch, range(18))
    assert all(reached[operation, "cqs"] + reached[operation, "rectangular"] for operation in OPERATIONS)
    assert reached["keys as rows"]


@pytest.mark.slow
def test_more_drawn_calls_reach_every_kind(monkeypatch):
    reached = check_drawn_calls(monkeypatch, range(18, 100))
    assert len(+reached) == 2 * len(OPERATIONS) + 10 + 7 + 2  # covers, other masks, places, and the two above


@pytest.mark.parametrize(
    ("options", "edges"),
    [({"chunks": 7}, "reflect"), (SLIDING, "reflect"), (SLIDING, "wrap"), (SLIDING | {"kernel": "numba"}, "wrap")],
)
def test_the_mask_of_a_fill_and_weights_of_cells_are_paged(monkeypatch, options, edges):
    monkeypatch.setattr(streaming, "MIN_TILE_TOKENS", 384)
    monkeypatch.setattr(streaming, "TILE_BYTES", 1 << 16)
    results = {}
    for is_paged in (False, True):
        plans = choose_paging(monkeypatch, is_paged=is_paged)
        results[is_paged] = denoise_with_gaps((12, 20, 17), edges, "cpu", **options)
    [plan] = plans
    assert plan.problem.paged_names == ("bias", "mask1")
    assert plan.chosen.residency.slides == ("chunks" not in options)
    assert plan.chosen.step_keys > plan.chosen.residency.key_chunk
    assert 0 < np.isnan(results[False]).mean() < 0.2
    np.testing.assert_allclose(results[True], results[False], rtol=0, atol=2e-6)


def test_steps_of_one_block_keep_their_bits_and_identity(monkeypatch):
    x, _, _ = write_inputs(3000)
    arguments = {"mask": cqsa.window(50, 0) & "in.h5:/flags", "bias": "in.h5:/weights", "device": "cpu"}
    runs = {}
    for is_paged in (False, True):
        plans = choose_paging(monkeypatch, is_paged=is_paged)
        out = cqsa.attention(x, "in.h5:/x", "in.h5:/x", **arguments, options=cqsa.Options(cover="rectangular"))
        assert plans[0].chosen.key_parts > 1
        runs[is_paged] = out.tobytes(), plans[0].identity
    assert runs[True] == runs[False]


def test_the_kernel_still_reads_the_keys_of_few_queries_itself(monkeypatch):
    x, weights, _ = write_inputs(LONG, dim=16)
    first_keys = []
    accumulate_stored = HostAttention.accumulate_stored

    def recorded(kernel, part, stored, state):
        assert accumulate_stored(kernel, part, stored, state)
        first_keys.append(part.rows.first_key)
        return True

    monkeypatch.setattr(HostAttention, "accumulate_stored", recorded)
    options = cqsa.Options(reads="positioned", cover="rectangular")
    keys = "in.h5:/x"
    out = cqsa.attention(x[:2], keys, keys, bias="in.h5:/weights", device="cpu", memory="128MiB", options=options)
    assert max(first_keys) > 0
    np.testing.assert_allclose(out, dense(x[:2], x, x, bias=weights), atol=1e-5)


@pytest.mark.parametrize("operation", ["attention", "attention_backward"])
def test_a_job_and_its_checks_read_only_pieces(monkeypatch, operation):
    x, weights, flags = write_inputs(LONG)
    read = ContiguousSource.read
    read_columns = ContiguousSource.read_columns
    keys_read = Counter()

    def read_tokens(source, *arguments):
        assert source.shape[3] < LONG, "a whole vector is read"
        read(source, *arguments)

    def read_keys(source, batch, heads, tokens, columns):
        assert len(columns) <= 1 << 17
        keys_read[source.dtype.name] += len(columns)
        return read_columns(source, batch, heads, tokens, columns)

    monkeypatch.setattr(ContiguousSource, "read", read_tokens)
    monkeypatch.setattr(ContiguousSource, "read_columns", read_keys)
    arrays = ["in.h5:/x"] * (3 if operation == "attention" else 4)
    mask = cqsa.window(40, 0) & "in.h5:/flags"
    getattr(cqsa, operation)(*arrays, mask=mask, bias="in.h5:/weights", device="cpu", out="out.h5", options=QUIET)
    if operation == "attention":  # for the check of their values, for the record of the inputs, and for the job
        assert keys_read["float64"] == pytest.approx(3 * LONG, rel=0.05)
        assert keys_read["uint8"] == keys_read["float64"]
        last = slice(-41, None)
        exact = dense(x[-1:], x[last], x[last], flags[last] == 1, weights[last])
        np.testing.assert_allclose(cqsa.open("out.h5:/out")[-1:], exact, atol=1e-5)
    assert cqsa.verify("out.h5", rows=4, progress=False).passed
    assert compare_with_device("out.h5", "cpu", rows=8).passed


def added_by_a_job():
    def job(name):
        x = f"{name}:/x"
        mask = cqsa.window(None, None) & f"{name}:/flags"
        options = cqsa.Options(durable=True, progress=False, sync=False, check_inputs="full")
        keywords = {"memory": "12MiB", "device": "cpu", "out": f"out-{name}", "options": options}
        cqsa.attention(np.ones((60, 2), "f4"), x, x, mask=mask, bias=f"{name}:/weights", **keywords)

    job("short.h5")
    return added_by(job, "long.h5")


@pytest.mark.slow
def test_a_job_stays_within_a_budget_that_is_a_third_of_its_vectors():
    write_inputs(LONG, "short.h5")
    write_inputs(4 * LONG, "long.h5")
    assert in_fresh_process(added_by_a_job) < 12 << 20


@pytest.mark.parametrize("begins_paged", [False, True])
def test_a_job_resumes_as_it_began_whatever_a_new_call_would_choose(monkeypatch, begins_paged):
    write_inputs(3000)
    x = "in.h5:/x"
    options = cqsa.Options(durable=True, lanes=2, chunks=7, sync=False)
    arguments = {"mask": cqsa.causal() & "in.h5:/flags", "bias": "in.h5:/weights", "device": "cpu", "options": options}
    choose_paging(monkeypatch, is_paged=begins_paged)
    unbroken = cqsa.attention(x, x, x, **arguments, out="unbroken.h5")[...]
    with prepared(attention_request(q=x, k=x, v=x, **arguments, out="out.h5")) as job:
        assert run_share(job, Share(most_lanes=1)).left
    assert read_job_record(JobFolder("out.h5")).chosen.get("pages_key_vectors", False) == begins_paged

    plans = choose_paging(monkeypatch, is_paged=not begins_paged)
    assert verify_partial("out.h5").passed
    assert cqsa.resume("out.h5")[...].tobytes() == unbroken.tobytes()
    assert [plan.problem.pages_key_vectors for plan in plans] == [begins_paged]


def test_a_wrong_flag_in_a_late_piece_is_refused():
    x, _, flags = write_inputs(LONG)
    flags[-1] = 2
    with pytest.raises(cqsa.ArgumentError, match="the integer 2"):
        cqsa.attention(x[:2], "in.h5:/x", "in.h5:/x", mask=flags, device="cpu", memory="16MiB")


class ComputesAllPairs(Exception):
    pass


@pytest.mark.parametrize("has_weights", [True, False])
def test_a_job_says_first_that_its_weights_leave_no_room_to_skip(monkeypatch, caplog, has_weights):
    def stop(*arguments):
        raise ComputesAllPairs

    write_inputs(LONG)
    x = "in.h5:/x"
    monkeypatch.setattr("cqsa_arrays.engine.executor.allocate", stop)
    bias = cqsa.alibi([0.5]) + cqsa.open("in.h5:/weights") if has_weights else cqsa.alibi([0.5])
    with caplog.at_level(logging.WARNING), pytest.raises(ComputesAllPairs):
        cqsa.attention(x, x, x, bias=bias, memory="16MiB", device="cpu", out="out.h5", options=QUIET)
    assert ("A larger budget would do" in caplog.text) == has_weights
