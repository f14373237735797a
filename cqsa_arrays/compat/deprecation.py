"""Warn of released names that have a successor. They keep working."""

import warnings


def warn_deprecated(name: str, successor: str) -> None:
    """Warn the caller of the calling function that ``name`` is deprecated."""
    warnings.warn(f"{name} is deprecated; use {successor}", DeprecationWarning, stacklevel=3)
