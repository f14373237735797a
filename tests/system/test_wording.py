"""Messages name settings that Python and the command line each write in their own way."""

from __future__ import annotations

import ast
import pickle
import re
from argparse import Namespace
from pathlib import Path

import pytest
from support.systems import IS_WINDOWS

import cqsa_arrays as cqsa
from cqsa_arrays.calls.advice.gaps import FILL_ADVICE
from cqsa_arrays.cli.parser import build_parser
from cqsa_arrays.cli.spelling import message_for, spelling_of
from cqsa_arrays.storage.grids.missing import CHANNELS_ADVICE
from cqsa_arrays.storage.sources.disk_allowance import SCRATCH_ADVICE
from cqsa_arrays.system.errors import START_OVER, DeviceMemoryError, JobStopped, MissingArrayError
from cqsa_arrays.system.wording import Call, Choice, Phrase

PACKAGE = Path(cqsa.__file__).parent
NAMED = [
    (Choice("memory"), "memory", "--memory"),
    (Choice("memory", "2GiB"), "memory='2GiB'", "--memory 2GiB"),
    (Choice("memory", 4096), "memory=4096", "--memory 4096"),
    (Choice("out", "my file.h5"), "out='my file.h5'", "--out 'my file.h5'"),
    (Choice("overwrite", True, rare=True), "Options(overwrite=True)", "--overwrite"),
    (Choice("scratch", ..., rare=True), "Options(scratch=...)", "--scratch DIR"),
    (Choice("checkpoint"), "checkpoint", "--checkpoint"),
    (Choice("tolerance", ...), "tolerance=...", "cqsa verify --tolerance X"),
    (Choice("chunks", 1), "chunks=1", "--chunks 1"),
    (Choice("layout", False), "layout=False", "--layout off"),
    (Choice("nothing", 3), "nothing=3", "nothing=3"),
    (Call("verify"), "cqsa.verify", "cqsa verify"),
    (Call("resume", "o.h5", (Choice("device", "cpu"),)),
     "cqsa.resume('o.h5', device='cpu')", "cqsa resume o.h5 --device cpu"),
    (Call("status", "a b.h5"), "cqsa.status('a b.h5')", "cqsa status 'a b.h5'"),
    (Phrase.of("Pass ", Choice("device", "cpu"), "."), "Pass device='cpu'.", "Pass --device cpu."),
    (START_OVER, "Start the job over with Options(restart=True).", "Start the job over with --restart."),
]  # fmt: skip


@pytest.mark.parametrize(("named", "python", "command"), NAMED, ids=[case[1] for case in NAMED])
def test_both_write_it(named, python, command) -> None:
    spell = spelling_of(build_parser(), "attend")
    assert str(named) == python
    if IS_WINDOWS:  # cmd knows only double quotes
        command = command.replace("'", '"')
    assert Phrase.of(named).spelled(spell) == command


def test_an_option_of_another_command_is_named_with_it() -> None:
    spell = spelling_of(build_parser(), "resume")
    assert START_OVER.spelled(spell) == "Start the job over with cqsa attend --restart."


WITH_SENTENCE = cqsa.ArgumentError(
    "chunks", 3, "none", "Leave it out.", sentence=Phrase.of("it does not suit ", Choice("cover", "rectangular"))
)
ERRORS = [
    cqsa.ArgumentError("out", "out.h5", "a new file", Phrase.of("Or ", Choice("overwrite", True, rare=True), ".")),
    cqsa.ArgumentError("chunks", 3, Phrase.of("no ", Choice("cover", "cqs")), "Leave it out."),
    WITH_SENTENCE,
    cqsa.BudgetError(Choice("memory"), ": too small. Pass ", Choice("memory", 7), " or more."),
    cqsa.StorageError("damaged. ", START_OVER),
    DeviceMemoryError("too much", 3),
    JobStopped("time"),
]


@pytest.mark.parametrize("error", ERRORS, ids=lambda error: type(error).__name__)
def test_an_error_that_travels_is_still_written_by_both(error) -> None:
    again = pickle.loads(pickle.dumps(error))
    assert type(again) is type(error)
    assert str(again) == str(error)
    assert message_for(again, build_parser(), Namespace(command="attend")) == message_for(
        error, build_parser(), Namespace(command="attend")
    )
    assert getattr(again, "free_bytes", None) == getattr(error, "free_bytes", None)


def test_a_sentence_replaces_the_pattern_but_not_the_attributes() -> None:
    error = WITH_SENTENCE
    assert str(error) == "chunks: it does not suit cover='rectangular'. Leave it out."
    assert (error.argument, error.found, error.expected, error.remedy) == ("chunks", "3", "none", "Leave it out.")
    spelled = message_for(error, build_parser(), Namespace(command="attend"))
    assert spelled == "--chunks: it does not suit --cover rectangular. Leave it out."
    assert pickle.loads(pickle.dumps(error)).args == error.args


def test_a_rebuilt_error_keeps_its_sentence() -> None:
    error = pickle.loads(pickle.dumps(WITH_SENTENCE))
    assert str(error.renamed("parts")) == "parts: it does not suit cover='rectangular'. Leave it out."
    assert error.with_remedy("").args == ("chunks: it does not suit cover='rectangular'.",)
    assert str(MissingArrayError.like(error)) == str(error)
    located = error.located_in("the part a.h5")
    assert str(located).startswith("chunks: in the part a.h5, it does not suit")
    assert located.found == "3 in the part a.h5"


# Of arguments that the command line does not have, and of an attribute in a file.
PYTHON_ALONE = (
    "For an offset, pass mask=cqsa.causal(offset=...).", "both causal=True and mask=",
    "Pass a path, such as out='out.h5', or leave durable out.",
    "Also pass Options(durable=True), and a path as out.", "the array given as out=", ", given as out=",
    "Pass causal=... instead of is_causal.", "Pass mask=... instead of attn_mask.",
    "Store floats, or bfloat16 bits as uint16 with the attribute dtype='bfloat16'.", "Options(",
    "Store floats; if the values are bfloat16, add the attribute dtype='bfloat16'.",
    "Pass out=numpy.empty(shape, ", "Pass options=cqsa.Options(", ", dtype=float)", ", axes=", ", edges=",
    ", dtype=",
    "To choose the weights, pass a score, such as score=cqsa.gaussian(1.0).",
    "To choose the code that the CPU runs, pass options=cqsa.Options(",
    "For causal_upper_left, pass mask=cqsa.causal(). For causal_lower_right, pass mask=cqsa.causal(offset=",
    # The command checks its grids first, and has its own messages for these.
    "Pass cqsa.patches(array, 1), with an array or axes= that give the grid ",
    "Channels, such as the colours of an image, have no entry: name the other axes with axes=.",
    "Options(restart=True, overwrite=True)",  # map_rows has no command
    "If it holds the bits of bfloat16, add the attribute dtype='bfloat16'. Otherwise store it as floats.",
    ", out='points.npy').",  # a command takes no list of names
    "mask=~np.isnan(k).any(axis=-1)", "mask=~np.isnan(bias)",  # each is one half of an Advice
    ", dtype=float).",  # a command takes no table of astropy
)  # fmt: skip
COMMAND_ALONE = (
    # No function converts files.
    "cqsa convert --dtype same",
    "Choose one with --series N, counted from 0, or stack series of equal shape with --series all.",
    "Stack all its files with a quoted pattern, or pass --series 0 to copy only this one.",
    "To leave them out, pass --series ",
    "Please report this with the output of cqsa doctor --check --json.",
    "Please report this with the output of cqsa doctor --check.",
    # Each is the half of an Advice that only commands show.
    "pass --as-matched",
    "pass --as-matched, or use a pattern without it.",
    "Save both with the same names. If they are in the same order, pass --as-matched.",
    "--mask and a flag for each key",
    "--mask",
)
# The command does not spell warnings anew, so these give both spellings.
FOR_BOTH = (FILL_ADVICE, CHANNELS_ADVICE, SCRATCH_ADVICE)


def messages() -> list[tuple[str, str]]:
    """Every text of the package that is not documentation, with where it is."""
    found = []
    for path in sorted(PACKAGE.rglob("*.py")):
        tree = ast.parse(path.read_text(encoding="utf-8"))
        alone = {id(node.value) for node in ast.walk(tree) if isinstance(node, ast.Expr)}
        texts = (node for node in ast.walk(tree) if isinstance(node, ast.Constant) and isinstance(node.value, str))
        name = path.relative_to(PACKAGE).as_posix()
        found += [(f"{name}:{node.lineno}", node.value) for node in texts if id(node) not in alone]
    return found


def test_no_message_writes_a_setting_itself() -> None:
    """It would be wrong for one of the two; the command's own files may write options."""
    parser = build_parser()
    names = {action.dest for command in parser.commands.values() for action in command.actions}
    assert {"memory", "overwrite", "checkpoint", "scratch"} <= names
    python = re.compile(rf"\b({'|'.join(sorted(names | {'follow_links', 'durable'}))})=|\bOptions\(")
    option, commands = re.compile(r"--[a-z]"), re.compile(r"cli/|operations/\w+/command\.py")
    wrong = [
        (place, text)
        for place, text in messages()
        if (python.search(text) or (option.search(text) and not commands.match(place)))
        and text not in (*PYTHON_ALONE, *COMMAND_ALONE, *FOR_BOTH)
        and not place.startswith(("wording.py", "distributed/slurm.py"))  # the latter has a script
    ]
    assert wrong == []


class _EarlierError(cqsa.ArgumentError):
    def __init__(self, argument, found, expected, remedy):
        super().__init__(argument, found, expected, remedy)


def test_a_subclass_without_a_sentence_is_renamed_and_pickled() -> None:
    error = _EarlierError("k", 3, "4", "Mend it.").renamed("v")
    assert str(pickle.loads(pickle.dumps(error))) == "v: found 3; expected 4. Mend it."
