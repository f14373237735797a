"""Warn of a lasting condition only once in a process."""

from __future__ import annotations

import logging

logger = logging.getLogger("cqsa_arrays")

# The text and the case of each warning that this process has logged.
_logged: set[tuple[str, str]] = set()


def warn_once(text: str, *arguments: object, case: str = "") -> None:
    """Log ``text`` with its ``arguments``, unless this process has logged that text for the same ``case``."""
    if (text, case) not in _logged:
        _logged.add((text, case))
        logger.warning(text, *arguments)


def has_warned(text: str) -> bool:
    """Whether this process has logged ``text`` for any case."""
    return any(logged == text for logged, _ in tuple(_logged))


def forget_warnings() -> None:
    """Let every warning be logged again."""
    _logged.clear()
