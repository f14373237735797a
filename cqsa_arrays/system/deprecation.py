"""Warn of released names that have a successor. They keep working."""

import warnings
from operator import attrgetter
from typing import Any


def warn_deprecated(name: str, successor: str) -> None:
    """Warn the caller of the calling function that ``name`` is deprecated."""
    warnings.warn(f"{name} is deprecated; use {successor}", DeprecationWarning, stacklevel=3)


def deprecated_property(owner: str, name: str, successor: str) -> Any:
    """Return the property ``name`` of the class ``owner``, which warns and returns its attribute ``successor``."""

    def get(instance: object) -> Any:
        warn_deprecated(f"{owner}.{name}", f"{owner}.{successor}")
        return attrgetter(successor)(instance)

    return property(get, doc=f"Deprecated name of ``{successor}``.")
