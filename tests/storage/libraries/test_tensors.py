"""Tensors without memory of their own, and calls inside functions that another library compiles or traces."""

import ctypes
import sys
from types import SimpleNamespace

import numpy as np
import pytest
from support.wrappers import ARGUMENTS, Holder, X

import cqsa_arrays as cqsa
from cqsa_arrays.storage.libraries.dlpack import _pointer, _Tensor
from cqsa_arrays.system.untraced import untraced


class WithoutMemory(Holder):
    """Exports a null pointer, as PyTorch does for a tensor that wraps others."""

    def __dlpack__(self, **_):
        capsule = self._values.__dlpack__()
        _Tensor.from_address(_pointer(capsule, b"dltensor")).data = ctypes.c_void_p()
        return capsule

    def reshape(self):
        raise NotImplementedError


class Tracer:
    __module__ = "jax._src.core"

    def __init__(self, values):
        self.shape, self.dtype, self.ndim = values.shape, values.dtype, values.ndim

    def __dlpack__(self, **_):
        raise TypeError("abstract value")


@pytest.mark.parametrize("argument", ARGUMENTS)
@pytest.mark.parametrize(("kind", "says"), [(WithoutMemory, "no memory of its own"), (Tracer, "jax.pure_callback")])
def test_stand_ins_are_refused(argument, kind, says):
    data, call = ARGUMENTS[argument]
    with pytest.raises(cqsa.ArgumentError, match="batch axes" if (kind, argument) == (Tracer, "batches") else says):
        call(kind(data))


def test_a_function_is_disabled_once_pytorch_compiles(monkeypatch):
    disabled = []

    def disable(function):
        disabled.append(function)
        return lambda x: -function(x)

    double = untraced(lambda x: 2 * x)
    monkeypatch.delitem(sys.modules, "torch._dynamo", raising=False)
    assert double(3) == 6
    dynamo = SimpleNamespace(eval_frame=None)
    monkeypatch.setitem(
        sys.modules, "torch", SimpleNamespace(_dynamo=dynamo, compiler=SimpleNamespace(disable=disable))
    )
    monkeypatch.setitem(sys.modules, "torch._dynamo", dynamo)
    assert (double(3), double(4), len(disabled)) == (-6, -8, 1)


def test_each_public_function_is_kept_from_the_compiler():
    functions = [name for name in cqsa.__all__ if name.islower() and callable(getattr(cqsa, name))]
    assert [name for name in functions if not hasattr(getattr(cqsa, name), "_torchdynamo_disable")] == []


@pytest.mark.parametrize("argument", ARGUMENTS)
def test_torch_tensors_without_memory(argument):
    torch = pytest.importorskip("torch")
    data, call = ARGUMENTS[argument]
    tensor = torch.tensor(data)
    freed = torch.stack([tensor, tensor])[1]  # its address is not 0
    freed.untyped_storage().resize_(0)
    zeros = torch._efficientzerotensor(data.shape, dtype=tensor.dtype)
    remedies = {"was freed": freed, "clone": zeros, "to_dense": tensor.to_sparse(), "no values": tensor.to("meta")}
    for remedy, given in remedies.items():
        with pytest.raises(cqsa.ArgumentError, match=f"no memory of its own.*{remedy}"):
            call(given)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of PyTorch's own modules
@pytest.mark.parametrize("argument", ARGUMENTS)
def test_torch_compiles_around_a_call_and_cannot_trace_it(argument):
    torch = pytest.importorskip("torch")
    from torch.fx.experimental.proxy_tensor import make_fx

    data, call = ARGUMENTS[argument]
    tensor = torch.tensor(data)
    torch.compiler.reset()
    np.testing.assert_allclose(torch.compile(lambda x: call(x.clone()), backend="eager")(tensor), call(data))
    for trace in (lambda f: torch.jit.trace(f, tensor), lambda f: make_fx(f)(tensor), torch.fx.symbolic_trace):
        with pytest.raises(cqsa.ArgumentError, match="traced"):
            trace(lambda x: call(x))


def test_jax_refuses_traced_arrays_and_the_remedy_works():
    jax = pytest.importorskip("jax")
    for data, call in (*ARGUMENTS.values(), (1.0, lambda cap: cqsa.attention(X, X, X, softcap=cap))):
        with pytest.raises(cqsa.ArgumentError, match=r"jax\.pure_callback"):
            jax.jit(call)(data)
    for call in (lambda a: cqsa.attention(X, X, X, causal=a), lambda a: cqsa.top_k(X, X, 1, score=lambda key: key * a)):
        with pytest.raises(cqsa.ArgumentError, match=r"jax\.pure_callback"):
            jax.jit(call)(True)
    deleted = jax.numpy.array(X)
    deleted.delete()
    with pytest.raises(cqsa.ArgumentError, match="v: the array has been deleted"):
        cqsa.attention(X, X, deleted)
    x = X.astype("f4")
    result = jax.jit(lambda x: jax.pure_callback(cqsa.attention, x, x, x, x))(x)
    np.testing.assert_allclose(result, cqsa.attention(x, x, x), 1e-6)
