"""Narrow masks and few rows: short tiles, shared and partial reads, compiled reads, and writes behind the kernel."""

from __future__ import annotations

import os
import threading
from contextlib import closing

import numpy as np
import pytest
from support.cases.planner_cases import plan_for, problem
from support.requests import attention_request

import cqsa_arrays as cqsa
from cqsa_arrays.calls.prepare import prepared
from cqsa_arrays.calls.run import compute
from cqsa_arrays.durable.workers import checkpoint
from cqsa_arrays.engine import host, pages, results
from cqsa_arrays.engine.pace import Pace
from cqsa_arrays.engine.reads import read_compiled
from cqsa_arrays.engine.schedule import Schedule
from cqsa_arrays.operations.attention.cpu import HostAttention
from cqsa_arrays.planner import choose, streaming
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage import InputSpec, describe_argument, make_inputs

TOKENS, WINDOW = 40_000, cqsa.window(20, 9)


@pytest.fixture
def short_tiles(monkeypatch):
    """Four tiles for ``TOKENS``."""
    monkeypatch.setattr(streaming, "TILE_BYTES", 0)
    yield
    streaming.short_tiles.cache_clear()
    choose.cache_clear()


def stored(folder, shared=True, tokens=TOKENS, **spec):
    make_inputs(str(folder / "in.h5"), InputSpec(tokens, **{"head_dim": 8, "dtype": "float16"} | spec, shared=shared))
    file = cqsa.open(folder / "in.h5")
    return file.q, file.k, file.v


@pytest.mark.parametrize(("shared", "passes"), [(True, 1), (False, 3.1)])
def test_a_window_reads_each_data_set_once(short_tiles, tmp_path, shared, passes) -> None:
    q, k, v = stored(tmp_path, shared)
    with prepared(attention_request(q=q, k=k, v=v, mask=WINDOW, out=tmp_path / "out.h5", device="cpu")) as job:
        _, report = compute(job)
    assert job.plan.chosen.query_parts == 4
    assert report.input_read_bytes == pytest.approx(passes * TOKENS * 16, rel=0.03)
    assert report.input_read_bytes == pytest.approx(job.plan.chosen.traffic.input_read_bytes, rel=0.03)
    assert cqsa.verify(tmp_path / "out.h5").passed


@pytest.mark.parametrize("operation", ["attention", "top_k", "attention_backward"])
def test_keys_that_are_not_read_change_no_bit(short_tiles, monkeypatch, operation) -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 17_000, 8)).astype("f2")
    more, load, unread = (
        {"attention": (v,), "top_k": (3,), "attention_backward": (v, v)}[operation],
        pages.Pages.load,
        [],
    )

    def poisoned(self, tokens, needed):
        block = load(self, tokens, needed)
        copy = np.full_like(block, np.nan)
        copy[:, :, needed.within(tokens)] = block[:, :, needed.within(tokens)]
        unread.append(len(tokens) - len(needed))
        return copy

    def result(load):
        monkeypatch.setattr(pages.Pages, "load", load)
        options = cqsa.Options(cover="rectangular")
        return getattr(cqsa, operation)(q, k, *more, mask=WINDOW, device="cpu", options=options)

    assert np.array_equal(result(poisoned), result(lambda self, tokens, _: load(self, tokens)))
    assert max(unread) > 7000


@pytest.mark.parametrize(
    ("operation", "inputs", "mask"),
    [
        ("column_sums", 2, WINDOW),
        ("linear_attention", 3, cqsa.causal(offset=-3001)),
        ("linear_attention", 3, cqsa.lengths(5003)),
    ],
)
def test_streaming_gives_the_same_bits_with_stale_data_in_a_slot(
    short_tiles, monkeypatch, operation, inputs, mask
) -> None:
    x, load = np.random.default_rng(0).standard_normal((17_000, 8)).astype("f2"), pages.Pages.load

    def poisoned(self, tokens, needed):
        block = load(self, tokens, needed)
        if needed == tokens:
            return block
        unread.append(copy := np.full_like(block, np.inf))
        copy[:, :, needed.within(tokens)] = block[:, :, needed.within(tokens)]
        return copy

    unread, call = [], {"mask": mask, "device": "cpu", "options": cqsa.Options(cover="rectangular")}
    expected = getattr(cqsa, operation)(*[x] * inputs, **call)
    monkeypatch.setattr(pages.Pages, "load", poisoned)
    assert np.array_equal(getattr(cqsa, operation)(*[x] * inputs, **call), expected)
    assert unread


def test_only_equal_elements_are_shared(tmp_path) -> None:
    x = np.zeros((2, 6, 6), "f2")
    np.savez_compressed(tmp_path / "two.npz", q=x, k=x + 1, v=x + 2)
    archive = cqsa.open(tmp_path / "two.npz")

    def key(array, layout=None):
        with closing(describe_argument(array, "q").tokens(layout)) as source:
            return source.content_key

    arrays = x, x.copy(), x[::-1], x.swapaxes(1, 2), x.view("i2"), archive.q, archive.k, *stored(tmp_path, False, 6)
    assert len({*map(key, arrays), key(x, "nhd")}) == len(arrays) + 1
    assert key(x) == key(x[:])


@pytest.mark.parametrize("layout", ["bhnd", "bnhd"])
@pytest.mark.parametrize(("dtype", "in_file"), [("float16", True), ("float32", True), ("bfloat16", False)])
@pytest.mark.parametrize("tokens", [65_536, 65_537, 70_001])
def test_compiled_reads(tmp_path, layout, dtype, in_file, tokens) -> None:
    array, *_ = stored(tmp_path, tokens=tokens + 5, batch=2, heads=2, head_dim=1, dtype=dtype, layout=layout)
    whole = np.array(array[...])
    logical = whole if layout == "bhnd" else whole.swapaxes(1, 2)
    out = np.zeros_like(logical[:, :, 5:], "f4")
    with closing(describe_argument(array if in_file else whole, "q").tokens(layout)) as source:
        assert read_compiled(source, (Range(0, 2), Range(0, 2), Range(5, tokens + 5)), out, 3)
        assert source.bytes_read == logical[:, :, 5:].nbytes
    assert np.array_equal(out, logical[:, :, 5:].astype("f4"))


@pytest.fixture
def streamed(monkeypatch):
    """Check that a call has the same bits if the kernel reads no keys; return whether it read those of each step."""
    outcomes, accumulate = [], HostAttention.accumulate_stored

    def recorded(*arguments):
        outcomes.append(accumulate(*arguments))
        return outcomes[-1]

    def compare(function, *arrays, **keywords):
        keywords |= {"device": "cpu", "options": cqsa.Options(cover="rectangular", threads=3)}
        monkeypatch.setattr(HostAttention, "accumulate_stored", lambda *_: False)
        expected = function(*arrays, **keywords)
        monkeypatch.setattr(HostAttention, "accumulate_stored", recorded)
        np.testing.assert_array_equal(function(*arrays, **keywords), expected)
        return outcomes

    return compare


@pytest.mark.parametrize(
    ("rows", "shared", "spec"),
    [
        (16, True, {"tokens": 6144 * 6 + 1}),
        (1, False, {"tokens": 70_001}),
        (2, False, {"batch": 2, "heads": 3, "dtype": "bfloat16"}),
        (47, False, {"head_dim": 11, "dtype": "float32"}),
        (9, False, {"head_dim": 136, "tokens": 3000}),
    ],
)
def test_keys_that_the_kernel_reads_give_the_same_bits(streamed, tmp_path, rows, shared, spec) -> None:
    q, k, v = stored(tmp_path, shared, **spec)
    q = np.array(q[..., :rows, :])
    streamed(cqsa.attention, q, k, v, dtype="f4", mask=cqsa.causal(offset=k.shape[2] - rows))
    assert set(streamed(cqsa.log_sum_exp, q, k)) == {True}


@pytest.mark.parametrize(
    ("rows", "keywords", "spec", "is_streamed"),
    [
        (1, {}, {"tokens": 70_001}, True),
        (3, {"score": cqsa.gaussian(2.0)}, {"batch": 2, "heads": 2, "dtype": "float32"}, True),
        (7, {"mask": cqsa.causal(TOKENS - 7)}, {}, True),
        (7, {"score": cqsa.gaussian(2.0)}, {}, False),  # the screen needs the keys again
    ],
)
def test_top_k_reads_keys_itself_with_the_same_bits(tmp_path, monkeypatch, rows, keywords, spec, is_streamed) -> None:
    from cqsa_arrays.operations.top_k.cpu import HostTopK

    def recorded(*arguments, accumulate=HostTopK.accumulate_stored):
        outcomes.append(accumulate(*arguments))
        return outcomes[-1]

    outcomes = []
    monkeypatch.setattr(HostTopK, "accumulate_stored", recorded)
    q, k, _ = stored(tmp_path, head_dim=16, **spec)
    q = q[..., :rows, :]
    options = cqsa.Options(cover="rectangular", threads=3)
    results = cqsa.top_k(q, k, 9, device="cpu", options=options, **keywords)
    assert set(outcomes) == {is_streamed}
    for result, expected in zip(results, cqsa.top_k(q, k[...], 9, device="cpu", **keywords), strict=True):
        np.testing.assert_array_equal(result, expected)


def test_a_step_that_the_kernel_cannot_read_is_added_once(streamed, monkeypatch) -> None:
    """As after a signalling NaN, which the conversion with F16C flags."""
    from cqsa_arrays.kernels.cpu.reader import KeyStream

    def flagged(self, *arguments, fields=KeyStream.fields):
        self.failed[0] = flags.pop()
        return fields(self, *arguments)

    x, flags = np.random.default_rng(0).standard_normal((120_003, 17)).astype("f2"), [0, 1, 0]
    monkeypatch.setattr(KeyStream, "fields", flagged)
    monkeypatch.setattr("cqsa_arrays.planner.enumeration.KEY_BLOCK_TOKENS", 45_000 // 2)  # doubled for few rows
    assert streamed(cqsa.attention, x[:5, :8], x[:, :8].copy(), x[:, 8:].copy(), dtype="f4") == [True, False, True]


@pytest.mark.parametrize("spec", [{"layout": "bnhd", "heads": 2}, {"head_dim": 7}])
def test_the_kernel_reads_no_interleaved_or_short_heads(streamed, tmp_path, spec) -> None:
    _, k, v = stored(tmp_path, False, **{"heads": 2} | spec)
    q = np.random.default_rng(0).standard_normal((1, 2, 2, k.shape[3])).astype("f2")
    assert not any(streamed(cqsa.attention, q, k, v, layout=spec.get("layout")))


@pytest.mark.parametrize(("group", "rows", "is_read"), [(2, 1, True), (3, 2, True), (50, 1, False), (2, 17, False)])
def test_the_kernel_reads_grouped_heads_only_if_it_reads_them_once(streamed, tmp_path, group, rows, is_read) -> None:
    _, k, v = stored(tmp_path, False, batch=2, heads=2)
    q = np.random.default_rng(0).standard_normal((2, 2 * group, rows, k.shape[3])).astype("f2")
    assert set(streamed(cqsa.attention, q, k, v)) == {is_read}


def test_a_compiled_read_of_a_truncated_file_is_an_error(tmp_path, monkeypatch) -> None:
    _, k, v = stored(tmp_path)
    # The last moment before the run: a change before it is noticed without a read.
    monkeypatch.setattr("cqsa_arrays.calls.run.wait_for_inputs", lambda job: os.truncate(tmp_path / "in.h5", 500_000))
    q = np.ones((*k.shape[:-2], 2, k.shape[-1]), k.dtype)  # a slice of k would map the file, which Windows then keeps
    with pytest.raises(cqsa.StorageError, match="truncated"):
        cqsa.attention(q, k, v, device="cpu")


@pytest.fixture
def late_writes(short_tiles, monkeypatch):
    """Tiles are written only once the executor waits for them."""
    awaited, take, wait = threading.Event(), results.OutputResults.take, host.HostResident.synchronize

    def late_take(*arguments, **keywords):
        assert awaited.wait(20)
        take(*arguments, **keywords)

    def waiting(self):
        awaited.set()
        wait(self)
        awaited.clear()

    monkeypatch.setattr(results.OutputResults, "take", late_take)
    monkeypatch.setattr(host.HostResident, "synchronize", waiting)


def test_a_commit_includes_the_tile_that_is_being_written(late_writes, tmp_path, monkeypatch) -> None:
    arrays, write = stored(tmp_path), checkpoint.LaneCheckpoint._commit
    expected = cqsa.attention(*arrays, mask=WINDOW, device="cpu", out=tmp_path / "whole.h5")
    assert cqsa.verify(tmp_path / "whole.h5").passed

    def crash(self, record, *others):
        write(self, record, *others)
        if record.position.task == 2:
            raise ZeroDivisionError

    call = {"mask": WINDOW, "device": "cpu", "options": cqsa.Options(durable=True, checkpoint=0)}
    monkeypatch.setattr(checkpoint.LaneCheckpoint, "_commit", crash)
    with pytest.raises(ZeroDivisionError):
        cqsa.attention(*arrays, out=tmp_path / "out.h5", **call)
    monkeypatch.setattr(checkpoint.LaneCheckpoint, "_commit", write)
    assert np.array_equal(cqsa.attention(*arrays, out=tmp_path / "out.h5", **call)[...], expected[...])


@pytest.mark.parametrize("row", [0, TOKENS - 1])
def test_a_failed_write_behind_fails_the_call(short_tiles, tmp_path, monkeypatch, row) -> None:
    def take(self, group, rows, state, in_place):
        if rows.start <= row < rows.stop:
            raise cqsa.StorageError("full")

    monkeypatch.setattr(results.OutputResults, "take", take)
    with pytest.raises(cqsa.StorageError, match="full"):
        cqsa.attention(*stored(tmp_path), mask=WINDOW, device="cpu", out=tmp_path / "out.h5")
    assert os.listdir(tmp_path) == ["in.h5"]


@pytest.mark.parametrize("tokens", [1 << 24, 1 << 30])
def test_a_long_window_has_short_tiles_of_one_part(tokens) -> None:
    plan = plan_for(problem(heads=1, queries=tokens, dim=8, dtype="float16", mask=cqsa.window(127, 0)), 1 << 30)
    work = next(Schedule.of(plan).works())
    assert plan.memory_bytes < 64 << 20
    assert Pace(plan).rows(work) == len(work.rows) > 100_000


def test_rows_that_see_all_keys_get_short_parts_beside_a_window() -> None:
    x = np.broadcast_to(np.zeros(8, "f4"), (1 << 22, 8))
    mask = cqsa.window(127, 0) | cqsa.global_tokens(10_000)
    plan = cqsa.plan(x, x, x, mask=mask, device="cpu", options=cqsa.Options(threads=2, cover="cqs"))
    assert Pace(plan).rows(next(Schedule.of(plan).works())) < 2500 < plan.part_rows


def test_the_error_of_few_rows_stays_small_over_a_thousand_key_blocks() -> None:
    """As many blocks as 2^30 keys have. Values with a mean show any drift."""
    k = np.random.default_rng(0).standard_normal((1024 * 96, 8)).astype("f2")
    q, v = k[:16], k + 1
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("cqsa_arrays.planner.enumeration.KEY_BLOCK_TOKENS", 96)
        out = cqsa.attention(q, k, v, dtype="f4", device="cpu", options=cqsa.Options(cover="rectangular"))
    weights = np.exp(q.astype("f8") @ k.astype("f8").T / 8**0.5)
    exact = weights @ v.astype("f8") / weights.sum(axis=1, keepdims=True)
    assert np.linalg.norm(out - exact) < 1.5e-6 * np.linalg.norm(exact)
