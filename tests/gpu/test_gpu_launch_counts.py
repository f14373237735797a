"""How many launches and copies an operation takes. Only the mock counts them."""

from collections import Counter

import numpy as np
import pytest
from support import mock_cuda
from support.cases.gpu_cases import normal

import cqsa_arrays as cqsa
from cqsa_arrays.storage import DeviceSource

cupy = pytest.importorskip("cupy")
pytestmark = [pytest.mark.usefixtures("gpu"), pytest.mark.skipif(not mock_cuda.enabled(), reason="needs the mock")]


def launches(call):
    """Return the launches of ``call`` by the name of their kernel, without those of its self-tests."""
    call()
    mock_cuda.launches.clear()
    call()
    return Counter({name: count for (_, name), count in mock_cuda.launches.items()})


@pytest.mark.mock_ci
def test_each_pass_of_the_gradients_is_one_launch_for_all_heads_of_a_group():
    q, k = (cupy.asarray(normal(1, heads, 40, 24, dtype="f2")) for heads in (8, 2))
    assert launches(lambda: cqsa.attention_backward(q, k, k, q))["attend"] == 3


@pytest.mark.mock_ci(cases="bnhd")
@pytest.mark.parametrize("layout", ["bhnd", "bnhd"])
def test_grouped_keys_of_column_sums_stay_on_the_gpu(monkeypatch, layout):
    q, k = (normal(2, heads, 40, 24, dtype="f2", seed=heads) for heads in (6, 2))
    q, k = (x.swapaxes(1, 2).copy() if layout == "bnhd" else x for x in (q, k))
    expected = cqsa.column_sums(q, k, layout=layout, device="cpu")
    monkeypatch.delattr(DeviceSource, "read")
    np.testing.assert_allclose(cqsa.column_sums(*map(cupy.asarray, (q, k)), layout=layout).get(), expected, rtol=2e-3)
