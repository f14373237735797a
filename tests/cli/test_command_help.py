"""The help of ``cqsa`` and of each command: its groups, defaults, exit codes and examples."""

from __future__ import annotations

import re
import shlex
import shutil
from collections import defaultdict
from pathlib import Path

import h5py
import numpy as np
import pytest
import tifffile
from support.command_line import restored_handlers, run_without_trial

from cqsa_arrays.cli import main, options, texts
from cqsa_arrays.cli.groups import OptionGroup
from cqsa_arrays.cli.main import EXIT_CODES, RUNS_JOBS, UNFINISHED
from cqsa_arrays.cli.parser import build_parser

ALL = list(texts.COMMANDS)
TITLES = [group.value for group in OptionGroup]


@pytest.fixture
def help_of(capsys, monkeypatch):
    """``help_of("attend")`` is the help of that command in a terminal of 80 columns; ``help_of()`` that of cqsa."""
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("NO_COLOR", "1")

    def printed(*command: str) -> str:
        done = run_without_trial(capsys, *command, "--help")
        assert (done.code, done.err) == (0, "")
        return done.out

    return printed


def sections(text: str) -> dict[str, str]:
    """Return the indented lines under each title of a help text."""
    return dict(re.findall(r"(?m)^(\w.*):\n((?:  .*\n)+)", text))


def entries(section: str) -> list[str]:
    """Return the first word of each entry of a section: a command, an option or an exit code."""
    return re.findall(r"(?m)^  ([^\s,]+)", section)


def test_every_command_is_listed_in_one_group(help_of) -> None:
    shown = sections(help_of())
    listed = {title: entries(shown[title]) for title in texts.COMMAND_GROUPS}
    assert list(shown)[: len(listed)] == list(listed)
    names = [name for group in listed.values() for name in group]
    assert names == list(options.COMMANDS)
    assert sorted(names) == sorted(ALL)
    assert names[:3] == ["attend", "plan", "verify"]
    assert listed["other operations"] == list(options.OPERATIONS)
    for name in names:
        assert re.search(rf"(?m)^  {name} +{re.escape(texts.COMMANDS[name].summary)}$", help_of())


@pytest.mark.parametrize("name", ALL)
def test_options_are_listed_in_small_titled_groups(name, help_of) -> None:
    shown = sections(help_of(name))
    *titles, examples, exit_codes = shown
    assert (examples, exit_codes) == ("examples", "exit codes")
    assert titles == [title for title in TITLES if title in titles]
    listed = [entries(shown[title]) for title in titles]
    assert max(map(len, listed)) <= 10
    actions = build_parser().commands[name].actions
    expected = [action.option_strings[0] if action.option_strings else action.metavar for action in actions]
    assert [entry for group in listed for entry in group] == expected


def has_another_meaning(command: str, option) -> bool:
    """Whether a flag means something else in ``command`` than in the commands that compute."""
    released_names = {"make": ("--scale", "--seed"), "compare": ("--rows",), "submit": ("--workers", "--max-time")}
    return option.group is OptionGroup.MOVED or option.names[0] in released_names.get(command, ())


def test_an_option_has_the_same_group_and_text_in_every_command() -> None:
    """Only its default may differ."""
    forms = defaultdict(set)
    for name, command in options.COMMANDS.items():
        for option in command.options:
            if option.names[0].startswith("-") and not has_another_meaning(name, option):
                text = re.sub(r" \((default: .*|required)\)$", "", option.settings["help"])
                forms[option.names[0]].add((option.group, text))
    assert {"--memory", "--device", "--layout", "--dtype", "--quiet", "-o"} <= forms.keys()
    assert {flag: found for flag, found in forms.items() if len(found) > 1} == {}


@pytest.mark.parametrize("name", ["", *ALL])
def test_help_fits_a_terminal_of_80_columns(name, help_of) -> None:
    text = help_of(*name.split())
    assert [line for line in text.splitlines() if len(line) > 80] == []
    usage = text.partition("\n\n")[0]
    assert len(usage.splitlines()) <= 2


@pytest.mark.parametrize("name", ALL)
def test_help_has_a_description_and_examples(name, help_of) -> None:
    text = help_of(name)
    assert " ".join(texts.COMMANDS[name].description.split()) in " ".join(text.split())
    assert f"cqsa {name}" in sections(text)["examples"]


@pytest.mark.parametrize("name", ALL)
def test_every_option_with_a_value_says_its_default(name) -> None:
    for action in build_parser().commands[name].actions:
        assert action.help
        if action.option_strings and action.nargs != 0:
            assert "default: " in action.help or "(required)" in action.help, action.option_strings
            if isinstance(action.default, (int, float)):
                assert f"(default: {action.default:g})" in action.help


def test_the_first_help_lists_every_exit_code(help_of) -> None:
    codes = {*EXIT_CODES.values(), UNFINISHED, *texts.COMMON_EXIT_CODES}
    assert entries(sections(help_of())["exit codes"]) == [str(code) for code in sorted(codes)]


@pytest.mark.parametrize("name", ALL)
def test_a_command_lists_the_exit_codes_that_it_can_return(name, help_of) -> None:
    checks = ("verify", "compare", "demo")
    check_a_gpu = set(RUNS_JOBS) - {"lane"}
    commands_of_code = {1: (*checks, *check_a_gpu, "doctor"), 3: RUNS_JOBS, 4: checks, 5: ("lane",)}
    codes = [0, 2, 130, 141, 143, *(code for code, commands in commands_of_code.items() if name in commands)]
    assert entries(sections(help_of(name))["exit codes"]) == [str(code) for code in sorted(codes)]


def test_submit_accepts_the_names_of_other_commands_and_of_slurm() -> None:
    parse = build_parser().parse_args
    ours = parse(["submit", "out.h5", "--slurm", "--workers", "3", "--max-time", "1h"])
    assert (ours.tasks, ours.time_s) == (3, 3600)
    assert parse(["submit", "out.h5", "--slurm", "--tasks", "3", "--time", "1h"]) == ours


# ---- examples


def example_lines(examples: str) -> list[list[str]]:
    """Return the arguments of each example that is a plain call of ``cqsa``."""
    lines = [shlex.split(line, comments=True) for line in examples.splitlines()]
    return [words[1:] for words in lines if words[:1] == ["cqsa"]]


@pytest.mark.parametrize("name", ALL)
def test_examples_parse(name) -> None:
    parser = build_parser()
    lines = [
        words[: words.index(">")] if ">" in words else words for words in example_lines(texts.COMMANDS[name].examples)
    ]
    assert name in [parser.parse_args(words).command for words in lines]


@pytest.fixture(scope="module")
def example_files(tmp_path_factory) -> Path:
    """A folder with small versions of the files that the examples read."""
    folder = tmp_path_factory.mktemp("examples")
    arrays = dict(zip("qkv", np.random.default_rng(0).standard_normal((3, 200, 8), "float32"), strict=True))
    with pytest.MonkeyPatch.context() as patched, restored_handlers():
        patched.chdir(folder)
        for path in ("qkv.h5", "part-0.h5", "part-1.h5"):
            with h5py.File(path, "w") as file:
                file.update(arrays)
        with h5py.File("qkv.mat", "w") as file:
            file.update({name: array.T for name, array in arrays.items()})
        for name, array in {**arrays, "grad": arrays["v"]}.items():
            np.save(f"{name}.npy", array)
        for array in arrays.values():
            tifffile.imwrite("stack.tif", array, append=True)
        shutil.copy("qkv.h5", "moved.h5")
        for out in ("out.h5", "gpu.h5", "cpu.h5"):
            assert main(["attend", "qkv.h5", "-o", out, "--device", "cpu"]) == 0
        assert main(["attend", "part-*.h5", "-o", "unfinished.h5", "--lanes", "2", "--prepare"]) == 0
        assert main(["lane", "unfinished.h5"]) == 0
    return folder


# The examples of demo and doctor take minutes, and those of completion change the user's shell.
RUNNABLE = {
    name: text.examples for name, text in texts.COMMANDS.items() if name not in ("demo", "doctor", "completion")
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["cqsa", *RUNNABLE])
def test_examples_run(name, example_files, tmp_path, monkeypatch, capsys) -> None:
    if name == "plot":
        pytest.importorskip("matplotlib")
    if name in RUNNABLE:  # the examples of cqsa itself start from nothing
        shutil.copytree(example_files, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    for words in example_lines(RUNNABLE.get(name, texts.EXAMPLES)):
        is_redirected = ">" in words
        done = run_without_trial(capsys, *(words[:-2] if is_redirected else words))
        assert done.code == 0, (words, done)
        if is_redirected:
            Path(words[-1]).write_text(done.out, encoding="utf-8")
