"""The public layers."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from numbers import Real
from typing import Any

from ...calls.arguments import check_layout, checked_flag, checked_integer, shown
from ...calls.options import DEFAULTS, Options
from ...calls.request import Request
from ...storage.libraries.tensors import refuse_unreadable
from ...storage.parameters import read_whole
from ...system.errors import ArgumentError
from ..entry import Array, Call, operation
from .activations import ACTIVATIONS
from .dense import Dense, FeedForward, Linear, RotatedLinear
from .function import function_request
from .layer import Layer
from .norm import Norm
from .rotation import Rotary

# Positions up to here are exact in float64, with room for the tokens.
MAX_OFFSET = 1 << 52
# The names that model configurations use for the same functions.
OTHER_NAMES = {
    "gelu_new": "gelu_tanh", "gelu_pytorch_tanh": "gelu_tanh", "gelu_fast": "gelu_tanh", "gelu_python": "gelu",
    "swish": "silu", "layernorm": "layer", "layer_norm": "layer", "rmsnorm": "rms", "rms_norm": "rms",
}  # fmt: skip


@operation
def linear(
    x: Any, weight: Any, bias: Any = None, *, rotary: Mapping[str, Any] | None = None,
    norm: str | None = None, norm_weight: Any = None, norm_bias: Any = None, eps: float = 1e-5,
    residual: Any = None, split_heads: int | None = None, join_heads: bool = False,
    layout: str | None = None, memory: int | str | None = None, device: str | Sequence[str] = "auto",
    dtype: Any = None, out: Any = None, options: Options = DEFAULTS,
) -> Call[Array]:  # fmt: skip
    """Compute ``x @ weight.T + bias`` block by block, within a memory budget.

    Parameters
    ----------
    x : array_like, shape (..., tokens, features)
        Any array or file that `attention` takes.
    weight : array_like, shape (out, features)
        As PyTorch stores it: an array, or a name such as "model.safetensors:lm_head.weight". It must fit the budget,
        in float32 or float64.
    bias : array_like, shape (out,), optional
        Added to each row.
    rotary : mapping, optional
        Applies `rotary` to the split heads, with these of its keywords, such as ``{"base": 100000}``.
    norm : {"layer", "rms"}, optional
        Applies `layer_norm` or `rms_norm` to ``x`` first.
    norm_weight, norm_bias, eps : optional
        The arguments of that norm.
    residual : array_like, optional
        Added last. It has the shape of the result; batch and heads are broadcast.
    split_heads : int, optional
        Number of heads of the result: (batch, tokens, out) becomes (batch, heads, tokens, out / heads).
        The batch axis may be missing.
    join_heads : bool, default False
        Whether ``x`` is (batch, heads, tokens, D), and the features of a token are the vectors of all its heads. The
        batch axis may be missing.
    layout : {"bhnd", "bnhd", "hnd", "nhd", "nd"}, optional
        Order of the axes of the arrays that have heads, as for `attention`.
    memory : int or str, optional
        Memory budget in bytes, or as text such as "512MiB". The default is half of the memory of the machine or GPU.
    device : str, default "auto"
        "auto", "cpu", "cuda" or "cuda:1", as for `attention`.
    dtype : dtype, optional
        Float type of the result. The default is the narrowest that holds all inputs. The arithmetic is float64 if the
        inputs need it, and else float32.
    out : array or path, optional
        An array to fill, or a new file, which gets the result as /out; as for `attention`.
    options : Options, optional
        Less common settings, such as jobs that can be resumed.

    Returns
    -------
    array, shape (..., tokens, out)
        An array of the library of ``x``, ``out`` itself, or the array in the new file.

    Raises
    ------
    ArgumentError
        If shapes do not match, or an argument is invalid. Nothing is written.
    BudgetError
        If the budget does not hold the weights and some rows. It names the smallest budget that does.
    DeviceError, StorageError
        As for `attention`.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> x, weight = np.ones((100, 32)), np.eye(32)
    >>> q = cqsa.linear(x, weight, split_heads=4)
    >>> q.shape, cqsa.linear(q, weight, join_heads=True, residual=x).shape
    ((4, 100, 8), (100, 32))
    """
    arrays = {"x": x, "weight": weight, "bias": bias, "residual": residual}
    arrays |= {"norm_weight": norm_weight, "norm_bias": norm_bias}
    product = Linear() if rotary is None else _rotated(rotary, split_heads)
    layer = _with_norm(replace(product, given=("weight",)), norm, eps, arrays)
    request = _layer_request(layer, arrays, split_heads, join_heads, layout, memory, device, dtype, out, options)
    return Call(request)


@operation
def feed_forward(
    x: Any, up: Any, down: Any, *, gate: Any = None, activation: str = "gelu",
    up_bias: Any = None, down_bias: Any = None, gate_bias: Any = None,
    norm: str | None = None, norm_weight: Any = None, norm_bias: Any = None, eps: float = 1e-5,
    residual: Any = None, split_heads: int | None = None, join_heads: bool = False,
    layout: str | None = None, memory: int | str | None = None, device: str | Sequence[str] = "auto",
    dtype: Any = None, out: Any = None, options: Options = DEFAULTS,
) -> Call[Array]:  # fmt: skip
    """Compute ``activation(x @ up.T) @ down.T``. The hidden activations exist for one block of rows at a time.

    Parameters
    ----------
    x : array_like, shape (..., tokens, features)
        Any array or file that `attention` takes.
    up : array_like, shape (hidden, features)
        The first weight, as for `linear`.
    down : array_like, shape (out, hidden)
        The last weight.
    gate : array_like, shape (hidden, features), optional
        With it the hidden activations are ``activation(x @ gate.T) * (x @ up.T)``. SwiGLU is a gate with "silu".
    activation : {"gelu", "gelu_tanh", "relu", "silu"}, default "gelu"
        "gelu" is the exact one, and "gelu_tanh" the approximation that GPT-2 uses.
    up_bias, down_bias, gate_bias : array_like, optional
        Vectors that are added to the three products.
    norm, norm_weight, norm_bias, eps : optional
        A norm of ``x``, as for `linear`.
    residual, split_heads, join_heads, layout, memory, device, dtype, out, options : optional
        As for `linear`.

    Returns
    -------
    array, shape (..., tokens, out)
        As for `linear`.

    Raises
    ------
    ArgumentError, BudgetError, DeviceError, StorageError
        As for `linear`.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> cqsa.feed_forward(np.array([[1.0, -1.0]]), np.eye(2), np.eye(2)).round(4)
    array([[ 0.8413, -0.1587]])
    """
    if gate is None and gate_bias is not None:
        raise ArgumentError("gate_bias", "a bias without a gate", "None", "Pass gate, too.")
    products = FeedForward(given=("up", "down"), activation=_one_of(activation, "activation", tuple(ACTIVATIONS)))
    arrays = {"x": x, "up": up, "down": down, "gate": gate, "residual": residual}
    arrays |= {"up_bias": up_bias, "down_bias": down_bias, "gate_bias": gate_bias}
    arrays |= {"norm_weight": norm_weight, "norm_bias": norm_bias}
    layer = _with_norm(products, norm, eps, arrays)
    request = _layer_request(layer, arrays, split_heads, join_heads, layout, memory, device, dtype, out, options)
    return Call(request)


@operation
def layer_norm(
    x: Any, weight: Any = None, bias: Any = None, *, eps: float = 1e-5,
    residual: Any = None, split_heads: int | None = None, join_heads: bool = False,
    layout: str | None = None, memory: int | str | None = None, device: str | Sequence[str] = "auto",
    dtype: Any = None, out: Any = None, options: Options = DEFAULTS,
) -> Call[Array]:  # fmt: skip
    """Compute ``(x - mean) / sqrt(variance + eps) * weight + bias`` over the last axis.

    Parameters
    ----------
    x : array_like, shape (..., tokens, features)
        Any array or file that `attention` takes.
    weight, bias : array_like, shape (features,), optional
        Factor and offset of each feature.
    eps : float, default 1e-5
        Added to the variance.
    residual, split_heads, join_heads, layout, memory, device, dtype, out, options : optional
        As for `linear`.

    Returns
    -------
    array, shape (..., tokens, features)
        As for `linear`.

    Raises
    ------
    ArgumentError, BudgetError, DeviceError, StorageError
        As for `linear`.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> cqsa.layer_norm(np.array([[1.0, 2.0, 3.0]])).round(3)
    array([[-1.225,  0.   ,  1.225]])
    """
    layer = Norm(centered=True, eps=_checked_number(eps, "eps", 0))
    arrays = {"x": x, "weight": weight, "bias": bias, "residual": residual}
    request = _layer_request(layer, arrays, split_heads, join_heads, layout, memory, device, dtype, out, options)
    return Call(request)


@operation
def rms_norm(
    x: Any, weight: Any = None, bias: Any = None, *, eps: float = 1e-5,
    residual: Any = None, split_heads: int | None = None, join_heads: bool = False,
    layout: str | None = None, memory: int | str | None = None, device: str | Sequence[str] = "auto",
    dtype: Any = None, out: Any = None, options: Options = DEFAULTS,
) -> Call[Array]:  # fmt: skip
    """Compute ``x / sqrt(mean(x**2) + eps) * weight + bias`` over the last axis.

    Parameters
    ----------
    x, weight, bias : array_like
        As for `layer_norm`.
    eps : float, default 1e-5
        Added to the mean of the squares.
    residual, split_heads, join_heads, layout, memory, device, dtype, out, options : optional
        As for `linear`.

    Returns
    -------
    array, shape (..., tokens, features)
        As for `linear`.

    Raises
    ------
    ArgumentError, BudgetError, DeviceError, StorageError
        As for `linear`.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> cqsa.rms_norm(np.array([[1.0, 7.0]])).round(3)
    array([[0.2, 1.4]])
    """
    layer = Norm(centered=False, eps=_checked_number(eps, "eps", 0))
    arrays = {"x": x, "weight": weight, "bias": bias, "residual": residual}
    request = _layer_request(layer, arrays, split_heads, join_heads, layout, memory, device, dtype, out, options)
    return Call(request)


@operation
def rotary(
    x: Any, *, base: float = 10000.0, frequencies: Any = None, offset: int = 0, interleaved: bool = False,
    angle_dtype: str = "float64",
    residual: Any = None, split_heads: int | None = None, join_heads: bool = False,
    layout: str | None = None, memory: int | str | None = None, device: str | Sequence[str] = "auto",
    dtype: Any = None, out: Any = None, options: Options = DEFAULTS,
) -> Call[Array]:  # fmt: skip
    """Apply rotary position embedding: turn pair i of each head's vector by the angle ``position * frequencies[i]``.

    Parameters
    ----------
    x : array_like, shape (batch, heads, tokens, D)
        Queries or keys, as for `attention`.
    base : float, default 10000
        The frequencies are ``base ** (-2 i / D)``. Configurations of models call it ``rope_theta``.
    frequencies : array_like, shape (F,), optional
        Replaces them, as for scaled variants. If 2 F is less than D, the last features stay as they are.
    offset : int, default 0
        Position of the first token.
    interleaved : bool, default False
        Whether the pairs are the features (2 i, 2 i + 1). By default they are (i, i + F), as for Llama in transformers.
    angle_dtype : {"float64", "float32"}, default "float64"
        Type to which frequencies and angles are rounded. "float32" reproduces transformers, and changes an angle by
        about 1e-7 of its size.
    residual, split_heads, join_heads, layout, memory, device, dtype, out, options : optional
        As for `linear`.

    Returns
    -------
    array, shape (batch, heads, tokens, D)
        As for `linear`.

    Raises
    ------
    ArgumentError, BudgetError, DeviceError, StorageError
        As for `linear`.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> cqsa.rotary(np.array([[1.0, 0.0], [1.0, 0.0]])).round(3)
    array([[1.   , 0.   ],
           [0.54 , 0.841]])
    """
    if frequencies is not None:
        values = read_whole(frequencies, "frequencies")
        if values.ndim != 1 or not values.size:
            raise ArgumentError("frequencies", f"shape {values.shape}", "a vector", "Pass one number for each pair.")
        frequencies = tuple(_checked_number(value, "frequencies") for value in values.tolist())
    layer = Rotary(
        base=_checked_number(base, "base", 1), frequencies=frequencies,
        interleaved=checked_flag(interleaved, "interleaved"),
        offset=checked_integer(offset, "offset", -MAX_OFFSET, "It is the position of the first token.", MAX_OFFSET),
        angle_dtype=_one_of(angle_dtype, "angle_dtype", ("float64", "float32")),
    )  # fmt: skip
    arrays = {"x": x, "residual": residual}
    request = _layer_request(layer, arrays, split_heads, join_heads, layout, memory, device, dtype, out, options)
    return Call(request)


@operation
def map_rows(
    function: Callable[..., Any], *arrays: Any, block_rows: int | None = None,
    layout: str | None = None, memory: int | str | None = None, device: str | Sequence[str] = "auto",
    dtype: Any = None, out: Any = None, options: Options = DEFAULTS,
) -> Call[Array]:  # fmt: skip
    """Apply a function to the rows of arrays, block by block.

    The budget counts the arguments and the result of the function, but nothing else that it allocates or refers to.
    No job or output stores the function. To continue a durable job, repeat the call; `resume` and `verify` cannot.

    Parameters
    ----------
    function : callable
        Gets a copy of the same rows of each array, (rows, features), or (rows,) of a vector. Floats of 16 bits arrive
        as float32. It returns (rows, out) or (rows,), and a row's result must depend on that row alone. It is tried on
        the first rows, and then called from several threads at once, unless ``Options(threads=1)`` is given.
    *arrays : array_like, shape (..., tokens, features) or (tokens,)
        Any arrays or files that `attention` takes. Batch and heads of later ones are broadcast to the first.
    block_rows : int, optional
        Most rows of a call. By default the widest argument or the result has 262,144 elements on the CPU.
    layout, memory : optional
        As for `linear`.
    device : str, default "auto"
        On a GPU the function gets and returns CuPy arrays. "auto" is the CPU unless an array is on a GPU.
    dtype : dtype, optional
        Type of the result. The default is that of the function's results, but 16 bits if all arrays have them, and
        int64 for all integers. An integer that the type cannot hold is an error.
    out, options : optional
        As for `linear`.

    Returns
    -------
    array, shape (..., tokens, out) or (..., tokens)
        As for `linear`.

    Raises
    ------
    ArgumentError
        If the arrays have different numbers of rows, or the function changes that number. No output file appears.
    BudgetError, DeviceError, StorageError
        As for `attention`.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> x = np.arange(6.0).reshape(3, 2)
    >>> cqsa.map_rows(lambda a, b: (a * b).sum(axis=-1), x, x)
    array([ 1., 13., 41.])
    """
    if not callable(function):
        raise ArgumentError("function", shown(function), "a function", "Pass it first, and then the arrays.")
    if not arrays:
        raise ArgumentError("arrays", "none", "at least one", "Pass them after the function.")
    rows = None if block_rows is None else checked_integer(block_rows, "block_rows", 1, "Leave it out for the default.")
    request = function_request(
        function, arrays, rows, layout=layout, memory=memory, device=device, dtype=dtype, out=out, options=options
    )
    return Call(request)


def _rotated(keywords: Any, split_heads: int | None) -> Linear:
    """Return the layer for the argument ``rotary`` of ``linear``."""
    names = "base", "frequencies", "offset", "interleaved", "angle_dtype"
    if not isinstance(keywords, Mapping) or keywords.keys() - names:
        expected = f"a dict with any of {', '.join(names)}"
        remedy = "Pass {} for the defaults."
        if isinstance(keywords, Mapping | Real) and not isinstance(keywords, bool):
            remedy = "Pass rope_theta as {'base': value}, and a scaled or partial embedding as its 'frequencies'."
        raise ArgumentError("rotary", f"{keywords!a:.80}", expected, remedy)
    if split_heads is None:
        raise ArgumentError("split_heads", "None", "the number of heads that rotary turns", "Pass it, too.")
    return RotatedLinear(**asdict(rotary.request(None, **keywords).reduction))


def _with_norm(layer: Dense, norm: str | None, eps: float, arrays: Mapping[str, Any]) -> Dense:
    """Return ``layer`` with the norm of its input, if the call asks for one."""
    if norm is None and arrays["norm_weight"] is None and arrays["norm_bias"] is None:
        return layer
    return replace(layer, norm=_one_of(norm, "norm", ("layer", "rms")), eps=_checked_number(eps, "eps", 0))


def _layer_request(
    layer: Layer, arrays: Mapping[str, Any], split_heads: int | None, join_heads: bool, layout: str | None,
    memory: int | str | None, device: str | Sequence[str], dtype: Any, out: Any, options: Options,
) -> Request:  # fmt: skip
    """Return the request of ``layer``, with the arguments that all layers have."""
    check_layout(layout)
    if split_heads is not None:
        split_heads = checked_integer(split_heads, "split_heads", 1, "Pass the number of heads.")
    given = tuple(name for name, array in arrays.items() if name in layer.given or (array is not None and name != "x"))
    layer = replace(
        layer, given=given, split_heads=split_heads, join_heads=checked_flag(join_heads, "join_heads"),
        tokens_first=split_heads is not None and "nh" in (layout or ""),
    )  # fmt: skip
    if split_heads and not join_heads:
        layout = None  # x has no heads, so the layout describes only the result
    return Request(
        reduction=layer, layout=layout, memory=memory, device=device, dtype=dtype, out=out, options=options
    ).with_arrays(arrays)


def _checked_number(value: Any, argument: str, least: float = -math.inf) -> float:
    """Return a finite number of at least ``least``."""
    if isinstance(value, Real) and not isinstance(value, bool) and math.isfinite(value) and float(value) >= least:
        return float(value)
    refuse_unreadable(value, argument)
    expected = f"a finite number, at least {least}" if math.isfinite(least) else "a finite number"
    raise ArgumentError(argument, shown(value), expected, "Take it from the configuration of the model.")


def _one_of(value: Any, argument: str, names: tuple[str, ...]) -> str:
    """Return ``value`` if it is one of ``names``. Raises ArgumentError, which suggests our name for a known alias."""
    if not isinstance(value, str) or value not in names:
        remedy = "Choose one of these." if value is None or isinstance(value, str) else "Pass its name as text."
        lower_case = str(value).lower()
        suggestion = OTHER_NAMES.get(lower_case, lower_case)
        if suggestion in names:
            remedy = f"Pass {suggestion!r}."
        raise ArgumentError(argument, shown(value), f"one of {', '.join(map(repr, names))}", remedy)
    return value
