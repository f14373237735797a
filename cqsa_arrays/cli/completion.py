"""Shell completion scripts, generated from the parser. They do not start Python when they complete a word."""

from __future__ import annotations

from collections.abc import Iterator

from .suggesting import Parser

_BASH = """\
# bash completion of cqsa; made by "cqsa completion bash".
_cqsa() {{
    local current=${{COMP_WORDS[COMP_CWORD]}} previous=${{COMP_WORDS[COMP_CWORD-1]}} words=
    if [[ $COMP_CWORD == 1 ]]; then
        words="{commands} --help --version"
    else
        case "${{COMP_WORDS[1]}} $previous" in
{choices}
        esac
        if [[ -z $words && $current == -* ]]; then
            case "${{COMP_WORDS[1]}}" in
{options}
            esac
        fi
    fi
    if [[ -n $words ]]; then
        COMPREPLY=($(compgen -W "$words" -- "$current"))
    else
        compopt -o filenames 2> /dev/null
        COMPREPLY=($(compgen -f -- "$current"))
    fi
}}
complete -F _cqsa cqsa
"""

# zsh can run completion functions of bash.
_ZSH = '# zsh completion of cqsa; made by "cqsa completion zsh".\nautoload -U +X bashcompinit && bashcompinit\n'


def script(parser: Parser, shell: str) -> str:
    """Return the completion script for ``shell``: bash, zsh or fish."""
    commands = parser.commands
    if shell == "fish":
        return "\n".join(_fish(commands)) + "\n"
    bash = _BASH.format(
        commands=" ".join(commands),
        choices="\n".join(_bash_choices(commands)),
        options="\n".join(_bash_options(commands)),
    )
    if shell == "zsh":
        _heading, _, body = bash.partition("\n")
        return _ZSH + body
    return bash


def _bash_options(commands: dict[str, Parser]) -> Iterator[str]:
    """Yield a line of the ``case`` statement for every command, with the names of its options."""
    for command, parser in commands.items():
        names = [name for action in parser.actions for name in action.option_strings]
        yield f'                {command}) words="{" ".join(names)}" ;;'


def _bash_choices(commands: dict[str, Parser]) -> Iterator[str]:
    """Yield a line of the ``case`` statement for every option or argument with known values."""
    for command, parser in commands.items():
        for action in parser.actions:
            words = parser.words[action.dest]
            if not words:
                continue
            for name in action.option_strings or [command]:  # a positional argument follows the command
                yield f'            "{command} {name}") words="{" ".join(words)}" ;;'


def _fish(commands: dict[str, Parser]) -> Iterator[str]:
    yield '# fish completion of cqsa; made by "cqsa completion fish".'
    yield f"complete -c cqsa -n __fish_use_subcommand -f -a '{' '.join(commands)}'"
    for command, parser in commands.items():
        prefix = f"complete -c cqsa -n '__fish_seen_subcommand_from {command}'"
        for action in parser.actions:
            words = parser.words[action.dest]
            choices = f" -f -a '{' '.join(words)}'" if words else ""
            needs_value = "" if action.nargs == 0 or not action.option_strings else " -r"
            for name in action.option_strings:
                flag = f"-l {name[2:]}" if name.startswith("--") else f"-s {name[1:]}"
                yield f"{prefix} {flag}{needs_value}{choices} -d {_quoted(action.help or '')}"
            if choices and not action.option_strings:
                yield f"{prefix}{choices}"


def _quoted(text: str) -> str:
    escaped = text.replace("\\", "\\\\").replace("'", "\\'")
    return f"'{escaped}'"
