"""Check the arguments of the public layers, and build their requests."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from numbers import Real
from typing import Any

from ...calls.arguments import check_layout, checked_flag, shown, whole_number
from ...calls.options import Options
from ...calls.request import Request
from ...storage.parameters import read_whole
from ...system.errors import ArgumentError
from .dense import Dense
from .layer import Layer
from .rotation import Rotary

# Positions up to here are exact in float64, with room for the tokens.
MAX_OFFSET = 1 << 52
# What configurations of models call the same functions.
OTHER_NAMES = {
    "gelu_new": "gelu_tanh", "gelu_pytorch_tanh": "gelu_tanh", "gelu_fast": "gelu_tanh", "gelu_python": "gelu",
    "swish": "silu", "layernorm": "layer", "layer_norm": "layer", "rmsnorm": "rms", "rms_norm": "rms",
}  # fmt: skip


def rotary_layer(base: float, frequencies: Any, offset: int, interleaved: bool, angle_dtype: str) -> Rotary:
    """Return the layer for these arguments of ``rotary``. Raises ArgumentError, as all functions here do."""
    if frequencies is not None:
        if (values := read_whole(frequencies, "frequencies")).ndim != 1 or not values.size:
            raise ArgumentError("frequencies", f"shape {values.shape}", "a vector", "Pass one number for each pair.")
        frequencies = tuple(checked_number(value, "frequencies") for value in values.tolist())
    return Rotary(
        base=checked_number(base, "base", 1), frequencies=frequencies,
        interleaved=checked_flag(interleaved, "interleaved"),
        offset=whole_number(offset, "offset", -MAX_OFFSET, "It is the position of the first token.", MAX_OFFSET),
        angle_dtype=one_of(angle_dtype, "angle_dtype", ("float64", "float32")),
    )  # fmt: skip


def with_norm(layer: Dense, norm: str | None, eps: float, arrays: Mapping[str, Any]) -> Dense:
    """Return ``layer`` with the norm of its input, if the call asks for one."""
    if norm is None and arrays["norm_weight"] is None and arrays["norm_bias"] is None:
        return layer
    return replace(layer, norm=one_of(norm, "norm", ("layer", "rms")), eps=checked_number(eps, "eps", 0))


def rotary_keywords(keywords: Any, split_heads: int | None) -> Mapping[str, Any]:
    """Return the argument ``rotary`` of ``linear``."""
    names = "base", "frequencies", "offset", "interleaved", "angle_dtype"
    if not isinstance(keywords, Mapping) or keywords.keys() - names:
        expected, remedy = f"a dict with any of {', '.join(names)}", "Pass {} for the defaults."
        if isinstance(keywords, Mapping | Real) and not isinstance(keywords, bool):
            remedy = "Pass rope_theta as {'base': value}, and a scaled or partial embedding as its 'frequencies'."
        raise ArgumentError("rotary", f"{keywords!a:.80}", expected, remedy)
    if split_heads is None:
        raise ArgumentError("split_heads", "None", "the number of heads that rotary turns", "Pass it, too.")
    return keywords


def layer_request(
    layer: Layer, arrays: Mapping[str, Any], split_heads: int | None, join_heads: bool, layout: str | None,
    memory: int | str | None, device: str | Sequence[str], dtype: Any, out: Any, options: Options,
) -> Request:  # fmt: skip
    """Return the request of ``layer``, with the arguments that all layers have."""
    check_layout(layout)
    if split_heads is not None:
        split_heads = whole_number(split_heads, "split_heads", 1, "Pass the number of heads.")
    given = tuple(name for name, array in arrays.items() if name in layer.given or (array is not None and name != "x"))
    layer = replace(
        layer, given=given, split_heads=split_heads, join_heads=checked_flag(join_heads, "join_heads"),
        tokens_first=split_heads is not None and "nh" in (layout or ""),
    )  # fmt: skip
    layout = None if split_heads and not join_heads else layout  # then it is that of the result alone
    return Request(
        reduction=layer, layout=layout, memory=memory, device=device, dtype=dtype, out=out, options=options
    ).with_arrays(arrays)


def checked_number(value: Any, argument: str, least: float = -math.inf) -> float:
    """Return a finite number of at least ``least``."""
    if isinstance(value, Real) and not isinstance(value, bool) and math.isfinite(value) and float(value) >= least:
        return float(value)
    expected = "a finite number" + f", at least {least}" * math.isfinite(least)
    raise ArgumentError(argument, shown(value), expected, "Take it from the configuration of the model.")


def one_of(value: Any, argument: str, names: tuple[str, ...]) -> str:
    """Return one of ``names``."""
    if not isinstance(value, str) or value not in names:
        remedy = "Choose one of these." if value is None or isinstance(value, str) else "Pass its name as text."
        if (ours := OTHER_NAMES.get(str(value).lower(), str(value).lower())) in names:
            remedy = f"Pass {ours!r}."
        raise ArgumentError(argument, shown(value), f"one of {', '.join(map(repr, names))}", remedy)
    return value
