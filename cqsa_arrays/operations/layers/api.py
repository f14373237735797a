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
from ...storage import describe_argument
from ...storage.metadata.tensors import refuse_unreadable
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
    layout: str | None = None, memory: float | str | None = None, device: str | Sequence[str] = "auto",
    dtype: Any = None, out: Any = None, options: Options = DEFAULTS,
) -> Call[Array]:  # fmt: skip
    """Compute ``x @ weight.T + bias`` block by block, within a memory budget.

    .. versionadded:: 0.2.0

    Parameters
    ----------
    x : array_like, shape (..., tokens, features)
        Any array or file that `attention` accepts.
    weight : array_like, shape (out_features, features)
        The weight matrix, with its axes ordered as in PyTorch. Pass an array, or a name such as
        "model.safetensors:lm_head.weight". The whole matrix must fit in the budget as float32 or float64.
    bias : array_like, shape (out_features,), optional
        A vector that is added to each row.
    rotary : mapping, optional
        Keywords of `rotary`, such as ``{"base": 100000}``. If given, the rotary embedding is applied to each head of
        the result. It requires ``split_heads``.
    norm : {"layer", "rms"}, optional
        If given, `layer_norm` or `rms_norm` is applied to ``x`` first.
    norm_weight, norm_bias, eps : optional
        The ``weight``, ``bias`` and ``eps`` of that normalization.
    residual : array_like, optional
        An array that is added last. It has the shape of the result, but its batch and head axes are broadcast.
    split_heads : int, optional
        Splits the result into this number of heads, so that (batch, tokens, out_features) becomes (batch, heads,
        tokens, out_features / heads). The batch axis is optional.
    join_heads : bool, default False
        If True, ``x`` has the shape (batch, heads, tokens, D), and the heads of each token are concatenated to form its
        features. The batch axis is optional.
    layout : {"bhnd", "bnhd", "hnd", "nhd", "nd"}, optional
        The order of the axes in the arrays that have heads, as for `attention`.
    memory : float or str, optional
        The memory budget, in bytes or as text such as "512MiB". The default is half of the memory of the machine or the
        GPU.
    device : str, default "auto"
        Where to compute, as for `attention`.
    dtype : dtype_like, optional
        The floating-point dtype of the result. The default is the common dtype of the inputs. The computation uses
        float64 if the inputs need it or this is float64, and float32 otherwise.
    out : array or path, optional
        An array to fill, or the path of a new file, as for `attention`. A file contains the result as /out.
    options : Options, optional
        Less common settings, such as whether the call is a job that can be resumed.

    Returns
    -------
    array, shape (..., tokens, out_features)
        A new array of the same library as ``x``. If ``out`` is an array, that array is returned. If ``out`` is a path,
        the result is a `DiskArray`.

    Raises
    ------
    ArgumentError
        If the shapes do not match, or an argument is invalid. Nothing is written.
    BudgetError
        If the weights and a few rows do not fit in the budget. The message gives the smallest budget that works.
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
    layout: str | None = None, memory: float | str | None = None, device: str | Sequence[str] = "auto",
    dtype: Any = None, out: Any = None, options: Options = DEFAULTS,
) -> Call[Array]:  # fmt: skip
    """Compute ``activation(x @ up.T) @ down.T``, keeping the hidden activations of only one block of rows at a time.

    .. versionadded:: 0.2.0

    Parameters
    ----------
    x : array_like, shape (..., tokens, features)
        Any array or file that `attention` accepts.
    up : array_like, shape (hidden, features)
        The first weight matrix, given like the ``weight`` of `linear`.
    down : array_like, shape (out_features, hidden)
        The second weight matrix.
    gate : array_like, shape (hidden, features), optional
        If given, the hidden activations are ``activation(x @ gate.T) * (x @ up.T)``. For SwiGLU, pass a gate and
        ``activation="silu"``.
    activation : {"gelu", "gelu_tanh", "relu", "silu"}, default "gelu"
        The activation function. "gelu" is the exact GELU, and "gelu_tanh" is the approximation that GPT-2 uses.
    up_bias, down_bias, gate_bias : array_like, optional
        Vectors that are added to the products with ``up``, ``down`` and ``gate``.
    norm, norm_weight, norm_bias, eps : optional
        A normalization that is applied to ``x`` first, as for `linear`.
    residual, split_heads, join_heads, layout, memory, device, dtype, out, options : optional
        As for `linear`.

    Returns
    -------
    array, shape (..., tokens, out_features)
        As for `linear`.

    Raises
    ------
    ArgumentError, BudgetError, DeviceError, StorageError
        As for `linear`.

    References
    ----------
    For the gate: Shazeer, "GLU Variants Improve Transformer", arXiv 2002.05202.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> cqsa.feed_forward(np.array([[1.0, -1.0]]), np.eye(2), np.eye(2)).round(4)
    array([[ 0.8413, -0.1587]])
    """
    if gate is None and gate_bias is not None:
        sentence = "it has no meaning without a gate"
        raise ArgumentError("gate_bias", "a bias without a gate", "None", "Pass gate, too.", sentence=sentence)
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
    layout: str | None = None, memory: float | str | None = None, device: str | Sequence[str] = "auto",
    dtype: Any = None, out: Any = None, options: Options = DEFAULTS,
) -> Call[Array]:  # fmt: skip
    """Compute ``(x - mean) / sqrt(variance + eps) * weight + bias`` over the last axis.

    .. versionadded:: 0.2.0

    Parameters
    ----------
    x : array_like, shape (..., tokens, features)
        Any array or file that `attention` accepts.
    weight, bias : array_like, shape (features,), optional
        A factor and an offset for each feature.
    eps : float, default 1e-5
        A small number that is added to the variance.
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

    References
    ----------
    Ba, Kiros and Hinton, "Layer Normalization", arXiv 1607.06450.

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
    layout: str | None = None, memory: float | str | None = None, device: str | Sequence[str] = "auto",
    dtype: Any = None, out: Any = None, options: Options = DEFAULTS,
) -> Call[Array]:  # fmt: skip
    """Compute ``x / sqrt(mean(x**2) + eps) * weight + bias`` over the last axis.

    .. versionadded:: 0.2.0

    Parameters
    ----------
    x, weight, bias : array_like
        As for `layer_norm`.
    eps : float, default 1e-5
        A small number that is added to the mean of the squares.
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

    References
    ----------
    Zhang and Sennrich, "Root Mean Square Layer Normalization", arXiv 1910.07467.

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
    layout: str | None = None, memory: float | str | None = None, device: str | Sequence[str] = "auto",
    dtype: Any = None, out: Any = None, options: Options = DEFAULTS,
) -> Call[Array]:  # fmt: skip
    """Apply a rotary position embedding, which rotates pair i of a token's features by ``position * frequencies[i]``.

    .. versionadded:: 0.2.0

    Parameters
    ----------
    x : array_like, shape (batch, heads, tokens, D)
        Queries or keys, as for `attention`.
    base : float, default 10000
        Sets the frequencies to ``base ** (-2 * i / D)``. Model configurations call it ``rope_theta``.
    frequencies : array_like, shape (F,), optional
        Frequencies to use instead, for example for a scaled embedding. If ``2 * F < D``, the remaining features are not
        rotated.
    offset : int, default 0
        The position of the first token.
    interleaved : bool, default False
        If True, pair i consists of the features ``2 * i`` and ``2 * i + 1``. By default it consists of the features
        ``i`` and ``i + F``, as in the Llama model of the transformers package.
    angle_dtype : {"float64", "float32"}, default "float64"
        The dtype to which frequencies and angles are rounded. "float32" reproduces the transformers package, and gives
        each angle a relative error of about 1e-7.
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

    References
    ----------
    Su et al., "RoFormer: Enhanced Transformer with Rotary Position Embedding", arXiv 2104.09864.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> cqsa.rotary(np.array([[1.0, 0.0], [1.0, 0.0]])).round(3)
    array([[1.   , 0.   ],
           [0.54 , 0.841]])
    """
    if frequencies is not None:
        values = describe_argument(frequencies, "frequencies").values()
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
    layout: str | None = None, memory: float | str | None = None, device: str | Sequence[str] = "auto",
    dtype: Any = None, out: Any = None, options: Options = DEFAULTS,
) -> Call[Array]:  # fmt: skip
    """Apply a function to the rows of one or more arrays, block by block.

    The memory budget includes the arguments and the result of the function, but not other arrays that it allocates or
    uses. The function is not stored in a job or an output file, so `resume` and `verify` cannot work from these files.
    To continue a durable job, repeat the call.

    A repeated durable call is refused if the function has another name, other code, or other results for the first
    rows, or if it holds other numbers, text or arrays: in its defaults, its closure, its globals, the arguments of a
    ``partial``, or the containers, objects and functions of yours that it uses. Values that it changes itself do not
    count. The job cannot see the files that it reads, or the inside of other libraries' objects. After a change, start
    over with ``Options(durable=True, restart=True, overwrite=True)``.

    .. versionadded:: 0.2.0

    Parameters
    ----------
    function : callable
        Receives a copy of the same rows from each array, with the shape (rows, features), or (rows,) for a vector.
        16-bit floats are passed as float32. It must return the shape (rows, out_features) or (rows,), and each row of
        its result must depend only on the same row of its arguments. It is first tried on a few rows, and then
        called from several threads at once, unless you pass ``Options(threads=1)``. The caller's ``np.errstate`` is not
        passed to these threads, even if there is only one, so set it inside the function.
    *arrays : array_like, shape (..., tokens, features) or (tokens,)
        Any arrays or files that `attention` accepts. Their batch and head axes are broadcast to match the first array.
    block_rows : int, optional
        The largest number of rows in one call of ``function``. On the CPU, the default gives the widest argument or
        result 262,144 elements.
    layout, memory : optional
        As for `linear`.
    device : str, default "auto"
        On a GPU, the function receives and returns CuPy arrays. "auto" uses the CPU unless an array is on a GPU.
    dtype : dtype_like, optional
        The dtype of the result. The default is the dtype that the function returns, with two exceptions: floats are
        stored in 16 bits if all arrays are 16-bit floats, and integers are stored as int64. An integer that does not
        fit in the dtype raises an error. With "float64", the function gets all floats as float64.
    out, options : optional
        As for `linear`.

    Returns
    -------
    array, shape (..., tokens, out_features) or (..., tokens)
        As for `linear`.

    Raises
    ------
    ArgumentError
        If the arrays have different numbers of rows, or the function returns a different number of rows than it
        received, or its trial shows that it mixes rows. No output file is created.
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
        sentence = "map_rows needs at least one array"
        raise ArgumentError("arrays", "none", "at least one", "Pass the arrays after the function.", sentence=sentence)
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
        expected = "the number of heads that rotary turns"
        sentence = "rotary needs the number of heads"
        raise ArgumentError("split_heads", "None", expected, "Pass it as split_heads.", sentence=sentence)
    return RotatedLinear(**asdict(rotary.request(None, **keywords).reduction))


def _with_norm(layer: Dense, norm: str | None, eps: float, arrays: Mapping[str, Any]) -> Dense:
    """Return ``layer`` with the norm of its input, if the call asks for one."""
    if norm is None and arrays["norm_weight"] is None and arrays["norm_bias"] is None:
        if eps != 1e-5:  # the default
            remedy = 'Pass norm="layer" or norm="rms", or leave eps out.'
            raise ArgumentError("eps", shown(eps), "a norm", remedy, sentence="it has no effect without norm")
        return layer
    return replace(layer, norm=_one_of(norm, "norm", ("layer", "rms")), eps=_checked_number(eps, "eps", 0))


def _layer_request(
    layer: Layer, arrays: Mapping[str, Any], split_heads: int | None, join_heads: bool, layout: str | None,
    memory: float | str | None, device: str | Sequence[str], dtype: Any, out: Any, options: Options,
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
        remedy = "" if value is None or isinstance(value, str) else "Pass its name as text."
        lower_case = str(value).lower()
        suggestion = OTHER_NAMES.get(lower_case, lower_case)
        if suggestion in names:
            remedy = f"Pass {suggestion!r}."
        raise ArgumentError(argument, shown(value), f"one of {', '.join(map(repr, names))}", remedy)
    return value
