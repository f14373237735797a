"""The results of earlier passes on a GPU count against its budget, and go to the host if they do not fit."""

from functools import partial

import numpy as np
import pytest
from support.cases.gpu_cases import host, normal

import cqsa_arrays as cqsa

cupy = pytest.importorskip("cupy")
pytestmark = pytest.mark.usefixtures("gpu")
ARRAYS = normal(4, 32, 40, 24, dtype="f2")
ROWS = 32 * 40


def earlier_bytes(plans):
    return [sum(term.size_bytes for term in plan.chosen.terms if term.name == "earlier passes") for plan in plans]


def pool_bytes(call):
    """Return the results of ``call``, and the most that it has taken from CuPy's pool beside them."""
    pool = cupy.cuda.MemoryPool()
    with cupy.cuda.using_allocator(pool.malloc):
        results = call()
    return results, pool.total_bytes() - pool.used_bytes()


def test_the_plan_counts_what_the_call_does_not_return():
    arrays, statistics_bytes = list(map(cupy.asarray, ARRAYS)), ROWS * 26 * 4
    plan = partial(cqsa.attention_backward.plan, *arrays)
    assert earlier_bytes(plan()) == [statistics_bytes, *[statistics_bytes + ROWS * 4] * 2]
    assert earlier_bytes(plan(out=tuple(map(cupy.empty_like, arrays[:3]))))[-1] == statistics_bytes + ROWS * (4 + 48)
    assert earlier_bytes(cqsa.column_sums.plan(*arrays[:2])) == [ROWS * 8] * 2


@pytest.mark.mock_ci(cases="new")
@pytest.mark.parametrize("out", ["new", "cupy", "numpy"])
def test_gradients_in_a_budget_that_their_statistics_exceed(out, caplog):
    arrays, budget = list(map(cupy.asarray, ARRAYS)), ROWS * 26 * 4 // 2
    outs = None if out == "new" else tuple({"cupy": cupy, "numpy": np}[out].zeros((3, *ARRAYS.shape[1:]), "f2"))
    results, taken_bytes = pool_bytes(partial(cqsa.attention_backward, *arrays, memory=budget, out=outs))
    assert taken_bytes == 0
    assert not caplog.records
    assert {type(result) for result in results} == {np.ndarray if out == "numpy" else cupy.ndarray}
    for result, expected in zip(results, cqsa.attention_backward(*ARRAYS.astype("f8"), device="cpu"), strict=True):
        assert np.linalg.norm(host(result) - expected) <= 1e-3 * np.linalg.norm(expected)


def test_the_sums_of_linear_attention(monkeypatch):
    monkeypatch.setattr("cqsa_arrays.operations.linear_attention.api.chunk_tokens", lambda *_: 32)
    x = normal(8, 640, 8, dtype="f2")
    call = partial(cqsa.linear_attention, *[cupy.asarray(x)] * 3, causal=True)
    sums_bytes = 8 * 20 * 8 * 9 * 4
    assert earlier_bytes(call.func.plan(*call.args, causal=True)) == [sums_bytes, 2 * sums_bytes, 2 * sums_bytes]
    out, taken_bytes = pool_bytes(partial(call, memory=sums_bytes))
    assert taken_bytes == 0
    np.testing.assert_allclose(out.get(), call().get(), atol=2e-3)


def test_the_smallest_budget_of_version_0_2_still_runs_with_a_warning(caplog):
    arrays = [cupy.asarray(x) for x in normal(4, 1, 300, 24, dtype="f2")]
    with pytest.raises(cqsa.BudgetError) as refused:
        cqsa.attention_backward(*arrays, memory=1)
    plan = partial(cqsa.attention_backward.plan, *arrays)
    assert max(one.memory_bytes for one in plan(memory=refused.value.needed_bytes)) == refused.value.needed_bytes
    assert not caplog.records
    assert earlier_bytes(plan(memory=refused.value.needed_bytes - 1)) == [0] * 3
    assert "outside the budget" in caplog.text
