"""Shell completion scripts, which shtab makes from the parser. They do not start Python to complete a word."""

from __future__ import annotations

from .suggesting import Parser


def script(parser: Parser, shell: str) -> str:
    """Return the completion script for ``shell``: bash, zsh or fish. ``parser`` is of no use afterwards."""
    import shtab

    for command in parser.commands.values():
        for action in command.actions:
            if command.words[action.dest]:
                action.choices = command.words[action.dest]
            elif action.nargs != 0:
                vars(action)["complete"] = shtab.FILE
    return shtab.complete(parser, shell)
