"""Text that a file may hold as bytes."""

from __future__ import annotations

from typing import Any


def as_text(value: Any) -> Any:
    """Return bytes as text, and any other ``value`` as it is.

    >>> as_text(b"km"), as_text(3)
    ('km', 3)
    """
    return value.decode(errors="replace") if isinstance(value, bytes) else value
