"""Accept both the name of a setting and the other spelling that releases used for it. Neither warns."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection
from dataclasses import fields
from functools import wraps
from operator import attrgetter
from typing import Any, ParamSpec, TypeVar

from .errors import ArgumentError

P = ParamSpec("P")
T = TypeVar("T")
Class = TypeVar("Class", bound=type)

# The name of a setting, by its other spelling.
NAMES = {"checkpoint_s": "checkpoint", "max_time_s": "max_time"}


def with_aliases(function: Callable[P, T]) -> Callable[P, T]:
    """Decorate a function that has keywords from ``NAMES``, so that it accepts their other spellings too."""
    parameters = inspect.signature(function).parameters
    targets = {spelling: name for spelling, name in NAMES.items() if name in parameters}

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        _refuse_both(kwargs)
        _rename(kwargs, targets)
        return function(*args, **kwargs)

    return call


def with_field_aliases(cls: Class) -> Class:
    """Decorate a dataclass whose fields have released spellings. The names become keywords and attributes too.

    The fields themselves cannot be renamed, because pickles, job records and ``dataclasses.asdict`` contain them.
    """
    field_names = {field.name for field in fields(cls)}
    targets = {name: spelling for spelling, name in NAMES.items() if spelling in field_names}
    set_fields = vars(cls)["__init__"]

    @wraps(set_fields)
    def init(self: Any, *args: Any, **kwargs: Any) -> None:
        is_copy = kwargs.keys() >= field_names  # dataclasses.replace passes the change and every old field
        if not is_copy:
            _refuse_both(kwargs)
        _rename(kwargs, targets)
        set_fields(self, *args, **kwargs)

    vars(init)["__signature__"] = _with_names(inspect.signature(set_fields))
    cls.__init__ = init  # type: ignore[misc]
    for name, spelling in targets.items():
        setattr(cls, name, property(attrgetter(spelling)))
    return cls


def _refuse_both(keywords: Collection[str]) -> None:
    for spelling, name in NAMES.items():
        if spelling in keywords and name in keywords:
            found = f"both {name} and {spelling}"
            sentence = f"{spelling} is an older name for it, and both are given"
            raise ArgumentError(name, found, "only one of them", f"Leave out {spelling}.", sentence=sentence)


def _rename(keywords: dict[str, Any], targets: dict[str, str]) -> None:
    for alias, target in targets.items():
        if alias in keywords:
            keywords[target] = keywords.pop(alias)


def _with_names(signature: inspect.Signature) -> inspect.Signature:
    """Return the signature for ``help``: each setting under its name, and the other spellings last."""
    parameters = signature.parameters.values()
    named = [parameter.replace(name=NAMES.get(parameter.name, parameter.name)) for parameter in parameters]
    spellings = [parameter for parameter in parameters if parameter.name in NAMES]
    return signature.replace(parameters=[*named, *spellings])
