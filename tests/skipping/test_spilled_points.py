"""The budget changes where sorted points, their tree and their runs lie, and not which pairs are computed."""

import errno
import io
import os
import re
import shutil
import signal
import subprocess
import sys
import weakref
from contextlib import suppress
from functools import partial
from pathlib import Path

import h5py
import numpy as np
import pytest
from support.cases.skipping_cases import cloud, spill

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.calls import skipping
from cqsa_arrays.engine.strips import StripKernel
from cqsa_arrays.scoring.masking.condition import intervals_of
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.skipping import first_pass
from cqsa_arrays.skipping.inputs.file_arrays import FileArray, Steps, Store
from cqsa_arrays.skipping.search import strips
from cqsa_arrays.skipping.sort.sorted_copies import Copier
from cqsa_arrays.system.platforms import host
from cqsa_arrays.verification.partial import verify_partial


@pytest.fixture
def found(verdicts, monkeypatch):
    """The list gets the verdict of each first pass."""
    seen = []
    run = first_pass.FirstPass.run
    monkeypatch.setattr(first_pass.FirstPass, "run", lambda self: seen.append(run(self)) or seen[-1])
    return seen


def stored(verdict):
    file = io.BytesIO()
    verdict.findings.write(file)
    return file.getvalue()


def drawn_points(rng, shape, dtype):
    *heads, tokens, dim = shape
    points = rng.random(shape)
    match rng.integers(6):
        case 0:  # equal points
            points = rng.random((5, dim))[rng.integers(5, size=(*heads, tokens))]
        case 1:  # on a line, in order
            points = np.sort(points[..., :1], axis=-2) * np.arange(1, dim + 1)
        case 2:  # isolated, on both sides of 0
            points[..., ::97, :] = rng.uniform(-30, 30, points[..., ::97, :].shape)
        case 3:
            points = cloud("clusters", rng, int(np.prod(shape[:-1])), dim).reshape(shape)
    return points.astype(dtype)


def drawn_call(rng):
    """Return the arrays and the arguments of attention, and the visible pairs with their bias."""
    dtype = str(rng.choice(["float32", "float64"]))
    batch, key_heads, group = rng.choice([1, 1, 2], 3).tolist()
    heads = key_heads * group
    keys, dim = int(rng.integers(600, 2200)), int(rng.integers(1, 4))
    k = drawn_points(rng, (batch, key_heads, keys, dim), dtype)
    is_square = group == 1 and rng.random() < 0.6
    q = k if is_square else drawn_points(rng, (batch, heads, int(rng.integers(300, 1500)), dim), dtype)
    rows = q.shape[2]
    v = rng.uniform(1, 2, (batch, key_heads, keys, int(rng.integers(1, 4)))).astype(dtype)
    masks = []
    bias = np.zeros((batch, heads, rows, keys))
    arguments = {"score": cqsa.gaussian(0.02 if dim > 1 else 0.002)}
    if rng.random() < 0.4:
        arguments["bias"] = rng.uniform(-5, 5, (1, int(rng.choice([1, heads])), 1, keys)).astype(dtype)
        bias += arguments["bias"]
    if rng.random() < 0.4:
        masks.append(rng.random((batch, int(rng.choice([1, heads])), 1, keys)) < 0.7)
        bias[~np.broadcast_to(masks[-1], bias.shape)] = -np.inf
    if rng.random() < 0.2:
        masks.append(rng.random((1, 1, rows, 1)) < 0.8)
        bias[~np.broadcast_to(masks[-1], bias.shape)] = -np.inf
    if is_square and rng.random() < 0.5:
        masks.append(~cqsa.window(0, 0))
        bias[..., np.eye(keys, dtype=bool)] = -np.inf
    if is_square and rng.random() < 0.4:
        ids = rng.choice(4, keys, p=[0.6, 0.3, 0.09, 0.01])
        ids = np.sort(ids) if rng.random() < 0.5 else ids
        masks.append(cqsa.segments(ids))
        bias[..., ids[:, None] != ids] = -np.inf
    elif not is_square and rng.random() < 0.3:
        q[..., 5::211, 0] = np.nan
    if masks:
        arguments["mask"] = cqsa.window(None, None)
        for mask in masks:
            arguments["mask"] &= mask
    return (q, k, v), arguments, bias


@np.errstate(all="ignore")
def exact(q, k, v, score, bias):
    k, v = (array.astype("f8").repeat(q.shape[1] // k.shape[1], axis=1) for array in (k, v))
    factor = score.factors(q.shape[3])[0]
    squares = sum(np.square(q[..., :, None, axis] - k[..., None, :, axis]) for axis in range(q.shape[3]))
    scores = np.where(bias > -np.inf, bias - squares * factor**2, -np.inf)
    best = scores.max(axis=3, keepdims=True)
    weights = np.exp(scores - best)
    return weights @ v / weights.sum(axis=3, keepdims=True), best


@pytest.mark.parametrize("seed", range(40))
def test_order_runs_and_pairs_do_not_depend_on_the_budget(found, monkeypatch, seed):
    rng = np.random.default_rng(seed)
    inputs, arguments, bias = drawn_call(rng)
    options = Options(threads=int(rng.integers(1, 4)), kernel="numba" if seed % 8 == 0 else "auto")
    monkeypatch.setattr(first_pass.FirstPass, "saves", lambda *_, **__: True)
    monkeypatch.setattr(first_pass, "MAX_LIVE_SHARE", 2)
    monkeypatch.setattr("cqsa_arrays.calls.first_pass.SYMMETRIC_BREAK_EVEN", 2)
    monkeypatch.setattr("cqsa_arrays.skipping.sortability.Sortability.gains_nothing_by_sorting", False)
    monkeypatch.setattr("cqsa_arrays.skipping.sortability.Sortability.has_only_series", False)
    in_memory = cqsa.attention(*inputs, **arguments, options=options)
    spill(monkeypatch, int(2 ** rng.uniform(11, 16)), 48 * int(rng.integers(1, 9)))
    in_files = cqsa.attention(*inputs, **arguments, options=options)

    ample, tight = found
    assert not ample.strip_rows
    assert isinstance(tight.order.keys, FileArray)
    assert stored(tight) == stored(ample)
    assert tight.points_checksum == ample.points_checksum
    q, k, _ = inputs
    keys = Range(0, k.shape[2])
    for head in np.ndindex(q.shape[:2]):
        rows = Range(*sorted(rng.integers(q.shape[2] + 1, size=2).tolist()))
        masks = [intervals_of(verdict.live).of(*head) for verdict in found]
        assert masks[1].pairs(rows, keys) == masks[0].pairs(rows, keys)
    expected, best = exact(*inputs, arguments["score"], bias)
    for part in getattr(arguments.get("mask"), "arrays", []):
        if part.array.shape[3] == 1:  # it hides queries
            expected = np.where(part.array, expected, 0)
    tolerance = 64 * np.finfo(q.dtype).eps * (1 + np.abs(np.nan_to_num(best, neginf=0)))
    for result in (in_memory, in_files):
        np.testing.assert_array_equal(np.isnan(result), np.isnan(expected))
        assert not (np.abs(result - expected) > tolerance).any()


@pytest.mark.parametrize("seed", range(6))
def test_an_array_in_a_file_gives_what_one_in_memory_does(seed):
    rng = np.random.default_rng(seed)
    rows = int(rng.integers(500, 3000))
    store = Store(cache_bytes=int(rng.integers(1, 400)))
    for shape, axis in (((rows,), 0), ((rows, 3), 0), ((4, rows), 1)):
        expected = rng.random(shape)
        array = store.array(shape, "f8", is_transposed=bool(axis))
        array[..., :] = expected
        places = rng.integers(-5, rows + 5, (40, 7))
        for _ in range(2):
            np.testing.assert_array_equal(array.take(places, axis, "clip"), expected.take(places, axis, mode="clip"))
    borders = np.append(0, rng.integers(4, size=30).cumsum())
    values = rng.random(30)
    start, stop = sorted(rng.integers(borders[-1] + 1, size=2).tolist())
    np.testing.assert_array_equal(Steps(borders, values)[start:stop], values.repeat(np.diff(borders))[start:stop])


def test_a_strip_ends_before_it_has_too_many_runs(found, monkeypatch):
    x = cloud("uniform", np.random.default_rng(0), 6000, 3)
    expected = cqsa.log_sum_exp(x, x, score=cqsa.gaussian(0.01))
    spill(monkeypatch, 1 << 16, strips.MAX_ROWS)
    monkeypatch.setattr(strips, "MAX_RUNS", 100)
    np.testing.assert_allclose(cqsa.log_sum_exp(x, x, score=cqsa.gaussian(0.01)), expected, atol=1e-5)
    [[head]] = found[1].live.heads
    assert len(head.numbers(Range(0, len(x)))) > len(found[1].findings.runs[0][0]) // 100


def test_a_disk_that_fills_raises_a_storage_error(found, monkeypatch, tmp_path):
    x = cloud("uniform", np.random.default_rng(0), 3000, 2)
    spill(monkeypatch, 1 << 14, 480)
    write_at = host.write_at
    writes = []

    def write_until(limit, *arguments):
        writes.append(None)
        if len(writes) > limit:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return write_at(*arguments)

    def call(limit):
        writes.clear()
        monkeypatch.setattr(host, "write_at", lambda *arguments: write_until(limit, *arguments))
        cqsa.log_sum_exp(x, x, score=cqsa.gaussian(0.01), options=Options(scratch=tmp_path, threads=1))

    call(np.inf)
    for limit in range(0, len(writes), len(writes) // 12):
        with pytest.raises(cqsa.StorageError, match="scratch"):
            call(limit)
    assert not os.listdir(tmp_path)


POINTS = 600_000
NAMES = "x.h5:/k", "x.h5:/k", "x.h5:/v"
CALL = {"score": cqsa.gaussian(0.0004), "bias": "x.h5:/weights", "mask": ~cqsa.window(0, 0), "device": "cpu"}


@pytest.fixture
def many_points(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    with h5py.File("x.h5", "w") as file:
        file["k"] = rng.random((POINTS, 2), "f4")
        file["v"] = 1 + rng.random((POINTS, 1), "f4")
        file["weights"] = rng.random(POINTS, "f4")


def stop_after(tiles, monkeypatch, **arguments):
    """Begin a job in 16 MiB, and interrupt it when it has computed some ``tiles``."""
    accumulate = StripKernel.accumulate
    parts = []

    def counted(self, part, state):
        accumulate(self, part, state)
        parts.append(part.rows.tokens)
        if len(parts) == tiles:
            signal.raise_signal(signal.SIGINT)

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012
        patch.setattr(StripKernel, "accumulate", counted)
        cqsa.attention(*NAMES, **CALL, memory="16MiB", out="out.h5", options=Options(durable=True), **arguments)


@pytest.mark.usefixtures("many_points")
def test_a_stopped_job_is_checked_and_counts_the_pairs_of_an_ample_budget(monkeypatch):
    stop_after(2, monkeypatch)
    with suppress(cqsa.JobStopped):
        cqsa.attention(*NAMES, **CALL, out="ample.h5", options=Options(durable=True, max_time=1e-9))
    assert cqsa.status("out.h5").pairs == cqsa.status("ample.h5").pairs
    assert verify_partial("out.h5", rows=8).passed
    [findings] = Path("out.h5.job").glob("*/findings")
    findings.unlink()
    cqsa.resume("out.h5")
    assert cqsa.verify("out.h5", rows=8).passed


@pytest.mark.usefixtures("many_points")
def test_a_scratch_folder_in_ram_gets_a_warning(monkeypatch, caplog, tmp_path):
    monkeypatch.setattr(host, "file_system", lambda _: "tmpfs")
    for memory, warns in (("1GiB", False), ("16MiB", True)):
        cqsa.attention(*NAMES, **CALL, memory=memory, options=Options(scratch=tmp_path))
        assert (f"the sorted points are kept in {tmp_path}, which is itself in RAM" in caplog.text) == warns


KILLED_JOB = """
import os, signal
import cqsa_arrays as cqsa
from cqsa_arrays.engine.strips import StripKernel

accumulate = StripKernel.accumulate
def killed(self, part, state):
    accumulate(self, part, state)
    if part.rows.tokens.start > 300_000:
        os.kill(os.getpid(), signal.SIGKILL)
StripKernel.accumulate = killed
cqsa.attention(
    "x.h5:/k", "x.h5:/k", "x.h5:/v", score=cqsa.gaussian(0.0004), bias="x.h5:/weights", mask=~cqsa.window(0, 0),
    device="cpu", memory="20MiB", out="out.h5", options=cqsa.Options(checkpoint=1e-9, durable=True, scratch="scratch"),
)
"""


@pytest.mark.skipif(sys.platform == "win32", reason="needs SIGKILL")
@pytest.mark.usefixtures("many_points")
def test_a_killed_job_resumes_with_the_same_bits_in_any_budget():
    os.mkdir("scratch")
    options = Options(durable=True)
    unbroken = cqsa.attention(*NAMES, **CALL, memory="20MiB", out="a.h5", options=options)[...]
    assert subprocess.run([sys.executable, "-c", KILLED_JOB], check=False).returncode == -signal.SIGKILL
    assert {path.suffix for path in Path("scratch").iterdir()} <= {".states"}  # which the job needs
    assert 0 < cqsa.status("out.h5").done_pairs < cqsa.status("out.h5").pairs
    shutil.copytree("out.h5.job", "saved")
    shutil.copytree("scratch", "saved scratch")
    for memory in ("20MiB", "16MiB", "1GiB"):
        np.testing.assert_array_equal(cqsa.resume("out.h5", memory=memory)[...], unbroken)
        os.remove("out.h5")
        shutil.copytree("saved", "out.h5.job")
        shutil.copytree("saved scratch", "scratch", dirs_exist_ok=True)


@pytest.fixture
def held_keys(monkeypatch):
    """The list gets how many sorted keys are still alive, whenever a call sorts or decides to compute all pairs."""
    earlier = []
    counts = []
    run = Copier.copy

    def count(*_):
        counts.append(sum(keys() is not None for keys in earlier))

    def counted(*arguments):
        count()
        order = run(*arguments)
        earlier.append(weakref.ref(order.inputs.k))
        return order

    monkeypatch.setattr(Copier, "copy", counted)
    monkeypatch.setattr(skipping, "warn_of_most_pairs", count)
    return counts


def test_many_threads_do_not_make_a_call_sort_twice(caplog, tmp_path, held_keys):
    x, v = np.random.default_rng(0).random((2, 300_000, 2), "float32")
    call = {"score": cqsa.gaussian(0.0005), "device": "cpu", "options": Options(threads=8)}
    expected = cqsa.attention(x, x, v, **call)
    with caplog.at_level("INFO", "cqsa_arrays"):
        result = cqsa.attention(x, x, v, **call, memory="20MiB", out=tmp_path / "out.h5")
    assert "skipping leaves" in caplog.text
    assert held_keys == [0, 0]
    np.testing.assert_allclose(result[...], expected, atol=1e-5)


def test_a_call_frees_its_sorted_points_before_it_computes_all_pairs(verdicts, monkeypatch, held_keys):
    def refuse(*_):
        raise cqsa.BudgetError("no plan fits")

    monkeypatch.setattr(skipping, "with_verdict", refuse)
    x = cloud("uniform", np.random.default_rng(0), 3000, 2)
    cqsa.top_k(x, x, 2, score=cqsa.gaussian(0.01), device="cpu")
    assert held_keys == [0, 0]


@pytest.mark.parametrize("seed", range(8))
def test_a_verdict_without_room_for_a_plan_moves_to_files_and_shortens_its_strips(found, monkeypatch, seed):
    inputs, arguments, _ = drawn_call(np.random.default_rng(seed))
    monkeypatch.setattr(first_pass.FirstPass, "saves", lambda *_, **__: True)
    monkeypatch.setattr(first_pass, "MAX_LIVE_SHARE", 2)
    monkeypatch.setattr("cqsa_arrays.calls.first_pass.SYMMETRIC_BREAK_EVEN", 2)
    monkeypatch.setattr("cqsa_arrays.skipping.sortability.Sortability.gains_nothing_by_sorting", False)
    monkeypatch.setattr("cqsa_arrays.skipping.sortability.Sortability.has_only_series", False)
    expected = cqsa.attention(*inputs, **arguments)
    with_verdict = skipping.with_verdict
    accepted = []

    def only_short_strips(job, verdict):
        if not 0 < verdict.strip_rows < 400:
            raise cqsa.BudgetError("no plan fits")
        accepted.append(verdict)
        return with_verdict(job, verdict)

    monkeypatch.setattr(skipping, "with_verdict", only_short_strips)
    np.testing.assert_allclose(cqsa.attention(*inputs, **arguments), expected, rtol=1e-4)
    [moved] = accepted
    assert len(found) == 2  # each call has searched once
    assert moved.strip_rows == 384
    assert all(isinstance(array, FileArray) for array in (*moved.order.arrays.values(), moved.order.queries))
    assert stored(moved) == stored(found[0])
    assert moved.points_checksum == found[0].points_checksum


@pytest.mark.parametrize("memory", ["44MiB", "60MiB"])  # in the second, a new plan fits, but that of the job does not
def test_a_job_resumes_in_a_budget_that_holds_its_values_but_not_its_strips(memory, tmp_path, monkeypatch, held_keys):
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    np.save("x.npy", rng.random((40_000, 2), "float32"))
    np.save("v.npy", rng.random((40_000, 200), "float32"))
    call = partial(cqsa.attention, "x.npy", "x.npy", "v.npy", score=cqsa.gaussian(0.001), device="cpu", memory="40MiB")
    unbroken = call(out="a.h5", options=Options(durable=True))
    with pytest.raises(cqsa.JobStopped):
        call(out="b.h5", options=Options(durable=True, max_time=1e-9))
    np.testing.assert_array_equal(cqsa.resume("b.h5", memory=memory)[...], unbroken[...])
    assert held_keys[-1] == 0


@pytest.mark.usefixtures("many_points")
def test_a_job_of_strips_is_refused_before_it_loads_all_points_for_another_cover(monkeypatch):
    stop_after(1, monkeypatch)
    call = partial(cqsa.attention, *NAMES, **CALL, out="out.h5", options=Options(durable=True, cover="cqs"))
    with monkeypatch.context() as patch:
        patch.delattr(first_pass.FirstPass, "repeat")
        with pytest.raises(cqsa.BudgetError, match="through files") as caught:
            call(memory="16MiB")
    [enough] = re.findall(r"\d+MiB", str(caught.value))
    call(memory=enough)
    assert cqsa.verify("out.h5", rows=8).passed


def test_more_threads_read_no_more_pages(found, monkeypatch):
    x = np.random.default_rng(0).random((2_000_000, 3), "float32")
    read_into = FileArray.read_into
    reads = []
    monkeypatch.setattr(FileArray, "read_into", lambda *arguments: reads.append(None) or read_into(*arguments))
    counts = []
    for threads in (1, 3):
        reads.clear()
        options = Options(threads=threads)
        cqsa.log_sum_exp(x, x, score=cqsa.gaussian(0.001), device="cpu", memory="28MiB", options=options)
        counts.append(len(reads))
    assert all(isinstance(verdict.order.keys, FileArray) for verdict in found)
    assert counts[1] < 1.2 * counts[0]
