"""The parser of ``cqsa``, and checks of the arguments before a subcommand starts."""

from __future__ import annotations

import logging
import os
import shutil
import sys
import textwrap
from argparse import SUPPRESS, Namespace
from collections.abc import Iterable, Mapping, Sequence

from ..system.errors import ArgumentError
from ..version import __version__
from . import options, texts
from .groups import OptionGroup, flag
from .input_options import SHAPE_NAMES, flag_of
from .run_options import HELP
from .suggesting import Parser

logger = logging.getLogger("cqsa_arrays")

_VERSION = f"cqsa_arrays {__version__}"
_MIN_WIDTH = 20
_QUOTE_PATTERNS = "If the shell has expanded a pattern, put the pattern in quotes"


def build_parser() -> Parser:
    """Return the parser of ``cqsa``."""
    parser = Parser(prog="cqsa", usage="cqsa COMMAND [options]", description=_wrapped(texts.DESCRIPTION))
    # argparse lists subcommands under a single title. So its list is hidden, and each title is a group without options.
    subparsers = parser.add_subparsers(dest="command", required=True, metavar="COMMAND", help=SUPPRESS)
    parser.command_action = subparsers
    name_width = max(map(len, texts.COMMANDS))
    for title, names in texts.COMMAND_GROUPS.items():
        summaries = {name.ljust(name_width): texts.COMMANDS[name].summary for name in names}
        parser.add_argument_group(title, _table(summaries))
        for name in names:
            text = texts.COMMANDS[name]
            usage = f"cqsa {name} {text.usage}"
            command = subparsers.add_parser(
                name, prog=f"cqsa {name}", usage=usage, description=_wrapped(text.description)
            )
            _define(command, options.COMMANDS[name], text)
            parser.commands[name] = command
    version = flag(OptionGroup.PRINTING, "--version", "show the version and exit", action="version", version=_VERSION)
    parser.add_options([HELP, version])
    parser.add_argument_group("examples", texts.EXAMPLES)
    parser.add_argument_group("how to write values", _table(texts.VALUES))
    _add_exit_codes(parser, texts.EXIT_CODES)
    return parser


def _define(parser: Parser, command: options.CommandOptions, text: texts.CommandText) -> None:
    """Give the parser of a command its options, and the sections of its help that follow them."""
    parser.add_options([*command.options, HELP])
    if command.arrays:
        parser.set_defaults(arrays=command.arrays)
    if command.omitted:
        hidden = Parser()
        hidden.add_options(command.omitted)
        parser.set_defaults(**vars(hidden.parse_args([])))
    parser.add_argument_group("examples", text.examples)
    _add_exit_codes(parser, texts.COMMON_EXIT_CODES + text.exit_codes)


def _add_exit_codes(parser: Parser, codes: Iterable[int]) -> None:
    parser.add_argument_group("exit codes", _table({str(code): texts.EXIT_CODES[code] for code in sorted(codes)}))


def _wrapped(text: str, indent: int = 0) -> str:
    """Return ``text`` with each paragraph wrapped to the terminal, leaving room for ``indent`` columns before it."""
    width = max(shutil.get_terminal_size().columns - 2 - indent, _MIN_WIDTH)  # argparse leaves 2 columns free, too
    return "\n\n".join(textwrap.fill(paragraph, width, break_on_hyphens=False) for paragraph in text.split("\n\n"))


def _table(rows: Mapping[str, str]) -> str:
    """Return two columns for the body of a group: names, and their wrapped texts."""
    indent = max(map(len, rows), default=0) + 2
    lines = []
    for name, text in rows.items():
        wrapped = _wrapped(text, 2 + indent)  # argparse indents the body by 2 columns
        lines.append(name.ljust(indent) + wrapped.replace("\n", "\n" + " " * indent))
    return "\n".join(lines)


def parsed(parser: Parser, argv: Sequence[str] | None) -> Namespace:
    """Return the parsed arguments. Exits with the usage if they are invalid, or if an input is missing."""
    arguments, unknown = parser.parse_known_args(argv)
    if unknown:
        has_files = any(os.path.lexists(word) for word in unknown)
        parser.error(f"unrecognized arguments: {' '.join(unknown)}" + (f". {_QUOTE_PATTERNS}" if has_files else ""))
    if hasattr(arguments, "arrays"):
        _check_inputs_are_given(parser.commands[arguments.command], arguments)
    return arguments


def _check_inputs_are_given(command: Parser, arguments: Namespace) -> None:
    """Exit with the usage unless the inputs are either named or, for a plan, described by their shapes."""
    missing = [flag_of(name) for name in arguments.arrays if getattr(arguments, name) is None]
    if has_declared_inputs(arguments):
        if arguments.input is not None or len(missing) < len(arguments.arrays):
            command.error("--tokens plans for inputs that do not exist yet; leave out either it or the input files")
        return
    for name in SHAPE_NAMES:
        if getattr(arguments, name, None) is not None:
            command.error(f"{flag_of(name)} requires --tokens; an input file has its own shapes")
    if arguments.input is None and missing:
        or_tokens = ", or --tokens" if hasattr(arguments, "tokens") else ""
        command.error(f"the following arguments are required: QKV.h5, or {' and '.join(missing)}{or_tokens}")


def has_declared_inputs(arguments: Namespace) -> bool:
    """Whether a command with input ``arrays`` was given their shapes in place of files."""
    return getattr(arguments, "tokens", None) is not None


def check_not_empty(parser: Parser, arguments: Namespace) -> None:
    """Raise ArgumentError if a value is empty, as when a shell variable is not set."""
    for action in parser.commands[arguments.command].actions:
        value = getattr(arguments, action.dest, None)
        if value == "" or (action.dest == "mask" and "" in (value or ())):
            remedy = "If it comes from a shell variable, check that the variable is set."
            sentence = "the value is empty"
            raise ArgumentError(action.dest, "''", f"{action.metavar}, not an empty value", remedy, sentence=sentence)


def check_input_is_read(arguments: Namespace, argv: Sequence[str] | None) -> None:
    """Report an input file from which no array is read, because options name all of them.

    Raises ArgumentError if it looks like the second match of a pattern in the option before it.
    """
    unused = getattr(arguments, "input", None)
    references = [getattr(arguments, name) for name in getattr(arguments, "arrays", ())]
    if unused is None or not references or not all(references) or any(unused in text for text in references):
        return
    words = list(sys.argv[1:] if argv is None else argv)
    before = words[words.index(unused) - 1]
    out = getattr(arguments, "out", None)
    is_value = before in (*vars(arguments).values(), *mask_references(arguments))
    if is_value and before != out and _extension(before) == _extension(unused):
        found = f"{unused} after {before}, although options name all arrays"
        sentence = f"{unused} follows {before}, but would not be read, because options name all arrays"
        raise ArgumentError("input", found, "one name for each option", f"{_QUOTE_PATTERNS}.", sentence=sentence)
    logger.info("%s is not read, because options name all arrays. %s", unused, _QUOTE_PATTERNS)


def _extension(reference: str) -> str:
    return os.path.splitext(reference)[1]


def mask_references(arguments: Namespace) -> list[str]:
    """Return the arrays that --mask names, each once."""
    return list(dict.fromkeys(arguments.mask or ()))


def input_references(arguments: Namespace) -> dict[str, str]:
    """Return the datasets of the inputs by argument name, each as "file.h5:/q"."""
    return {name: getattr(arguments, name) or f"{arguments.input}:/{name}" for name in arguments.arrays}
