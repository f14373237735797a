"""Shell completion scripts, which shtab makes from the parser. They do not start Python to complete a word."""

from __future__ import annotations

from .suggesting import Parser


def script(parser: Parser, shell: str) -> str:
    """Return the completion script for ``shell``: bash, zsh or fish. ``parser`` is of no use afterwards."""
    import shtab

    assert parser.command_action is not None
    parser.command_action.help = None  # shtab omits what the help hides
    colon = r"\:" if shell == "zsh" else ":"  # zsh would run what follows a plain one
    for command in parser.commands.values():
        for action in command.actions:
            action.metavar = None  # some have a colon
            if command.words[action.dest]:
                action.choices = [word.replace(":", colon) for word in command.words[action.dest]]
            elif action.nargs != 0:
                vars(action)["complete"] = shtab.FILE
                if shell == "bash" and not action.option_strings:
                    action.nargs = "*"  # bash counts "x.h5:/q" as three words
    return shtab.complete(parser, shell)
