"""Read the pickles of releases in which a class had fewer fields."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import MISSING, Field, fields
from typing import Any

# The releases pickled ``Options`` as a list of values in this order. Release dc534db lacks _LATER_OPTIONS.
_OPTIONS = (
    "host_memory", "scratch", "cover", "chunks", "threads", "overwrite", "follow_links", "locking", "progress",
    "durable", "lanes", "checkpoint_s", "max_time_s", "restart", "check_inputs", "trace",
)  # fmt: skip
_LATER_OPTIONS = "locking", "check_inputs", "trace"
# Releases before 0.11 had these names for two fields.
_RENAMED_OPTIONS = {"checkpoint_s": "checkpoint", "max_time_s": "max_time"}


def named_options(state: dict[str, Any] | list[Any]) -> dict[str, Any]:
    """Return the fields of ``Options`` that any release has pickled, by their present names."""
    if isinstance(state, list):
        has_all = len(state) == len(_OPTIONS)
        names = [name for name in _OPTIONS if has_all or name not in _LATER_OPTIONS]
        state = dict(zip(names, state, strict=True))
    return {_RENAMED_OPTIONS.get(name, name): value for name, value in state.items()}


def defaults_for_new_fields[Class: type](cls: Class) -> Class:
    """Decorate a frozen dataclass with slots, whose pickle is a list of values. New fields go last, with a default."""

    def set_state(self: Any, state: list[Any]) -> None:
        _set_fields(self, fields(self), state)

    cls.__setstate__ = set_state  # type: ignore[attr-defined]
    return cls


def defaults_for_new_base_fields[Class: type](cls: Class) -> Class:
    """Decorate a subclass that adds one field to a class with ``defaults_for_new_fields``. Its value is the last."""

    def set_state(self: Any, state: list[Any]) -> None:
        *base_state, own_value = state
        *base_fields, own_field = fields(self)
        _set_fields(self, base_fields, base_state)
        object.__setattr__(self, own_field.name, own_value)

    cls.__setstate__ = set_state  # type: ignore[attr-defined]
    return cls


def _set_fields(instance: object, declared: Sequence[Field[Any]], values: list[Any]) -> None:
    for index, field in enumerate(declared):
        is_new = index >= len(values) and field.default is not MISSING
        object.__setattr__(instance, field.name, field.default if is_new else values[index])


def without_stored_bytes[Class: type](cls: Class) -> Class:
    """Decorate ``StoredArray``, so that it reads the pickles of release dc534db, which have 14 fields.

    Since then, the ninth field was removed, and two fields were inserted before the last.
    """
    set_state = cls.__setstate__  # type: ignore[attr-defined]

    def set_any_state(self: Any, state: list[Any]) -> None:
        if len(state) == 14:
            state = [*state[:8], *state[9:13], False, None, state[13]]
        set_state(self, state)

    cls.__setstate__ = set_any_state  # type: ignore[attr-defined]
    return cls
