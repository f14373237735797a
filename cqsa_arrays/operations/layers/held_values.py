"""A hash of the values that a function holds, by which a durable job notices that it would compute something else.

It leaves out what the function changes itself, such as a counter, a cache or a buffer, and the state of libraries.
"""

from __future__ import annotations

import dis
import json
import math
import sysconfig
from collections.abc import Callable, Iterator
from contextlib import suppress
from decimal import Decimal
from fractions import Fraction
from functools import cached_property, partial
from hashlib import sha256
from inspect import getattr_static
from itertools import chain
from types import CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np

from ...durable.records.held_hashes import joined_hashes
from ...storage.metadata.conventions import library_of
from ...system.gpu_scope import to_host

# A larger array may be the map of a file, so only that many of its elements are hashed.
MAX_HASHED_BYTES = 2**29
SAMPLED_ELEMENTS = 4096
# A longer list or dict of numbers and text is hashed as one text, which is much faster.
MAX_FOLLOWED_ITEMS = 1000

# Stands for a value that the hash does not cover.
_OTHER = "other"
_ARRAY_LIBRARIES = ("pandas", "xarray", "cupy")
_CHANGING_METHODS = ("append", "extend", "insert", "add", "update", "setdefault", "pop", "remove", "clear")
_GLOBAL_LOADS = ("LOAD_GLOBAL", "LOAD_NAME")


class HeldValue(NamedTuple):
    """Where a function holds a value, and texts that stand for the value and for all that it contains."""

    place: str
    texts: list[str]


class _Names(NamedTuple):
    """The names in the code of a function."""

    globals: set[str]  # that it loads
    members: set[str]  # by which it may read an attribute, or an item of a dict
    changed: set[str]  # of the variables and attributes that it assigns, or whose items it changes


class _Found(NamedTuple):
    """A value, and the names in the function that uses it."""

    value: Any
    names: _Names


_NO_NAMES = _Names(set(), set(), set())


def held_values(function: object) -> list[HeldValue]:
    """Return the values that ``function`` holds. Their texts are the same in every process."""
    kept = [(place, found) for place, name, found in _places(function) if name not in found.names.changed]
    return [HeldValue(place, _texts_of(found, _contents)) for place, found in kept]


def held_values_hash(function: object, before: list[HeldValue] | None = None) -> str:
    """Return the record of the ``held_values``. Those that have changed since ``before`` agree with any value."""
    texts: dict[str, str | None] = {}
    for value in held_values(function):
        if before is not None and value not in before:
            texts[value.place] = None
        elif value.texts != [_OTHER]:
            texts[value.place] = json.dumps(value.texts)
    return joined_hashes(texts)


def plain_values_hash(function: object) -> str:
    """Return the hash in jobs of releases before 0.11. It covers numbers, text and tuples of them, even counters."""
    digest = sha256()
    for place, _, found in _places(function):
        texts = _texts_of(found, _plain_contents)
        if texts != [_OTHER]:
            digest.update(json.dumps([place, texts]).encode())
    return digest.hexdigest()


def code_text(code: object) -> str:
    """Return the instructions, names and constants of ``code`` as a text that is the same in every process."""
    if isinstance(code, CodeType):
        return repr((code.co_code, code.co_names, *map(code_text, code.co_consts)))
    return repr(sorted(map(repr, code)) if isinstance(code, frozenset) else code)


def _places(function: Any) -> Iterator[tuple[str, str, _Found]]:
    """Yield the place, the name in the code, and the value of all that ``function`` holds directly."""
    code = _python_function(function)
    names = _NO_NAMES if code is None else _names_in(code.__code__)
    parameters = () if code is None else code.__code__.co_varnames[: code.__code__.co_argcount]
    if isinstance(function, partial):
        for number, value in enumerate(function.args):
            yield f"argument {number}", parameters[number] if number < len(parameters) else "", _Found(value, names)
        for name in sorted(function.keywords):
            yield f"keyword {name}", name, _Found(function.keywords[name], names)
        yield from _places(function.func)
        return
    if code is None:
        return
    if code is not function:  # in a list, which the plain hash does not cover
        yield "self", "", _Found([function.__self__ if isinstance(function, MethodType) else function], names)
    defaults = code.__defaults__ or ()
    for number, (name, value) in enumerate(zip(parameters[-len(defaults) :], defaults, strict=False)):
        yield f"default {number}", name, _Found(value, names)
    for name, value in sorted((code.__kwdefaults__ or {}).items()):
        yield f"default {name}", name, _Found(value, names)
    for number, (name, cell) in enumerate(zip(code.__code__.co_freevars, code.__closure__ or (), strict=True)):
        with suppress(ValueError):  # the variable has no value yet
            yield f"cell {number}", name, _Found(cell.cell_contents, names)
    for name in sorted(names.globals):
        yield f"global {name}", name, _Found(code.__globals__.get(name), names)


def _python_function(function: Any) -> FunctionType | None:
    """Return the function that a call of ``function`` runs; None if it is not written in Python."""
    if isinstance(function, partial):
        return _python_function(function.func)
    if isinstance(function, MethodType):
        return _python_function(function.__func__)
    called = function if isinstance(function, FunctionType) else type(function).__call__
    return called if isinstance(called, FunctionType) else None


def _names_in(code: CodeType) -> _Names:
    """Return the names in ``code`` and in the code within it."""
    texts = {constant for constant in code.co_consts if isinstance(constant, str)}
    names = _Names(set(), {*code.co_names, *texts}, set())
    # The last name that was loaded at each place of the source. In ``self.cache[key] = 1``, all steps begin at "self".
    loaded: dict[object, str] = {}
    for step in dis.get_instructions(code):
        start = step.positions and (step.positions.lineno, step.positions.col_offset)
        if step.opname in _GLOBAL_LOADS:
            names.globals.add(step.argval)
        if step.opname in ("STORE_GLOBAL", "STORE_DEREF", "STORE_ATTR") and step.argval not in code.co_cellvars:
            names.changed.add(step.argval)
        elif step.opname == "STORE_SUBSCR" or (step.opcode in dis.hasname and step.argval in _CHANGING_METHODS):
            names.changed.add(loaded.get(start, "?"))
        elif step.opname.startswith("LOAD") and step.opname != "LOAD_CONST":
            loaded[start] = step.argval[0] if isinstance(step.argval, tuple) else step.argval  # 3.13 joins two loads
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            for found, inner in zip(names, _names_in(constant), strict=True):
                found.update(inner)
    return names


def _texts_of(first: _Found, contents: Callable[[_Found], tuple[str, list[_Found]]]) -> list[str]:
    """Return a text for a value, and for all its ``contents``. These may be nested too deeply for recursion."""
    texts = []
    pending = [first]
    opened = {}  # keeps its values alive, so that no other gets their id
    while pending:
        found = pending.pop()
        value = found.value
        owner_and_code = (value.__self__, value.__func__) if type(value) is MethodType else (value,)
        key = (*map(id, owner_and_code), frozenset(found.names.members))
        if key in opened:  # it may contain itself
            continue
        text, inner = contents(found)
        if inner and not issubclass(type(value), tuple):
            opened[key] = value
        texts.append(text)
        pending.extend(inner)
    return texts


def _plain_contents(found: _Found) -> tuple[str, list[_Found]]:
    value, names = found
    if issubclass(type(value), tuple):
        return f"tuple {len(value)}", [_Found(element, names) for element in value]
    return _text_of(value), []


def _contents(found: _Found) -> tuple[str, list[_Found]]:
    """Return the text of a value, and the values in it that the function may read."""
    value, names = found
    kind = type(value)
    text, inner = _plain_contents(found)
    if text != _OTHER:
        return text, inner
    if kind in (list, dict) and _is_long_table(value):
        texts = value if kind is list else sorted(map(repr, value.items()))
        return f"table {sha256(repr(texts).encode()).hexdigest()}", []
    if issubclass(kind, list):
        return f"list {len(value)}", [_Found(element, names) for element in value]
    if issubclass(kind, (set, frozenset)):
        return f"set {sorted(map(_text_of, value))}", []
    if issubclass(kind, dict):  # settings of which the code names only some may differ in the others
        items = sorted(value.items(), key=lambda item: _text_of(item[0]))
        named = [item for item in items if isinstance(item[0], str) and item[0] in names.members]
        return "dict", [_Found(item, names) for item in named or items]
    if issubclass(kind, np.ndarray) or (library_of(value) in _ARRAY_LIBRARIES and hasattr(kind, "shape")):
        return _array_text(value), []
    if kind in (FunctionType, MethodType, partial):
        return _function_contents(value)
    if kind is ModuleType and _is_library(getattr(value, "__file__", None)):
        return _OTHER, []
    attributes = _attributes(value, names)
    return ("object", attributes) if attributes else (_OTHER, [])


def _is_long_table(table: list[Any] | dict[Any, Any]) -> bool:
    """Whether it is long, and has only numbers and text, as a vocabulary has."""
    elements = chain(table, table.values()) if isinstance(table, dict) else table
    return len(table) > MAX_FOLLOWED_ITEMS and set(map(type, elements)) <= {int, float, str}


def _function_contents(function: Any) -> tuple[str, list[_Found]]:
    code = _python_function(function)
    inner = [(place, found) for place, name, found in _places(function) if name not in found.names.changed]
    if code is not None and not _is_library(code.__code__.co_filename):
        return code_text(code.__code__), [found for _, found in inner]
    given = [found for place, found in inner if place.startswith(("argument", "keyword"))]
    return ("partial", given) if given else (_OTHER, [])


def _attributes(owner: object, names: _Names) -> list[_Found]:
    """Return the attributes of ``owner`` that the code names, and the method that a call of it runs."""
    values = [_attribute(owner, name) for name in sorted(names.members - names.changed)]
    called = getattr_static(type(owner), "__call__", None)
    if type(called) is FunctionType and not _is_library(called.__code__.co_filename):
        values.append(MethodType(called, owner))
    return [_Found(value, names) for value in values if value is not None]


def _attribute(owner: object, name: str) -> object:
    """Return an attribute without running a proxy or a property. The method of a property stands for its value."""
    declared = getattr_static(type(owner), name, None)
    if type(declared) is cached_property:
        return MethodType(declared.func, owner)
    if type(declared) is property and declared.fget is not None:
        return MethodType(declared.fget, owner)
    if type(declared) is MemberDescriptorType and "__slots__" in vars(declared.__objclass__):
        with suppress(AttributeError):  # the slot has no value yet
            return declared.__get__(owner)
    value = getattr_static(owner, name, None)
    return MethodType(value, owner) if type(value) is FunctionType and type(owner) is not ModuleType else value


def _is_library(path: str | None) -> bool:
    """Whether the source file ``path`` belongs to Python or to an installed package."""
    return path is None or path.startswith(tuple(map(sysconfig.get_path, ("stdlib", "purelib", "platlib"))))


def _array_text(array: Any) -> str:
    shape = tuple(array.shape)
    if math.prod(shape) * getattr(getattr(array, "dtype", None), "itemsize", 8) <= MAX_HASHED_BYTES:
        elements = np.asarray(to_host(array))
    elif isinstance(array, np.ndarray):
        elements = np.asarray(array).flat[np.linspace(0, array.size - 1, SAMPLED_ELEMENTS).astype(np.int64)]
    else:
        return f"array {shape}"
    if elements.dtype.hasobject:
        elements = np.array([*map(_text_of, elements.flat)])
    return f"array {shape} {elements.dtype} {sha256(elements.ravel().view(np.uint8).data).hexdigest()}"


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
