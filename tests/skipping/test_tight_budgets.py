"""What a call needs and says in a budget of a few MiB: scratch space, a budget to resume in, and a warning."""

import logging
import re
from functools import partial

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.calls import skipping
from cqsa_arrays.calls.advice import skipping_warning
from cqsa_arrays.skipping.inputs.scratch import ScratchFile
from cqsa_arrays.skipping.point_pass import PointPass
from cqsa_arrays.skipping.sort.restoring import Order

pytestmark = pytest.mark.usefixtures("in_folder")
NARROW = {"score": cqsa.gaussian(0.3), "device": "cpu"}


@pytest.fixture
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def scattered(count, dtype="float32"):
    return (np.random.default_rng(0).random((count, 2)) * count**0.5).astype(dtype)


class DecidedError(Exception):
    """Ends a call after its first pass."""


@pytest.fixture
def verdict_of(monkeypatch):
    """Return a function that gives the verdict with which a call would compute; None for all pairs."""
    run_first_pass = skipping._run_first_pass

    def stop(*arguments):
        raise DecidedError(run_first_pass(*arguments).plan.problem.skipping)

    def verdict(function, *arrays, **arguments):
        with monkeypatch.context() as patch, pytest.raises(DecidedError) as decided:  # noqa: PT012
            patch.setattr(skipping, "_run_first_pass", stop)
            function(*arrays, **NARROW | arguments, out="out.h5")
        return decided.value.args[0]

    return verdict


@pytest.mark.slow
def test_weights_as_large_as_the_budget_do_not_stop_skipping(verdict_of):
    k = scattered(800_000, "float64")
    assert verdict_of(cqsa.log_sum_exp, k[:20_000], k, bias=k[:, 0] / 1000, memory="7MiB").strip_rows


def test_a_call_without_room_for_one_strip_does_not_sort_and_names_a_budget(verdicts, verdict_of, monkeypatch, caplog):
    monkeypatch.setattr(skipping_warning, "LONG_CALL_S", 0)
    x = scattered(1500)
    v = np.ones((len(x), 5000), "float32")
    assert verdict_of(cqsa.attention, x, x, v, memory="9MiB") is None
    assert not verdicts
    [enough] = re.findall(r"memory='(\d+MiB)'", caplog.text)
    assert verdict_of(cqsa.attention, x, x, v, memory=enough).strip_rows


def series(kind, count=300_000):
    t = np.arange(count, dtype="float64")[:, None]
    if kind == "descending":
        return t[::-1].copy()
    if kind == "with repeats":
        return t // 3
    if kind == "with a second coordinate":
        return np.hstack([t, np.sin(t)])
    if kind == "with strays":
        t[5::1000] = t[5::1000][::-1].copy()
    if kind == "across a plane":
        return np.hstack([t / 500, np.random.default_rng(0).random((count, 1)) * 500])
    return t


@pytest.mark.parametrize("kind", ["ascending", "descending", "with repeats", "with a second coordinate"])
def test_a_series_needs_no_scratch_file(verdict_of, monkeypatch, kind):
    monkeypatch.setattr(ScratchFile, "raw", property(lambda _: pytest.fail("a scratch file")), raising=False)
    t = series(kind)
    assert verdict_of(cqsa.attention, t, t, t + 1, memory="7MiB").method == "stored"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "memory", "has_gaps"),
    [("ascending", "1GiB", False), ("ascending", "7MiB", True), ("with strays", "7MiB", False),
     ("across a plane", "7MiB", False)],
)  # fmt: skip
def test_points_are_sorted_if_that_needs_no_file_or_saves_pairs(verdict_of, kind, memory, has_gaps):
    t = series(kind)
    v = np.ones((len(t), 1))
    if has_gaps:
        v[::7] = np.nan
    assert verdict_of(cqsa.attention, t, t, v, memory=memory).method == "sorted"


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["hnd", "nhd"])
@pytest.mark.parametrize(("value_dim", "mib"), [(1, 7), (4, 7), (4, 10), (8, 12), (8, 16)])
def test_the_file_that_restores_the_order_is_counted_before_any_row(monkeypatch, layout, value_dim, mib):
    x = scattered(100_000).reshape(2, -1, 2) if layout == "hnd" else scattered(100_000).reshape(-1, 2, 2)
    v = np.ones((*x.shape[:2], value_dim), "float32")
    sizes = {"counted": [], "restoring": [0]}
    step = ["counted"]
    require_space = ScratchFile.require_space
    restoring_bytes = PointPass.restoring_bytes
    restore = Order.restore

    def required(file, size_bytes):
        if step[-1] == "restoring":
            sizes["restoring"].append(size_bytes)
        require_space(file, size_bytes)

    def counted(*arguments):
        sizes["counted"].append(restoring_bytes(*arguments))
        return sizes["counted"][-1]

    monkeypatch.setattr(ScratchFile, "require_space", required)
    monkeypatch.setattr(PointPass, "restoring_bytes", counted)
    monkeypatch.setattr(Order, "restore", lambda *arguments: step.append("restoring") or restore(*arguments))
    cqsa.attention(x, x, v, **NARROW, layout=layout, memory=mib << 20, out="out.h5")
    assert sizes["counted"] == [max(sizes["restoring"])]


def test_the_plan_and_the_check_count_the_file_that_restores_the_order(monkeypatch):
    x = scattered(200_000)
    v = np.ones((len(x), 4), "float32")
    call = {**NARROW, "memory": "7MiB", "out": "out.h5"}
    needed_bytes = x.nbytes + 4 * len(x) + v.nbytes + (v.nbytes + 8 * len(x))  # points, order, values, and that file
    assert cqsa.plan(x, x, v, **call).skipping_disk_bytes >= needed_bytes
    monkeypatch.setattr("cqsa_arrays.skipping.inputs.scratch.has_free_space", lambda _, size: size < needed_bytes)
    monkeypatch.setattr(PointPass, "_decide", None)
    with pytest.raises(cqsa.StorageError, match="no room"):
        cqsa.attention(x, x, v, **call)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_series", "value_dim", "began_in", "resumed_in"),
    [(False, 3, 64, 6), (False, 24, 64, 7), (False, 24, 14, 4), (True, 3, 9, 4)],
)
def test_the_budget_that_a_stopped_job_asks_for_is_enough(monkeypatch, is_series, value_dim, began_in, resumed_in):
    x = series("ascending", 200_000) if is_series else scattered(100_000)
    np.save("x.npy", x)
    np.save("v.npy", np.random.default_rng(1).uniform(1, 2, (len(x), value_dim)).astype(x.dtype))
    call = partial(cqsa.attention, "x.npy", "x.npy", "v.npy", **NARROW, memory=began_in << 20)
    with monkeypatch.context() as patch, pytest.raises(cqsa.JobStopped):  # noqa: PT012
        patch.setattr("cqsa_arrays.engine.pace.HOST_PART_S", 1e-12)
        call(out="out.h5", options=Options(durable=True, max_time=1e-9))
    with pytest.raises(cqsa.BudgetError, match="to resume") as refused:
        cqsa.resume("out.h5", memory=resumed_in << 20)
    resumed = cqsa.resume("out.h5", memory=refused.value.needed_bytes)
    np.testing.assert_array_equal(resumed[...], call(out="unbroken.h5", options=Options(durable=True))[...])


def test_a_call_that_may_skip_uses_only_the_threads_that_fit():
    x = scattered(50_000)
    call = partial(cqsa.plan, x, x, x, **NARROW, memory="8MiB")
    assert 1 < call(options=Options(threads=32)).chosen.residency.threads < 32
    with pytest.raises(cqsa.BudgetError):
        call(options=Options(threads=32, skip=False))


@pytest.mark.parametrize(("bandwidth", "limit_s", "warns"), [(0.3, 1e-6, True), (0.3, 1e6, False), (300, 1e-6, False)])
@pytest.mark.parametrize("out", [None, "out.h5"])
def test_a_shorter_call_warns_below_the_floor(monkeypatch, caplog, bandwidth, limit_s, warns, out):
    monkeypatch.setattr(skipping_warning, "LONG_CALL_S", 1e9)
    monkeypatch.setattr(skipping_warning, "BELOW_FLOOR_S", limit_s)
    x = scattered(16_000)
    with caplog.at_level(logging.WARNING):
        cqsa.log_sum_exp(x, x, score=cqsa.gaussian(bandwidth), device="cpu", memory="5MiB", out=out)
    assert ("A larger budget would do" in caplog.text) == warns
