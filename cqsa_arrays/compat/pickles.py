"""Read the pickles of releases in which a class had fewer fields."""

from __future__ import annotations

from dataclasses import MISSING, fields
from typing import Any, TypeVar

Class = TypeVar("Class", bound=type)


def defaults_for_new_fields(cls: Class) -> Class:
    """Decorate a frozen dataclass with slots, whose pickle is a list of values. New fields go last, with a default."""

    def set_state(self: Any, state: list[Any]) -> None:
        for index, field in enumerate(fields(self)):
            is_new = index >= len(state) and field.default is not MISSING
            object.__setattr__(self, field.name, field.default if is_new else state[index])

    cls.__setstate__ = set_state  # type: ignore[attr-defined]
    return cls
