"""The parser of ``cqsa``, and checks of the arguments before a subcommand starts."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence

from ..system.errors import ArgumentError
from ..version import __version__
from . import options, texts
from .input_options import flag_of
from .suggesting import Parser


def build_parser() -> Parser:
    """Return the parser of ``cqsa``."""
    parser = Parser(prog="cqsa", description=texts.DESCRIPTION, epilog=texts.EPILOG)
    parser.add_argument("--version", action="version", version=f"cqsa_arrays {__version__}")
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND", title="commands")
    for name, add_options in options.COMMANDS.items():
        text = texts.COMMANDS[name]
        command = commands.add_parser(
            name, prog=f"cqsa {name}", usage=f"cqsa {name} {text.usage}", help=text.summary,
            description=text.description, epilog=text.epilog,
        )  # fmt: skip
        add_options(command)
        if text.has_json:
            command.add_flag("--json", "print one JSON object instead of text")
    return parser


def parsed(parser: Parser, argv: Sequence[str] | None) -> Namespace:
    """Return the parsed arguments. Exits with the usage if they are invalid, or if an input is missing."""
    arguments = parser.parse_args(argv)
    missing = [flag_of(name) for name in getattr(arguments, "arrays", ()) if getattr(arguments, name, None) is None]
    lacks_input_file = hasattr(arguments, "input") and arguments.input is None
    if lacks_input_file and missing:
        message = f"the following arguments are required: QKV.h5, or {' and '.join(missing)}"
        parser.commands[arguments.command].error(message)
    return arguments


def check_not_empty(parser: Parser, arguments: Namespace) -> None:
    """Raise ArgumentError if a value is empty, as when a shell variable is not set."""
    for action in parser.commands[arguments.command].actions:
        if getattr(arguments, action.dest, None) == "":
            remedy = "Check the shell variable that it comes from."
            raise ArgumentError(action.dest, "''", f"{action.metavar}, not an empty value", remedy)


def input_references(arguments: Namespace) -> dict[str, str]:
    """Return the data sets of the inputs by argument name, each as "file.h5:/q"."""
    return {name: getattr(arguments, name) or f"{arguments.input}:/{name}" for name in arguments.arrays}
