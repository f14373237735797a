"""Masks and scores remember their labelled arguments, so that a call can rebuild them in the order of its inputs."""

from __future__ import annotations

import copy
import inspect
import pkgutil
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import wraps
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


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
        """Pickle ``function`` by its name, which other decorators may have given to a wrapper."""
        name = f"{self.function.__module__}:{self.function.__qualname__}"
        return _named_recipe, (name, self.arguments, self.partners, self.by_position)


def _named_recipe(name: str, *fields: Any) -> Recipe:
    return Recipe(pkgutil.resolve_name(name), *fields)


class Rebuildable:
    """A base that gives a class with slots room for a Recipe, and weak references."""


def recipe_of(value: object) -> Recipe | None:
    """Return how a mask or score was made, if labelled arrays went into it."""
    return getattr(value, "__dict__", {}).get("_label_recipe")


def has_labels(value: object) -> bool:
    """Whether ``value`` is an array of pandas or xarray."""
    return hasattr(type(value), "reindex_like")


def keeps_labels(
    *, by_position: bool = False, **partners: tuple[str, ...]
) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Attach a Recipe to a function's result if an argument has one, or has labels and ``partners`` are named."""

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        @wraps(function)
        def build(*args: P.args, **kwargs: P.kwargs) -> T:
            result = function(*args, **kwargs)
            if any(recipe_of(value) or (partners and has_labels(value)) for value in (*args, *kwargs.values())):
                arguments = inspect.signature(function).bind(*args, **kwargs).arguments
                copies = {name: arguments[name].copy() for name in partners if has_labels(arguments.get(name))}
                result = copy.copy(result)  # an operator may return one of its operands
                vars(result)["_label_recipe"] = Recipe(build, arguments | copies, partners, by_position)
            return result

        return build

    return decorate
