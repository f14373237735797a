"""The command: what it prints as text and as JSON, its exit codes, its progress, and how it ends when it is stopped."""

from __future__ import annotations

import json
import os
import re
import signal
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import fields
from pathlib import Path

import h5py
import numpy as np
import pytest
from support.command_line import environment, run_without_trial, without_compiler_notices
from support.systems import needs_linux

from cqsa_arrays import Options, alibi, attention, causal, lengths, relative_bias, segments, window
from cqsa_arrays.durable import status
from cqsa_arrays.engine import RunReport
from cqsa_arrays.verification.api import verify

COMMAND = [sys.executable, "-c", "import sys; from cqsa_arrays.cli import main; sys.exit(main())"]


@pytest.fixture(scope="module")
def made(tmp_path_factory) -> Path:
    """A folder with in.h5 and its attention out.h5."""
    folder = tmp_path_factory.mktemp("made")
    q, k, v = np.random.default_rng(0).standard_normal((3, 2, 500, 16)).astype("f4")
    with h5py.File(folder / "in.h5", "w") as file:
        file["q"], file["k"], file["v"] = q, k, v
    inputs = [f"{folder}/in.h5:/{name}" for name in "qkv"]
    attention(*inputs, causal=True, out=folder / "out.h5")
    return folder


@pytest.fixture
def command(capsys, monkeypatch, made):
    """``command("info in.h5")`` in the folder of ``made``."""
    monkeypatch.chdir(made)
    return lambda line: run_without_trial(capsys, *line.split())


# ---- what each subcommand prints


def test_attend_says_what_it_did_and_how_to_check_it(command):
    done = command("attend in.h5 -o one.h5 --memory 8MiB --causal --dtype float16 --threads 1")
    assert (done.code, done.err) == (0, "")
    first, second, third = done.out.splitlines()
    assert first == "one.h5: /out hnd(2, 500, 16) float16, and /lse"
    assert re.fullmatch(
        r"[\d.]+ s, [\d.]+ GFLOP/s, \w+ cover, 1 task, read [\d.]+ \wiB of inputs,"
        r" moved .* of partial results, used at most .* of memory on cpu",
        second,
    )
    assert third == "check it: cqsa verify one.h5"
    assert command(third.removeprefix("check it: cqsa ")).code == 0


def test_attend_quiet_prints_nothing(command):
    done = command("attend in.h5 -o quiet.h5 --quiet")
    assert (done.code, done.out, done.err) == (0, "", "")
    assert Path("quiet.h5").exists()


def test_attend_json_holds_the_plan_and_what_was_moved(command):
    done = command("attend in.h5 -o json.h5 --json --cover rectangular --offset 7")
    found = json.loads(done.out)
    assert done.code == 0
    assert set(found) == {"out", "plan", *(field.name for field in fields(RunReport))}
    assert found["out"] == "json.h5"
    assert found["input_read_bytes"] >= 3 * 2 * 500 * 16 * 4
    assert found["plan"]["chosen"]["cover"] == "rectangular"
    assert found["plan"]["problem"]["mask"] == {"kind": "causal", "offset": 7}


def test_attend_takes_each_input_from_its_own_file(command):
    done = command("attend in.h5 -o own.h5 --q in.h5:/v --k in.h5:/v --v in.h5:/q")
    assert done.code == 0
    with h5py.File("in.h5") as inputs, h5py.File("own.h5") as out:
        q, v = inputs["q"][...], inputs["v"][...]
        assert np.allclose(out["out"][...], attention(v, v, q), atol=1e-6)


@pytest.mark.parametrize(("words", "widths"), [("20,0", (20, 0)), ("all,5 --offset -3", (None, 5, -3))])
def test_a_window(command, words, widths):
    assert command(f"attend in.h5 -o window.h5 --overwrite --window {words}").code == 0
    left, right, *offset = widths
    with h5py.File("in.h5") as inputs, h5py.File("window.h5") as out:
        q, k, v = (inputs[name][...] for name in "qkv")
        expected = attention(q, k, v, mask=window(left, right, offset=sum(offset)))
        assert np.allclose(out["out"][...], expected, atol=1e-6)
    assert command("verify window.h5").code == 0


def test_padded_and_packed_sequences(command):
    ids = np.repeat([3, 1, 2], [200, 100, 200])
    with h5py.File("ids.h5", "w") as file:
        file["ids"], file["lengths"] = ids, [450]
    options = "--segments ids.h5:/ids --lengths ids.h5:/lengths --causal"
    assert command(f"attend in.h5 -o masked.h5 --overwrite {options}").code == 0
    with h5py.File("in.h5") as inputs, h5py.File("masked.h5") as out:
        expected = attention(*(inputs[name][...] for name in "qkv"), mask=segments(ids) & lengths(450) & causal())
        assert np.allclose(out["out"][...], expected, atol=1e-6)
    assert command("verify masked.h5").code == 0
    for options, says in {
        "--lengths 600": "mask: it was made for at least 600 keys, but the inputs have 500",
        "--lengths 1.5": "expected whole numbers",
        "--lengths 5,5": "mask: it was made for 2 batch entries, but the inputs have 1",
        "--segments in.h5:/ids": "--segments: in.h5 has no dataset /ids",
        "--segments in.h5:/q": "--segments: found an array of float32; expected integers",
        "--key-segments ids.h5:/ids": "--key-segments: it needs --segments",
    }.items():
        done = command(f"attend in.h5 -o refused.h5 {options}")
        assert done.code == 2
        assert says in done.err
        assert not Path("refused.h5").exists()


def test_biases(command):
    table = np.random.default_rng(0).standard_normal((2, 65))
    bias = np.random.default_rng(1).standard_normal((1, 500, 500)).astype("f4")
    with h5py.File("table.h5", "w") as file:
        file["table"], file["bias"], file["seen"] = table, bias, bias > 0
    with h5py.File("in.h5") as inputs:
        q, k, v = (inputs[name][...] for name in "qkv")
    for options, call in {
        "--alibi 0.5,0.1 --window 99,99 --offset 3": {"bias": alibi([0.5, 0.1], 3), "mask": window(99, 99, offset=3)},
        "--alibi 0.25 --offset -7": {"bias": alibi(0.25, -7)},
        "--alibi 0.25 --offset -7 --causal": {"bias": alibi(0.25, -7), "mask": causal(-7)},
        "--relative-bias table.h5:/table --causal": {"bias": relative_bias(table), "causal": True},
        "--bias table.h5:/bias --window 99,0": {"bias": bias, "mask": window(99, 0)},
        "--alibi 1 --relative-bias table.h5:/table --bias table.h5:/bias": {
            "bias": alibi(1) + relative_bias(table) + bias
        },
        "--mask table.h5:/seen": {"mask": bias > 0},
        "--mask table.h5:/seen --causal": {"mask": bias > 0, "causal": True},
        "--mask table.h5:/seen --causal --window 9,9 --offset 3": {"mask": (bias > 0) & window(9, 0, offset=3)},
        "--mask table.h5:/seen --alibi 0.5 --offset 3": {"mask": bias > 0, "bias": alibi(0.5, 3)},
    }.items():
        assert command(f"attend in.h5 -o biased.h5 --overwrite {options}").code == 0
        with h5py.File("biased.h5") as out:
            assert np.allclose(out["out"][...], attention(q, k, v, **call), atol=1e-6)
        assert command("verify biased.h5 --rows 8").code == 0
    for options, says in {
        "--alibi 1,2,3": "bias: it is for 3 heads, but q has 2",
        "--alibi x": "expected numbers, such as 0.5,0.25",
        "--alibi nan": "--alibi: it contains NaN",
        "--bias table.h5:/table": "--bias: its shape (2, 65) does not broadcast",
        "--mask table.h5:/bias": "--mask: found float32 elements; expected booleans",
        "--relative-bias in.h5:/q": "--relative-bias: found an array of shape (2, 500, 16)",
    }.items():
        done = command(f"attend in.h5 -o refused.h5 {options}")
        assert done.code == 2
        assert says in done.err
        assert not Path("refused.h5").exists()


def test_plan_shows_its_table_and_writes_nothing(command):
    before = sorted(os.listdir())
    done = command("plan in.h5 --memory 4MiB --threads 2 --causal")
    assert (done.code, done.err) == (0, "")
    for words in ("plan ", "causal, offset 0", "memory\n", "kernel scratch", "of 4 MiB (memory='4MiB')", "cost"):
        assert words in done.out
    assert sorted(os.listdir()) == before


def test_plan_json_is_the_plan(command):
    found = json.loads(command("plan in.h5 --memory 4MiB --threads 2 --chunks 3 --cover cqs --json").out)
    keys = {
        "identity", "device", "kernel", "problem", "budget", "memory_bytes", "flops", "reason", "chosen", "alternative",
        "durability", "lanes", "arithmetic", "expected_s", "rate_is_estimate", "rate_source", "device_reason", "reads",
    }  # fmt: skip
    assert set(found) == {*keys, "pairs"}
    assert 0 < found["expected_s"] < 60
    assert found["budget"]["memory_bytes"] == 4 << 20
    assert found["memory_bytes"] == sum(term["size_bytes"] for term in found["chosen"]["terms"])
    assert (found["chosen"]["cover"], found["chosen"]["query_parts"]) == ("cqs", 3)
    assert found["flops"] == 2 * 32 * 2 * 500 * 500


def test_verify_reports_errors_rows_and_seed(command):
    done = command("verify out.h5 --rows 10 --seed 3")
    assert done.code == 0
    assert re.match(
        r"PASSED: relative Frobenius error \S+ \(tolerance 2e-06\) over 20 rows, sampled with seed 3", done.out
    )
    for words in ("worst row", "worst element", "0 NaN, 0 inf", "log-sum-exp"):
        assert words in done.out
    assert "unlike the reference (counted only in the rows that were checked)" in done.out
    assert "unlike the reference\n" in command("verify out.h5 --rows all").out


def test_verify_json_and_all_rows(command):
    found = json.loads(command("verify out.h5 --rows all --json").out)
    keys = {
        "passed", "frobenius", "worst_row", "worst_element", "nans", "infs", "mismatches", "rows", "tolerance", "lse",
        "seed", "verdict", "inherent", "undetermined", "arithmetic", "excused", "coverage",
    }  # fmt: skip
    assert set(found) == keys
    assert (found["passed"], found["rows"], found["seed"]) == (True, 1000, None)


def test_compare_tells_equal_from_different(command):
    itself = command("compare out.h5 ./out.h5")
    assert (itself.code, "compared with itself" in itself.err) == (2, True)
    assert command("convert out.h5:/out -o copy.npy --overwrite").code == 0
    same, other = command("compare out.h5:/out copy.npy --json"), command("compare out.h5:/out in.h5:/q")
    assert (same.code, json.loads(same.out)["frobenius"]) == (0, 0.0)
    assert other.code == 1
    assert other.out.startswith("FAILED: relative Frobenius error")
    assert command("compare out.h5:/out in.h5:/q --tolerance 9").code == 0


def test_compare_against_a_device_refuses_a_tolerance(command):
    plain = command("compare out.h5 --against cpu")
    strict = command("compare out.h5 --against cpu --tolerance 1e-12")
    assert (plain.code, plain.err) == (0, "")
    assert (strict.code, strict.out) == (2, "")
    assert command(strict.err.partition("run: cqsa ")[2]).code == 1  # the advice applies the tolerance


@pytest.mark.parametrize(
    ("options", "budget"), [("", "8MiB"), ("--device cpu", None), ("--device cpu --memory 16MiB", "16MiB")]
)
def test_resume_keeps_the_budget_unless_a_device_is_named(command, tmp_path, options, budget):
    """A budget of None is the default of the device."""
    memory = "" if budget is None else f"--memory {budget}"
    expected = json.loads(command(f"plan in.h5 --device cpu {memory} --json").out)["budget"]
    out = tmp_path / "job.h5"
    assert command(f"attend in.h5 -o {out} --device cpu --memory 8MiB --prepare").code == 0
    resumed = json.loads(command(f"resume {out} {options} --json").out)["plan"]["budget"]
    assert resumed["memory_bytes"] == expected["memory_bytes"]


def test_info_lists_the_data_sets(command):
    text = command("info out.h5")
    assert (text.code, text.err) == (0, "")
    assert re.search(r"^/out +2 x 500 x 16 +hnd +float32 +contiguous", text.out, re.MULTILINE)
    found = json.loads(command("info out.h5 --json").out)
    assert set(found) == {"path", "size_bytes", "datasets", "attributes", "reading"}
    assert [one["name"] for one in found["datasets"]] == ["/lse", "/out"]
    assert found["size_bytes"] == os.path.getsize("out.h5")


def test_make_writes_what_info_then_shows(command):
    done = command("make small.h5 --tokens 300 --heads 2 --key-tokens 200 --value-dim 8 --dtype float16 --layout nhd")
    assert (done.code, done.err) == (0, "")
    assert command("info small.h5").out.startswith(done.out)
    assert re.search(r"^/v +200 x 2 x 8 +nhd +float16 +contiguous", done.out, re.MULTILINE)
    chunked = command("make chunked.h5 --tokens 300 --chunk-tokens 100 --compression gzip --json")
    assert {one["kind"] for one in json.loads(chunked.out)["datasets"]} == {"chunked"}
    again = command("make small.h5 --tokens 300 --overwrite")
    assert (again.code, command("attend small.h5 -o made.h5").code, command("verify made.h5").code) == (0, 0, 0)


def test_query_heads_share_key_heads(command):
    done = command("make grouped.h5 --tokens 300 --heads 6 --key-heads 2 --head-dim 8")
    assert re.search(r"^/q +1 x 6 x 300 x 8 .*^/v +1 x 2 x 300 x 8 ", done.out, re.MULTILINE | re.DOTALL), done.out
    assert "heads 6, key heads 2, queries 300" in command("plan grouped.h5").out
    assert command("attend grouped.h5 -o shared.h5 --causal").code == 0
    assert command("verify shared.h5").code == 0
    assert command("compare shared.h5 --against cpu").code == 0


def test_overwrite_replaces_an_output(command):
    assert command("attend in.h5 -o twice.h5").code == 0
    first = Path("twice.h5").stat().st_ino
    again = command("attend in.h5 -o twice.h5")
    assert (again.code, "nothing to compute" in again.out) == (0, True)
    assert command("attend in.h5 -o twice.h5 --causal").code == 2
    assert Path("twice.h5").stat().st_ino == first
    assert command("attend in.h5 -o twice.h5 --overwrite --causal").code == 0
    assert command("compare twice.h5:/out out.h5:/out --tolerance 0").code == 0


@pytest.mark.parametrize("name", ["", "attend ", "plan ", "verify ", "compare ", "make ", "info ", "demo "])
def test_help_of_each_command(command, name):
    done = command(f"{name}--help")
    assert done.code == 0
    assert done.out.startswith(f"usage: cqsa {name}".rstrip())
    assert ("--json" in done.out) == bool(name)


def test_version(command):
    done = command("--version")
    assert (done.code, done.out.split()[0]) == (0, "cqsa_arrays")


# ---- a wrong output is found


def test_verify_fails_on_one_wrong_element(command):
    assert command("attend in.h5 -o wrong.h5").code == 0
    row = 0  # the first row is in every sample
    with h5py.File("wrong.h5", "r+") as file:
        file["out"][1, row, 5] += 0.01
    done = command("verify wrong.h5 --rows 4 --json")
    found = json.loads(done.out)
    assert (done.code, found["passed"]) == (1, False)
    assert found["worst_element"]["index"] == [0, 1, row, 5]
    assert not verify("wrong.h5", rows=4).passed


def test_verify_fails_on_a_wrong_log_sum_exp(command):
    assert command("attend in.h5 -o lse.h5").code == 0
    with h5py.File("lse.h5", "r+") as file:
        file["lse"][0, 499] += 0.001
    done = command("verify lse.h5 --rows 4")
    assert (done.code, done.out[:6]) == (1, "FAILED")


def test_verify_refuses_inputs_that_have_changed(command):
    assert command("make moving.h5 --tokens 200").code == 0
    assert command("attend moving.h5 -o moved.h5").code == 0
    assert command("make moving.h5 --tokens 200 --seed 1 --overwrite").code == 0
    done = command("verify moved.h5")
    assert done.code == 2
    assert "moving.h5:/q has changed since" in done.err


# ---- as a process: terminals, pipes, signals


def start(folder: Path, *words: object, program: list[str] = COMMAND, **streams: object) -> subprocess.Popen[bytes]:
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "env": environment(), **streams}
    return subprocess.Popen([*program, *map(str, words)], cwd=folder, **streams)


@pytest.mark.slow
def test_no_progress_where_there_is_no_terminal(made):
    for words in (("attend", "in.h5", "-o", "silent.h5"), ("make", "silent_in.h5", "--tokens", 5000)):
        out, err = start(made, *words).communicate()
        assert out
        assert err == b""


def on_a_terminal(folder: Path, *words: object) -> str:
    """What the command writes to standard error where that is a terminal."""
    termios = pytest.importorskip("termios", reason="Windows lacks pseudo-terminals")
    pty = pytest.importorskip("pty", reason="Windows lacks pseudo-terminals")
    fcntl = pytest.importorskip("fcntl", reason="Windows lacks pseudo-terminals")
    ours, theirs = pty.openpty()
    fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("4H", 24, 100, 0, 0))  # rows and columns
    process = start(folder, *words, stderr=theirs)
    os.close(theirs)
    shown = b""
    try:
        while block := os.read(ours, 4096):
            shown += block
    except OSError:  # how Linux says that the other side has closed
        pass
    os.close(ours)
    assert process.wait() == 0
    process.stdout.close()
    return shown.decode()


@pytest.mark.slow
def test_a_terminal_gets_a_bar_with_rate_and_time_left(made):
    shown = on_a_terminal(made, "attend", "in.h5", "-o", "shown.h5")
    assert re.search(r"attend: 100%\|.*\| [\d.]+M/[\d.]+MFLOP \[\d\d:\d\d<\d\d:\d\d, .*FLOP/s\]", shown), shown
    assert "attend" not in on_a_terminal(made, "attend", "in.h5", "-o", "quieter.h5", "--quiet")


@pytest.mark.slow
@pytest.mark.parametrize("words", [["info", "in.h5"], ["verify", "out.h5", "--json"]])
def test_nobody_reads_the_output(made, words):
    """As in ``cqsa info x | head -1`` where head is quicker: no traceback, and not the code of success."""
    read, write = os.pipe()
    os.close(read)
    process = start(made, *words, stdout=write)
    os.close(write)
    assert (process.communicate()[1], process.returncode) == (b"", 141)


@pytest.mark.slow
def test_a_reader_that_wants_one_line(made):
    line = f"{subprocess.list2cmdline(COMMAND)} info in.h5 | head -1"
    done = subprocess.run(line, shell=True, cwd=made, env=environment(), capture_output=True, check=True)
    assert done.stdout.startswith(b"in.h5, ")
    assert done.stderr == b""


RESUME_HINT = "; committed work is kept, so continue with: cqsa resume out.h5\n"
# The command gets the signal in its first argument after its first part. It prints how many parts it has computed.
SIGNALLED = """
import signal, sys
from cqsa_arrays.cli import main
from cqsa_arrays.durable.workers.checkpoint import LaneCheckpoint

done, number, parts = LaneCheckpoint.done, int(sys.argv.pop(1)), []

def signalling(self, work):
    done(self, work)
    if work.step is not None:
        parts.append(work)
        if len(parts) == 1:
            signal.raise_signal(number)

LaneCheckpoint.done = signalling
code = main()
print(len(parts))
sys.exit(code)
"""


def start_signalled(folder: Path, number: int, tokens: int, *flags: object) -> subprocess.Popen[bytes]:
    with h5py.File(folder / "in.h5", "w") as file:
        file["q"] = file["k"] = file["v"] = np.ones((4, tokens, 32), "f4")
    program, words = [sys.executable, "-c", SIGNALLED, str(int(number))], ("attend", "in.h5", "-o", "out.h5")
    return start(folder, *words, "--threads", 2, *flags, program=program, env=environment(TMPDIR=str(folder)))


@pytest.mark.parametrize(
    ("number", "code", "says", "flags"),
    [
        (signal.SIGINT, 130, "cqsa attend: interrupted" + RESUME_HINT, []),
        pytest.param(
            signal.SIGTERM, 143, "cqsa attend: terminated" + RESUME_HINT,
            ["--cover", "cqs", "--chunks", 7, "--memory", "16MiB"], marks=pytest.mark.slow,
        ),
    ],
    ids=["Ctrl-C", "SIGTERM, on disk"],
)  # fmt: skip
def test_stopped_by_a_signal_what_is_done_is_kept(tmp_path, number, code, says, flags):
    process = start_signalled(tmp_path, number, 60_000, *flags)
    parts, err = process.communicate()
    assert without_compiler_notices(err.decode().replace(os.linesep, "\n")) == says
    assert int(parts) == 1
    assert process.returncode == code
    assert sorted(os.listdir(tmp_path)) == ["in.h5", "out.h5.job", "out.h5.part"]
    found = status(str(tmp_path / "out.h5"))
    assert 0 < found.done_pairs < found.pairs
    assert not found.running


@pytest.mark.slow
def test_a_lost_terminal_does_not_stop_what_nohup_started(tmp_path):
    with patch_signal(signal.SIGHUP, signal.SIG_IGN):
        process = start_signalled(tmp_path, signal.SIGHUP, 1000, "--cover", "cqs", "--chunks", 3, "--quiet")
    parts, err = process.communicate()
    assert without_compiler_notices(err.decode()) == ""
    assert int(parts) > 1
    assert process.returncode == 0


@contextmanager
def patch_signal(number: int, handler: object) -> Iterator[None]:
    before = signal.signal(number, handler)
    try:
        yield
    finally:
        signal.signal(number, before)


@pytest.mark.parametrize(
    "call", [pytest.param("posix_fallocate", marks=needs_linux("posix_fallocate")), "fsync", "replace"]
)
def test_interrupted_in_the_system_nothing_is_left(call, command, monkeypatch):
    """Ctrl-C while space is reserved, data go to the disk or the file gets its name: the old output stays."""
    assert command("attend in.h5 -o stays.h5 --overwrite").code == 0
    before = {name: os.stat(name).st_mtime_ns for name in sorted(os.listdir())}

    def interrupted(*arguments: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr(os, call, interrupted)
        done = command("attend in.h5 -o stays.h5 --overwrite")
    assert (done.code, done.out) == (130, "")
    assert {name: os.stat(name).st_mtime_ns for name in before} == before
    if call != "posix_fallocate":  # begun: it goes on
        assert command("attend in.h5 -o stays.h5 --overwrite").code == 0
        assert command("verify stays.h5").code == 0
    assert sorted(os.listdir()) == sorted(before)


def test_a_library_call_shows_progress_only_if_asked(made, capfd):
    attention(*(f"{made}/in.h5:/{name}" for name in "qkv"), options=Options(progress=True))
    assert capfd.readouterr().err == ""
