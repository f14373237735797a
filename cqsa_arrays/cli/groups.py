"""The description of an option, and the titled groups in which ``--help`` shows the options of a command."""

from __future__ import annotations

from argparse import Action, ArgumentError, ArgumentParser, Namespace
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any

from .values import Kind


class OptionGroup(Enum):
    """The groups of options and their titles, in the order of the help: the common ones first."""

    FILES = "input and output"
    SHAPES = "shapes of generated inputs"
    OWN = "options of this command"
    RESOURCES = "memory and devices"
    MASKS = "masks (a query sees a key only if every given mask allows it)"
    GRIDS = "grids (the input names one image, volume or field, whose cells are tokens)"
    SCORES = "scores and biases"
    JOB = "stopping and resuming"
    WORKERS = "sharing a job between processes"
    MOVED = "inputs that have moved"
    ADVANCED = "advanced"
    PRINTING = "printing"


@dataclass(frozen=True, slots=True)
class Option:
    """An option or a positional argument. ``names`` and ``settings`` are the arguments of argparse's ``add_argument``.

    ``words`` are its usual values, for suggestions and completion. The library decides which values are valid.
    """

    group: OptionGroup
    names: tuple[str, ...]
    settings: Mapping[str, Any]
    words: Sequence[str] = ()


class SingleValue(Action):
    """Stores the one value of a mask or a bias. Another value would drop the first, so it is refused."""

    def __call__(self, parser: ArgumentParser, namespace: Namespace, value: Any, typed: str | None = None) -> None:
        if getattr(namespace, self.dest) not in (None, value):
            raise ArgumentError(self, "given twice, but only one value can apply. Give it once, with the two combined")
        setattr(namespace, self.dest, value)


def option(group: OptionGroup, names: str, kind: Kind, text: str, default_text: str = "", **settings: Any) -> Option:
    """Return an option with a value. Its help ends with its default, or ``default_text``, unless it is required."""
    note = "required" if settings.get("required") else f"default: {default_text or settings['default']}"
    settings.update(metavar=kind.metavar, type=kind.convert, help=f"{text} ({note})")
    return Option(group, tuple(names.split()), settings, kind.words)


def flag(group: OptionGroup, names: str, text: str, **settings: Any) -> Option:
    """Return an option without a value."""
    return Option(group, tuple(names.split()), {"action": "store_true", "help": text, **settings})


def positional(dest: str, metavar: str, text: str, **settings: Any) -> Option:
    """Return a positional argument that names a file."""
    return Option(OptionGroup.FILES, (dest,), {"metavar": metavar, "help": text, **settings})
