"""Repeated calls on the simulated GPU, which carries out work late: launches alone, with the bits of any other call."""

from __future__ import annotations

import numpy as np
import pytest
from support.simulated_gpu.simulated_cuda import simulated_gpu

import cqsa_arrays as cqsa
from cqsa_arrays.calls import repeated

SHAPES = {"a few tokens": (2, 4, 70, 70), "many keys, in parts": (1, 8, 3, 5000), "rows and parts": (1, 2, 100, 4000)}
OPTIONS = (
    {}, {"causal": True}, {"scale": 0.3, "softcap": 5.0}, {"mask": cqsa.window(20, 5)}, {"layout": "bnhd"},
    {"mask": cqsa.causal(1) & cqsa.lengths(40)},
)  # fmt: skip


def arrays(shape, seed: int, layout: str | None = None):
    import cupy

    batch, heads, rows, keys = shape
    rng = np.random.default_rng(seed)
    made = [rng.standard_normal((batch, heads, n, 32)).astype("f4") for n in (rows, keys, keys)]
    return [cupy.asarray(np.ascontiguousarray(x.swapaxes(1, 2)) if layout else x) for x in made]


def on_host(array) -> np.ndarray:
    return array.get()


# Shape and options together decide the launches. A given array only changes where the last one writes, and its strides.
CASES = [(shape, options, False) for shape in SHAPES for options in OPTIONS]
CASES += [(shape, options, True) for shape in SHAPES for options in ({}, {"layout": "bnhd"})]


@pytest.mark.parametrize(("shape", "options", "into"), CASES, ids=str)
def test_other_arrays_of_the_same_kind(shape, options, into) -> None:
    with simulated_gpu(1) as simulator:
        first, second = (arrays(SHAPES[shape], seed, options.get("layout")) for seed in (1, 2))
        expected = on_host(cqsa.attention(*second, **options))
        repeated._KEPT.clear()
        if into:
            options = {**options, "out": arrays(SHAPES[shape], 3, options.get("layout"))[0]}
        cqsa.attention(*first, **options)
        ((compute, _),) = repeated._KEPT.values()
        assert compute is not None
        used = simulator.used_bytes
        found = cqsa.attention(*second, **options)
        assert not into or found is options["out"]
        assert np.array_equal(on_host(found), expected)
        assert simulator.used_bytes == used, "memory of a plan"


def test_a_result_is_returned_although_the_next_call_cannot_be_prepared(monkeypatch) -> None:
    with simulated_gpu(1) as simulator:
        from cqsa_arrays.engine.cuda import repeated as on_device

        q, k, v = arrays((1, 2, 40, 40), 1)
        expected = on_host(cqsa.attention(q, k, v))
        repeated._KEPT.clear()
        with monkeypatch.context() as without_memory:
            without_memory.setattr(
                on_device.RepeatedLaunches, "__init__", lambda *_: (_ for _ in ()).throw(MemoryError)
            )
            assert np.array_equal(on_host(cqsa.attention(q, k, v)), expected)
        repeated._KEPT.clear()
        cqsa.attention(q, k, v)
        simulator.fail_at = 0
        with pytest.raises(cqsa.DeviceError, match="cuda:0"):
            cqsa.attention(q, k, v)


def test_the_result_may_not_be_an_input() -> None:
    with simulated_gpu(1):
        q, k, v = arrays((1, 2, 40, 40), 1)
        out = arrays((1, 2, 40, 40), 2)[0]
        for _ in range(3):
            cqsa.attention(q, k, v, out=out)
        with pytest.raises(cqsa.ArgumentError, match="out"):
            cqsa.attention(q, k, v, out=k)


def test_calls_that_are_more_than_launches_are_planned_each_time() -> None:
    with simulated_gpu(1):
        q, k, v = arrays((1, 2, 40, 40), 1)
        bias = np.zeros(40, "f4")
        for options in ({"bias": bias}, {"mask": np.eye(40, dtype=bool)}, {"scale": np.ones(2)}):
            for _ in range(3):
                cqsa.attention(q, k, v, **options)
        assert not repeated._KEPT
