"""Error messages for the command line: they name its options instead of Python arguments."""

from __future__ import annotations

from argparse import Action, Namespace
from collections.abc import Callable
from contextlib import suppress

from ..system.errors import ArgumentError, CqsaError, one_line
from ..system.platforms import host
from ..system.wording import Advice, Call, Choice, Named, joined_words
from .input_options import flag_of
from .suggesting import Parser, nearest


def message_for(error: CqsaError, parser: Parser, arguments: Namespace) -> str:
    """Return the message of ``error`` on one line, with the options of the command, and a suggestion for a typo."""
    if isinstance(error, ArgumentError) and error.argument == "bandwidth":  # two options give this argument
        option = "gaussian" if getattr(arguments, "gaussian", None) is not None else "laplacian"
        error = error.renamed(option)
    if isinstance(error, ArgumentError) and _comes_from_input_file(error.argument, arguments):
        error = _input_file_error(arguments) or error
    message = one_line(error.phrase.spelled(spelling_of(parser, arguments.command)))
    if not isinstance(error, ArgumentError):
        return message
    typed = getattr(arguments, error.argument, None)
    usual_values = parser.commands[arguments.command].words.get(error.argument, ())
    suggestion = nearest(typed, usual_values) if isinstance(typed, str) else None
    return message if suggestion is None else f"{message} Did you mean {suggestion}?"


def _comes_from_input_file(name: str, arguments: Namespace) -> bool:
    """Whether the input ``name`` was looked for in the input file, because no option names it."""
    return name in getattr(arguments, "arrays", ()) and not getattr(arguments, name) and bool(arguments.input)


def _input_file_error(arguments: Namespace) -> ArgumentError | None:
    """Return the error for an input file that is one array, or that is followed by a name; None for other files."""
    from .. import files  # slow to import
    from ..storage import split_reference
    from .grid_inputs import has_grid

    missing = [name for name in arguments.arrays if not getattr(arguments, name)]
    with suppress(CqsaError):
        if has_grid(arguments):  # a grid is meant to be one array
            return None
        path, name = split_reference(arguments.input)
        for reference in (arguments.input, path):
            if _is_single_array(reference):
                return _single_array_error(reference, missing)
        try:
            files.open(arguments.input)
        except ArgumentError as error:
            if name is not None:
                return error.renamed("input").with_remedy(f"{error.remedy} {_file_advice(path, missing)}")
    return None


def _is_single_array(reference: str) -> bool:
    from .. import files
    from ..storage import DiskArray

    with suppress(CqsaError):
        return isinstance(files.open(reference), DiskArray)
    return False


def _file_advice(path: str, missing: list[str]) -> str:
    names = joined_words([f"/{name}" for name in missing])
    example = f"{flag_of(missing[0])} {host.quote(f'{path}:/NAME')}"
    return f"To read {names}, pass the file alone. Name any other array by its option, such as {example}"


def _single_array_error(reference: str, missing: list[str]) -> ArgumentError:
    array = host.quote(reference)
    options = " ".join(f"{flag_of(name)} {array if name in ('q', 'k', 'v') else 'FILE'}" for name in missing)
    expected = f"a file with {', '.join(f'/{name}' for name in missing)}"
    remedy = f"Name each input by its option instead, such as {options}"
    sentence = f"{reference} holds a single array, but the command needs {joined_words(missing)}"
    return ArgumentError("input", f"{reference}, which is a single array", expected, remedy, sentence=sentence)


def spelling_of(parser: Parser, command: str) -> Callable[[Named], str]:
    """Return the function that writes settings and calls as options for the user of ``cqsa command``.

    An option of another subcommand is written with the name of that subcommand. A setting that is no option is written
    as in Python.
    """
    commands = parser.commands

    def spell(named: Named) -> str:
        if isinstance(named, Advice):
            return named.command
        if isinstance(named, Call):
            return _call(commands[named.name], named)
        if action := _action_of(commands[command], named):
            return _option(action, named)
        for other, options in commands.items():
            if action := _action_of(options, named):
                return named.name if named.value is None else f"cqsa {other} {_option(action, named)}"
        return str(named)

    return spell


def _call(parser: Parser, call: Call) -> str:
    words = [parser.prog]
    if call.path is not None:
        words.append(host.quote(call.path))
    for choice in call.settings:
        if action := _action_of(parser, choice):
            words.append(_option(action, choice))
    return " ".join(words)


def _action_of(parser: Parser, choice: Choice) -> Action | None:
    return next((action for action in parser.actions if action.dest == choice.name), None)


def _option(action: Action, choice: Choice) -> str:
    if not action.option_strings:
        return choice.name
    name = next(flag for flag in action.option_strings if flag.startswith("--"))
    if choice.value is None or action.nargs == 0:
        return name
    if choice.value is ...:
        return f"{name} {action.metavar}"
    value = str(choice.value)
    if isinstance(choice.value, bool):
        value = "on" if choice.value else "off"
    return f"{name} {host.quote(value)}"
