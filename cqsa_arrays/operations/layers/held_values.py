"""A hash of the plain values that a function holds: numbers, text, and tuples of them."""

from __future__ import annotations

import dis
import json
import math
from collections.abc import Iterator
from contextlib import suppress
from decimal import Decimal
from fractions import Fraction
from functools import partial
from hashlib import sha256
from types import CodeType, FunctionType, MethodType
from typing import Any

import numpy as np

# Stands for an element of a tuple that is not plain.
_OTHER = "other"


def held_values_hash(function: object) -> str:
    """Return the SHA-256 of the plain values that ``function`` holds. It is the same in every process."""
    digest = sha256()
    for place, value in _held_values(function):
        texts = _texts_of(value)
        if texts != [_OTHER]:
            digest.update(json.dumps([place, texts]).encode())
    return digest.hexdigest()


def _held_values(function: Any) -> Iterator[tuple[str, object]]:
    """Yield the place and the value of all that ``function`` holds, plain or not."""
    if isinstance(function, partial):
        for number, value in enumerate(function.args):
            yield f"argument {number}", value
        for name in sorted(function.keywords):
            yield f"keyword {name}", function.keywords[name]
        yield from _held_values(function.func)
    elif isinstance(function, MethodType):
        yield from _held_values(function.__func__)
    elif isinstance(function, FunctionType):
        yield from _values_of_function(function)
    else:
        method: object = type(function).__call__
        if isinstance(method, FunctionType):  # the class of this object is written in Python
            yield from _values_of_function(method)


def _values_of_function(function: FunctionType) -> Iterator[tuple[str, object]]:
    for number, value in enumerate(function.__defaults__ or ()):
        yield f"default {number}", value
    keyword_defaults = function.__kwdefaults__ or {}
    for name in sorted(keyword_defaults):
        yield f"default {name}", keyword_defaults[name]
    for number, cell in enumerate(function.__closure__ or ()):
        with suppress(ValueError):  # the variable has no value yet
            yield f"cell {number}", cell.cell_contents
    for name in sorted(_loaded_globals(function.__code__)):
        yield f"global {name}", function.__globals__.get(name)


def _loaded_globals(code: CodeType) -> set[str]:
    """Return the globals that ``code`` and the code within it load. ``co_names`` would also have attributes."""
    names = {step.argval for step in dis.get_instructions(code) if step.opname in ("LOAD_GLOBAL", "LOAD_NAME")}
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            names |= _loaded_globals(constant)
    return names


def _texts_of(value: object) -> list[str]:
    """Return a text for ``value``, and for each element of its tuples. These may be nested too deeply for recursion."""
    texts = []
    pending: list[Any] = [value]
    while pending:
        element = pending.pop()
        if issubclass(type(element), tuple):
            texts.append(f"tuple {len(element)}")
            pending.extend(element)
        else:
            texts.append(_text_of(element))
    return texts


def _text_of(value: Any) -> str:
    """Return the text of a single value. It asks only for its type, because ``isinstance`` would run a lazy proxy."""
    if issubclass(type(value), np.generic):
        value = value.item()
    kind = type(value)
    if issubclass(kind, str):
        return json.dumps(value)
    if issubclass(kind, (int, float, Fraction)):
        return _real_text(value)
    if issubclass(kind, complex):
        return f"{_real_text(value.real)} + {_real_text(value.imag)} i"
    if issubclass(kind, (Decimal, np.longdouble, np.clongdouble)):  # they have more digits than a float
        return str(value)
    return _OTHER


def _real_text(number: float | Fraction) -> str:
    """Return the exact value of ``number``, which is the same for 3 and 3.0, and for any two NaNs."""
    if isinstance(number, float) and not math.isfinite(number):
        return float.hex(number)
    numerator, denominator = number.as_integer_ratio()
    return f"{numerator:x}/{denominator:x}"  # Python limits the number of decimal digits
