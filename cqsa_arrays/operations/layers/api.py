"""The public layers."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any

from ...calls.arguments import shown, whole_number
from ...calls.options import DEFAULTS, Options
from ...calls.request import Request
from ...system.errors import ArgumentError
from ..entry import operation
from .activations import ACTIVATIONS
from .arguments import checked_number, layer_request, one_of, rotary_keywords, rotary_layer, with_norm
from .dense import FeedForward, Linear, RotatedLinear
from .function import function_request
from .norm import Norm


@operation
def linear(
    x: Any, weight: Any, bias: Any = None, *, rotary: Mapping[str, Any] | None = None,
    norm: str | None = None, norm_weight: Any = None, norm_bias: Any = None, eps: float = 1e-5,
    residual: Any = None, split_heads: int | None = None, join_heads: bool = False,
    layout: str | None = None, memory: int | str | None = None, device: str | Sequence[str] = "auto",
    dtype: Any = None, out: Any = None, options: Options = DEFAULTS,
) -> Request:  # fmt: skip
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
    product = Linear() if rotary is None else _rotated(rotary_keywords(rotary, split_heads))
    layer = with_norm(replace(product, given=("weight",)), norm, eps, arrays)
    return layer_request(layer, arrays, split_heads, join_heads, layout, memory, device, dtype, out, options)


@operation
def feed_forward(
    x: Any, up: Any, down: Any, *, gate: Any = None, activation: str = "gelu",
    up_bias: Any = None, down_bias: Any = None, gate_bias: Any = None,
    norm: str | None = None, norm_weight: Any = None, norm_bias: Any = None, eps: float = 1e-5,
    residual: Any = None, split_heads: int | None = None, join_heads: bool = False,
    layout: str | None = None, memory: int | str | None = None, device: str | Sequence[str] = "auto",
    dtype: Any = None, out: Any = None, options: Options = DEFAULTS,
) -> Request:  # fmt: skip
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
    products = FeedForward(given=("up", "down"), activation=one_of(activation, "activation", tuple(ACTIVATIONS)))
    arrays = {"x": x, "up": up, "down": down, "gate": gate, "residual": residual}
    arrays |= {"up_bias": up_bias, "down_bias": down_bias, "gate_bias": gate_bias}
    arrays |= {"norm_weight": norm_weight, "norm_bias": norm_bias}
    layer = with_norm(products, norm, eps, arrays)
    return layer_request(layer, arrays, split_heads, join_heads, layout, memory, device, dtype, out, options)


@operation
def layer_norm(
    x: Any, weight: Any = None, bias: Any = None, *, eps: float = 1e-5,
    residual: Any = None, split_heads: int | None = None, join_heads: bool = False,
    layout: str | None = None, memory: int | str | None = None, device: str | Sequence[str] = "auto",
    dtype: Any = None, out: Any = None, options: Options = DEFAULTS,
) -> Request:  # fmt: skip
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
    layer = Norm(centered=True, eps=checked_number(eps, "eps", 0))
    arrays = {"x": x, "weight": weight, "bias": bias, "residual": residual}
    return layer_request(layer, arrays, split_heads, join_heads, layout, memory, device, dtype, out, options)


@operation
def rms_norm(
    x: Any, weight: Any = None, bias: Any = None, *, eps: float = 1e-5,
    residual: Any = None, split_heads: int | None = None, join_heads: bool = False,
    layout: str | None = None, memory: int | str | None = None, device: str | Sequence[str] = "auto",
    dtype: Any = None, out: Any = None, options: Options = DEFAULTS,
) -> Request:  # fmt: skip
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
    layer = Norm(centered=False, eps=checked_number(eps, "eps", 0))
    arrays = {"x": x, "weight": weight, "bias": bias, "residual": residual}
    return layer_request(layer, arrays, split_heads, join_heads, layout, memory, device, dtype, out, options)


@operation
def rotary(
    x: Any, *, base: float = 10000.0, frequencies: Any = None, offset: int = 0, interleaved: bool = False,
    angle_dtype: str = "float64",
    residual: Any = None, split_heads: int | None = None, join_heads: bool = False,
    layout: str | None = None, memory: int | str | None = None, device: str | Sequence[str] = "auto",
    dtype: Any = None, out: Any = None, options: Options = DEFAULTS,
) -> Request:  # fmt: skip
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
    layer, arrays = rotary_layer(base, frequencies, offset, interleaved, angle_dtype), {"x": x, "residual": residual}
    return layer_request(layer, arrays, split_heads, join_heads, layout, memory, device, dtype, out, options)


@operation
def map_rows(
    function: Callable[..., Any], *arrays: Any, block_rows: int | None = None,
    layout: str | None = None, memory: int | str | None = None, device: str | Sequence[str] = "auto",
    dtype: Any = None, out: Any = None, options: Options = DEFAULTS,
) -> Request:  # fmt: skip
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
    rows = None if block_rows is None else whole_number(block_rows, "block_rows", 1, "Leave it out for the default.")
    return function_request(
        function, arrays, rows, layout=layout, memory=memory, device=device, dtype=dtype, out=out, options=options
    )


def _rotated(keywords: Mapping[str, Any]) -> Linear:
    return RotatedLinear(**asdict(rotary.request(None, **keywords).reduction))
