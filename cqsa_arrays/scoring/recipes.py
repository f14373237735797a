"""Masks and scores remember their labelled arguments, so that a call can rebuild them in the order of its inputs."""

from __future__ import annotations

import copy
import inspect
import pkgutil
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, fields
from functools import wraps
from typing import Any

from ..system.library_internals import dask_with_kept_locks
from ..system.pickles import defaults_for_new_fields

# The attributes beside its fields that belong to the meaning of a mask or bias.
_ATTACHMENTS = ("_label_recipe", "_causal_offsets", "_query_lengths")


@defaults_for_new_fields
@dataclass(frozen=True, slots=True)
class Recipe:
    """The call of ``function`` that made a mask or score.

    ``partners`` names, for the last axes of each argument, the input and axis that they belong to, such as "qn"; or ""
    for none. Arguments that are used ``by_position`` are only compared with their partners, and keep their order.
    """

    function: Callable[..., Any]
    arguments: Mapping[str, Any]
    partners: Mapping[str, tuple[str, ...]]
    by_position: bool = False

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle ``function`` by its name, which other decorators may have given to a wrapper.

        The nested operands go first, from the innermost on. Otherwise a long chain would exceed the recursion limit.
        """
        name = f"{self.function.__module__}:{self.function.__qualname__}"
        arguments = {argument: _in_memory(value) for argument, value in self.arguments.items()}
        operands = nested_operands(self.arguments.values())
        return _recipe_after, (operands, name, arguments, self.partners, self.by_position)


def _in_memory(value: Any) -> Any:
    """Load a lazy array of xarray. Its source may not be picklable, or may be out of another process's reach."""
    is_of_xarray = has_labels(value) and hasattr(type(value), "compute")
    return dask_with_kept_locks(value).compute() if is_of_xarray else value


def _recipe_after(operands: list[Any], name: str, *values: Any) -> Recipe:
    return _named_recipe(name, *values)


def _named_recipe(name: str, *values: Any) -> Recipe:
    return Recipe(pkgutil.resolve_name(name), *values)


class Rebuildable:
    """The base of the dataclasses that may have a Recipe. It gives one with slots room for it, and weak references."""

    def __dask_tokenize__(self: Any) -> Any:
        """Return what Dask makes a key of. It would take only the fields of a dataclass, which lack the labels."""
        from dask.base import normalize_token

        positions: dict[int, int] = {}
        calls: list[Any] = []
        for operand in nested_operands([self]):  # a flat list: a long chain would exceed the recursion limit
            recipe = recipe_of(operand)
            assert recipe is not None
            arguments = [
                (name, positions.get(id(value)), None if id(value) in positions else value)
                for name, value in recipe.arguments.items()
            ]
            positions[id(operand)] = len(calls)
            calls.append((recipe.function.__qualname__, arguments))
        values = [getattr(self, field.name) for field in fields(self)]
        positions_of_queries = vars(self).get("_causal_offsets"), vars(self).get("_query_lengths")
        return normalize_token((type(self), values, *positions_of_queries, calls))


def recipe_of(value: object) -> Recipe | None:
    """Return how a mask or score was made, if labelled arrays went into it."""
    return getattr(value, "__dict__", {}).get("_label_recipe")


def nested_operands(values: Iterable[object]) -> list[Any]:
    """Return those ``values`` that have a recipe, and the like in their recipes: each once, and after its operands."""
    ordered: dict[int, object] = {}
    waiting = [value for value in values if recipe_of(value)]
    while waiting:
        recipe = recipe_of(waiting[-1])
        assert recipe is not None
        operands = [value for value in recipe.arguments.values() if recipe_of(value) and id(value) not in ordered]
        if operands:
            waiting += reversed(operands)
        else:
            value = waiting.pop()
            ordered[id(value)] = value
    return list(ordered.values())


def has_labels(value: object) -> bool:
    """Whether ``value`` is an array of pandas or xarray."""
    return hasattr(type(value), "reindex_like")


def attachments_of(value: object) -> dict[str, Any]:
    """Return by name the attributes that a copy or pickle of ``value`` needs beside its fields."""
    return {name: vars(value)[name] for name in _ATTACHMENTS if name in vars(value)}


def pickles_attachments[Class: type](cls: Class) -> Class:
    """Decorate a frozen dataclass with slots, whose copies and pickles would have only its fields."""

    def get_state(self: Any) -> list[Any] | tuple[list[Any], dict[str, Any]]:
        values = [getattr(self, field.name) for field in fields(self)]
        attachments = attachments_of(self)
        return (values, attachments) if attachments else values

    def set_state(self: Any, state: list[Any] | tuple[list[Any], dict[str, Any]]) -> None:
        values, attachments = state if isinstance(state, tuple) else (state, {})
        for field, value in zip(fields(self), values, strict=False):
            object.__setattr__(self, field.name, value)
        vars(self).update(attachments)

    cls.__getstate__ = get_state  # type: ignore[assignment, method-assign]
    cls.__setstate__ = set_state  # type: ignore[attr-defined]
    return cls


def _as_given(value: Any, argument: str) -> Any:
    return value


def keeps_labels[**P, T](
    *, by_position: bool = False, snapshot: Callable[[Any, str], Any] = _as_given, **partners: tuple[str, ...]
) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Attach a Recipe to a function's result if an argument has one, or has labels and ``partners`` are named.

    Each call evaluates the recipe again, so its arguments must not change. Labelled ones are copied, and each other
    one is replaced by ``snapshot(value, name)``.
    """

    def kept(value: Any, name: str) -> Any:
        return value.copy() if name in partners and has_labels(value) else snapshot(value, name)

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        @wraps(function)
        def build(*args: P.args, **kwargs: P.kwargs) -> T:
            if not any(recipe_of(value) or (partners and has_labels(value)) for value in (*args, *kwargs.values())):
                return function(*args, **kwargs)
            call = inspect.signature(function).bind(*args, **kwargs)
            call.arguments = {name: kept(value, name) for name, value in call.arguments.items()}
            result = copy.copy(function(*call.args, **call.kwargs))  # an operator may return one of its operands
            # The file of a lazy array may change. It is loaded only now, so that ``function`` has checked it as given.
            loaded = {name: _in_memory(value) for name, value in call.arguments.items() if name in partners}
            vars(result)["_label_recipe"] = Recipe(build, call.arguments | loaded, partners, by_position)
            return result

        return build

    return decorate
