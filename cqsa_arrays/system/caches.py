"""Attributes that are computed on first access, without a lock, and the caches of plans."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any


class lazy_attribute[T]:
    """Like ``functools.cached_property``, but threads that race get one value, and mypy lets it override a field."""

    def __init__(self, compute: Callable[[Any], T]) -> None:
        self._compute = compute
        self._name = compute.__name__
        self.__doc__ = compute.__doc__

    def __get__(self, instance: Any, owner: type | None = None) -> T:
        value: T = self._compute(instance)
        return instance.__dict__.setdefault(self._name, value)  # found there on later accesses


_PLAN_CACHES: list[Any] = []


def plan_cache[T](maxsize: int) -> Callable[[Callable[..., T]], Callable[..., T]]:
    """``functools.lru_cache`` for a function whose arguments hold a mask, a score or a problem."""

    def decorate(function: Callable[..., T]) -> Callable[..., T]:
        cached = lru_cache(maxsize)(function)
        _PLAN_CACHES.append(cached)
        return cached

    return decorate


def clear_plan_caches() -> None:
    """Release all cached problems. Call this after a problem that holds large arrays."""
    for cached in _PLAN_CACHES:
        cached.cache_clear()
