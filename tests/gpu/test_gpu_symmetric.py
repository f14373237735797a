"""On a GPU too, one weight serves both directions where q is k."""

from dataclasses import replace

import h5py
import numpy as np
import pytest
from support.cases.gpu_cases import device_peak, host, least_bytes, normal, sized
from support.whole_calls import arrays_of, assert_same_both_ways

import cqsa_arrays as cqsa
from cqsa_arrays.calls import call_cache
from cqsa_arrays.calls.prepare import Request, prepared
from cqsa_arrays.calls.run import run_share
from cqsa_arrays.durable import Share, Stop
from cqsa_arrays.engine.pace import Pace
from cqsa_arrays.planner import symmetry
from cqsa_arrays.proof.partial import verify_partial
from cqsa_arrays.system.lazy import clear_plan_caches

cupy = pytest.importorskip("cupy")
from cqsa_arrays.kernels.cuda.kernel import Schedule  # noqa: E402 - this imports CuPy

pytestmark = pytest.mark.usefixtures("gpu")
# Hardware gets several rectangles.
TOKENS = sized(35_000, 600)
WIDE = {"score": cqsa.gaussian(1.0), "device": "cuda:0"}
X, V = normal(TOKENS, 3), normal(TOKENS, 1, seed=1)


@pytest.fixture(autouse=True)
def calls(monkeypatch):
    """The first rows of the calls of symmetric.cu, which takes few points too."""
    starts, launches = [], Schedule.launches

    def counted(self, call):
        if call["pieces"]["tokens"][0, 0] == TOKENS:
            starts.append(int(call["query_start"][0]))
        return launches(self, call)

    monkeypatch.setattr(Schedule, "launches", counted)
    for module, name in ((symmetry, "MIN_TOKENS"), (symmetry, "MIN_DEVICE_TOKENS"), (call_cache, "MIN_DEVICE_TOKENS")):
        monkeypatch.setattr(module, name, 500)
    yield starts
    clear_plan_caches()


def assert_as_with_a_copy(function, x, *values, tolerance=2e-6, **keywords):
    results, expected = function(x, x, *values, **keywords), function(x, x.copy(), *values, **keywords)
    if function is cqsa.statistics:
        results, expected = ((one.output(), one.lse()) for one in (results, expected))
    for result, wanted in zip(arrays_of(results), arrays_of(expected), strict=True):
        np.testing.assert_allclose(host(result), host(wanted), tolerance, tolerance)


@pytest.mark.parametrize(
    ("function", "dtype", "shape", "value_dim", "score"),
    [
        (cqsa.attention, "f4", (TOKENS, 3), 1, cqsa.gaussian(1.0)),
        (cqsa.log_sum_exp, "f4", (2, 2, TOKENS, 2), None, cqsa.laplacian([0.5, 2.0])),
        (cqsa.statistics, "f8", (TOKENS, 5), 2, cqsa.gaussian(2.0)),
        (cqsa.attention, "f2", (TOKENS, 32), 4, cqsa.laplacian(3.0)),
    ],
    ids=["regression", "density", "statistics", "long"],
)
@pytest.mark.mock_ci(cases="regression")
def test_results_are_those_of_the_ordinary_kernel(function, dtype, shape, value_dim, score, calls):
    arrays = [normal(*shape, dtype=dtype), *([normal(*shape[:-1], value_dim, dtype=dtype)] if value_dim else [])]
    tolerance = {"f2": 1e-3, "f4": 2e-6, "f8": 1e-13}[dtype]
    for put in (np.asarray, cupy.asarray):
        calls.clear()
        assert_as_with_a_copy(function, *map(put, arrays), tolerance=tolerance, score=score, device="cuda:0")
        assert calls


def test_whole_calls_have_the_bits_of_the_executor_and_are_not_taken_for_others(calls):
    x, v, other = map(cupy.asarray, (X, V, X[::-1].copy()))
    expected = cqsa.attention(other, x, v, **WIDE)
    assert_same_both_ways(cqsa.attention, x, x, v, **WIDE)
    assert calls == [0, 0, 0]
    assert (cqsa.attention(other, x, v, **WIDE) == expected).all()


@pytest.mark.parametrize("number", [np.nan, np.inf, -np.inf, 3e38])
@pytest.mark.parametrize("name", "xv")
@pytest.mark.parametrize("token", [5, -1])
def test_special_numbers_give_what_they_give_otherwise(name, number, token, calls):
    arrays = {"x": X.copy(), "v": V.copy()}
    arrays[name][token, 0] = number
    assert_as_with_a_copy(cqsa.attention, *arrays.values(), tolerance=1e-5, **WIDE | {"score": cqsa.gaussian(2.0)})
    assert calls


def test_equal_terms_keep_their_digits(calls):
    x = np.zeros_like(X)
    np.testing.assert_allclose(cqsa.attention(x, x, np.full_like(V, 0.7), **WIDE), np.float32(0.7), 1e-6)
    assert calls


def test_only_plans_that_are_right_and_fit_are_symmetric():
    def is_symmetric(*arrays, **keywords):
        return cqsa.plan(*arrays, **WIDE | keywords).kernel.startswith("symmetric.cu")

    assert is_symmetric(X, X, V)
    assert not is_symmetric(X, X.copy(), V)
    assert not is_symmetric(X, X, np.tile(V, 5))
    least = least_bytes(X, X.copy(), V, **WIDE)
    assert least_bytes(X, X, V, **WIDE) == least
    options = cqsa.Options(chunks=3), cqsa.Options(lanes=2), cqsa.Options(cover="rectangular")
    for keywords in (
        {"causal": True},
        {"bias": V.T},
        {"score": None},
        {"memory": least},
        *({"options": o} for o in options),
    ):
        assert not is_symmetric(X, X, V, **keywords)


def test_groups_of_heads_share_the_sums_that_the_plan_counts(monkeypatch):
    x, v = (np.tile(one, (8, 1, 1)) for one in (X, V))
    memory = cqsa.plan(x[:4], x[:4], v[:4], **WIDE).memory_bytes
    expected = cqsa.attention(X, X, V, **WIDE)
    streams, launches = [], Schedule.launches
    monkeypatch.setattr(Schedule, "launches", lambda *x: streams.append(cupy.cuda.get_current_stream()) or launches(*x))
    with device_peak() as peak:
        assert (cqsa.attention(x, x, v, memory=memory, **WIDE) == expected).all()
    assert len(streams) > len({stream.ptr for stream in streams}) == 1
    assert peak() <= memory + sized(4 << 20, 0)


@pytest.mark.parametrize("is_symmetric", [True, False])
@pytest.mark.mock_ci(cases="True")
def test_a_resumed_job_keeps_its_kernel_and_its_bits(is_symmetric, folder, calls, monkeypatch):
    with h5py.File("x.h5", "w") as file:
        file.update(x=X, v=V)
    options = cqsa.Options(durable=True, checkpoint_s=0.0)
    request = Request(q="x.h5:/x", k="x.h5:/x", v="x.h5:/v", out="out.h5", options=options, **WIDE)
    with monkeypatch.context() as patch:
        patch.setattr(symmetry, "MIN_DEVICE_TOKENS", 500 if is_symmetric else 1 << 40)
        with prepared(replace(request, out="whole.h5")) as job:
            run_share(job, Share(), Stop())
        patch.setattr(Pace, "rows", lambda self, work: 384)
        with pytest.raises(cqsa.JobStopped), prepared(request) as job:
            run_share(job, Share(), Stop(1e-9))
    assert verify_partial("out.h5").passed
    calls.clear()
    cqsa.resume("out.h5")
    assert calls[0] > 0 if is_symmetric else not calls
    with h5py.File("out.h5") as resumed, h5py.File("whole.h5") as whole:
        assert all(resumed[name][...].tobytes() == whole[name][...].tobytes() for name in ("out", "lse"))
