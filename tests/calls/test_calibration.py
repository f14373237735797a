"""Only a run whose time goes into plain arithmetic changes the estimates of later plans."""

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.calls import calibration
from cqsa_arrays.engine import RunReport
from cqsa_arrays.system.devices import Gpu

TOKENS = 20_000
X = np.zeros((TOKENS, 8), "float32")
A100 = Gpu(0, "NVIDIA A100-SXM4-80GB", 79 << 30, (8, 0))
PLAIN = {"full": {}, "causal": {"causal": True}, "wide window": {"mask": cqsa.window(4000, 0)}}
ODD = {
    "condition": {"mask": cqsa.visible(lambda query, key: query * key % 1009 == 0)},
    "mask array": {"mask": np.ones(TOKENS, bool)},
    "narrow window": {"mask": cqsa.window(3, 0)},
    "scattered blocks": {"mask": cqsa.block_sparse(np.random.default_rng(0).random((200, 200)) < 0.2, 100)},
    "formula": {"score": lambda product: np.tanh(np.exp(product))},
    "softcap": {"softcap": 5.0},
    "bias array": {"bias": np.zeros(TOKENS, "float32")},
    "bias by distance": {"bias": cqsa.relative_bias(np.zeros(9))},
    "short chunks": {"options": cqsa.Options(cover="cqs", chunks=57)},
}


@pytest.fixture(autouse=True)
def _nothing_measured(tmp_path, monkeypatch):
    monkeypatch.setattr(calibration, "DEFAULT_FOLDER", str(tmp_path))
    calibration.stored.cache_clear()
    yield
    calibration.stored.cache_clear()


def slowdown_after(keywords, device="cpu", gpu=None):
    """Return by what factor a very slow run of this call changes the estimate of a plain one."""
    before_s = cqsa.plan(X, X, X, device=device).expected_s
    plan = cqsa.plan(X, X, X, device=device, **keywords)
    calibration.learn(plan, gpu, RunReport(1000.0, 0, 0, 0, computed_pairs=plan.problem.pairs, busy_s=1000.0))
    return cqsa.plan(X, X, X, device=device).expected_s / before_s


@pytest.mark.parametrize("name", PLAIN)
def test_a_plain_run_corrects_estimates(name):
    assert slowdown_after(PLAIN[name]) > 100


@pytest.mark.parametrize("name", ODD)
def test_an_odd_run_does_not(name):
    assert slowdown_after(ODD[name]) == 1


@pytest.mark.parametrize("name", ["condition", "narrow window", "formula"])
def test_nor_does_one_on_a_gpu(name):
    assert slowdown_after(ODD[name], "cuda:a100", A100) == 1
    assert slowdown_after({}, "cuda:a100", A100) > 100
