"""Attributes that are computed on first access, without a lock, and the caches of plans."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any, Generic, TypeVar

T = TypeVar("T")


class lazy_attribute(Generic[T]):
    """``functools.cached_property`` as Python 3.12 has it.

    In Python 3.11 it has one lock for all instances. If a process forks while another thread holds the lock, the child
    can never acquire it. Here two threads may both compute the value, and one of the two values is kept.
    """

    def __init__(self, compute: Callable[[Any], T]) -> None:
        self._compute = compute
        self._name = compute.__name__
        self.__doc__ = compute.__doc__

    def __get__(self, instance: Any, owner: type | None = None) -> T:
        value: T = self._compute(instance)
        return instance.__dict__.setdefault(self._name, value)  # found there on later accesses


_PLAN_CACHES: list[Any] = []


def plan_cache(maxsize: int) -> Callable[[Callable[..., T]], Callable[..., T]]:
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
