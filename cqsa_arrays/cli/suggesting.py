"""An argument parser that suggests corrections for typos."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from difflib import get_close_matches
from typing import Any, NoReturn

from ..system.errors import one_line
from .groups import Option, OptionGroup


class Parser(argparse.ArgumentParser):
    """An argparse parser that suggests corrections for typos, and keeps the line breaks of help texts.

    ``actions`` are its arguments and options, in the order of the help. ``words`` maps the ``dest`` of each to its
    usual values, for suggestions and completion. ``commands`` are the parsers of the subcommands by name.
    """

    def __init__(self, **settings: Any) -> None:
        self.actions: list[argparse.Action] = []
        self.words: dict[str, tuple[str, ...]] = {}
        self.commands: dict[str, Parser] = {}
        self.command_action: argparse.Action | None = None  # the argument that chooses one of them
        super().__init__(formatter_class=argparse.RawDescriptionHelpFormatter, add_help=False, **settings)

    def add_options(self, options: Sequence[Option]) -> None:
        """Add ``options`` under the titles of their groups. Within a group they keep their order."""
        for group in OptionGroup:
            section = self.add_argument_group(group.value)  # the help omits it if it stays empty
            for option in options:
                if option.group is group:
                    action = section.add_argument(*option.names, **option.settings)
                    self.actions.append(action)
                    self.words[action.dest] = tuple(action.choices or option.words)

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
    >>> nearest("attention", ["attend", "linear-attention"])
    'attend'
    """
    if typed in known:
        return None
    word = typed.lower()
    matches = get_close_matches(word, known)
    # People seldom get the first letter wrong. Similarity alone favours a longer word that contains the typed one.
    best = [match for match in matches if match[0] == word[0]] or matches
    return best[0] if best else None


def _suggestion(typed: str, known: Sequence[str]) -> str:
    near = nearest(typed, known)
    return "" if near is None else f"; did you mean {near}?"
