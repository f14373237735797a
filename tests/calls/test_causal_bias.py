"""PyTorch's causal biases are tensors without values."""

import sys
from types import SimpleNamespace

import numpy as np
import pytest

import cqsa_arrays as cqsa

Q = np.ones((2, 5, 4), "float32")
K = np.ones((2, 20, 4), "float32")
USES = {
    "bias": lambda tensor: {"bias": tensor},
    "mask": lambda tensor: {"mask": tensor},
    "sum of biases": lambda tensor: {"bias": cqsa.alibi(0.5) + tensor},
    "joined masks": lambda tensor: {"mask": cqsa.window(3, 3) & tensor},
    "view": lambda tensor: {"bias": tensor[None]},
}
ADVICE = r"CausalBias.*mask=cqsa\.causal\(\).*mask=cqsa\.causal\(offset=15\)"


class CausalBias(np.ndarray):
    """Stands for PyTorch's class where that is not installed."""


@pytest.mark.parametrize("use", USES)
def test_the_class_is_recognised_without_an_import(monkeypatch, use):
    monkeypatch.setitem(sys.modules, "torch.nn.attention.bias", SimpleNamespace(CausalBias=CausalBias))
    with pytest.raises(cqsa.ArgumentError, match=ADVICE):
        cqsa.attention(Q, K, K, **USES[use](np.zeros((1, 5, 20), "float32").view(CausalBias)))


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize("name", ["causal_upper_left", "causal_lower_right"])
def test_the_causal_biases_of_torch_are_refused(name, use):
    torch = pytest.importorskip("torch")
    tensor = getattr(pytest.importorskip("torch.nn.attention.bias"), name)(5, 20)
    cqsa.attention(Q, K, K, bias=torch.zeros(tuple(tensor.shape)))  # a cached call must not let it through
    with pytest.raises(cqsa.ArgumentError, match=ADVICE):
        cqsa.attention(Q, K, K, **USES[use](tensor))


@pytest.mark.parametrize("argument", ["mask", "bias"])
def test_with_several_batch_axes(monkeypatch, argument):
    monkeypatch.setitem(sys.modules, "torch.nn.attention.bias", SimpleNamespace(CausalBias=CausalBias))
    q, k = np.ones((2, 3, *Q.shape)), np.ones((2, 3, *K.shape))
    with pytest.raises(cqsa.ArgumentError, match=ADVICE):
        cqsa.attention(q, k, k, **{argument: np.zeros((2, 1, 1, 5, 20), "float32").view(CausalBias)})
