"""An argument parser that suggests corrections for typos."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from difflib import get_close_matches
from typing import Any, NoReturn

from ..compat.flags import released_meaning
from ..system.errors import one_line
from .values import Kind


class Parser(argparse.ArgumentParser):
    """An argparse parser that suggests corrections for typos, and keeps the line breaks of help texts.

    ``words`` maps the ``dest`` of an argument to its usual values, for suggestions and completion. The library decides
    which values are valid.
    """

    def __init__(self, **settings: Any) -> None:
        self.words: dict[str, tuple[str, ...]] = {}
        super().__init__(formatter_class=argparse.RawDescriptionHelpFormatter, **settings)

    @property
    def actions(self) -> tuple[argparse.Action, ...]:
        """The arguments and options, in the order of the help."""
        return tuple(self._actions)

    @property
    def commands(self) -> dict[str, Parser]:
        """The parsers of the subcommands by name."""
        for action in self.actions:
            if isinstance(action, argparse._SubParsersAction):
                return dict(action.choices)
        return {}

    def add_argument(self, *names: Any, words: Sequence[str] = (), **settings: Any) -> argparse.Action:
        """Add an argument as argparse does. ``words`` are its usual values, ``choices`` all that are allowed."""
        action = super().add_argument(*names, **settings)
        self.words[action.dest] = tuple(action.choices or words)
        return action

    def add_option(self, names: str, kind: Kind, text: str, default_text: str = "", **settings: Any) -> None:
        """Add an option with a value. Its help ends with its default, or ``default_text``, unless it is required."""
        note = "required" if settings.get("required") else f"default: {default_text or settings['default']}"
        settings.update(metavar=kind.metavar, type=kind.convert, words=kind.words)
        self.add_argument(*names.split(), help=f"{text} ({note})", **settings)

    def add_flag(self, name: str, text: str, **settings: Any) -> None:
        """Add an option without a value."""
        self.add_argument(name, action="store_true", help=text, **settings)

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Parse as argparse does, but report unknown options before any other error."""
        if args is not None and not self.commands:
            self._check_options(args)
        return super().parse_known_args(args, namespace)

    def _check_options(self, words: Sequence[str]) -> None:
        known = [name for action in self.actions for name in action.option_strings]
        for word in words:
            if word == "--":
                return
            typed = word.partition("=")[0]
            if typed.startswith("--") and not any(name.startswith(typed) for name in known):
                self.error(f"unknown option {typed}{_suggestion(typed, known)}")

    def _get_option_tuples(self, option_string: str) -> Any:
        """Return the options that an abbreviation may mean: tuples of argparse, with the option's name second."""
        matches = super()._get_option_tuples(option_string)
        meant = released_meaning(self.prog, option_string, [match[1] for match in matches])
        return [match for match in matches if match[1] in meant]

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        if action.choices is not None and value not in action.choices:
            choices = [str(choice) for choice in action.choices]
            expected = f"expected one of {', '.join(choices)}{_suggestion(str(value), choices)}"
            raise argparse.ArgumentError(action, f"invalid choice: {value!r}; {expected}")

    def error(self, message: str) -> NoReturn:
        """Print the usage and ``message`` to standard error, and exit with code 2."""
        super().error(one_line(f"{message} (try '{self.prog} --help')"))  # it may contain what was typed


def nearest(typed: str, known: Sequence[str]) -> str | None:
    """Return the known word most similar to ``typed``; None if ``typed`` is known, or similar to none.

    >>> nearest("atend", ["attend", "plan"]), nearest("plan", ["attend", "plan"]), nearest("xyz", ["attend", "plan"])
    ('attend', None, None)
    """
    if typed in known:
        return None
    matches = get_close_matches(typed.lower(), known, n=1)
    return matches[0] if matches else None


def _suggestion(typed: str, known: Sequence[str]) -> str:
    near = nearest(typed, known)
    return "" if near is None else f"; did you mean {near}?"
