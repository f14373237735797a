"""A bar never changes the outcome of a program, and TQDM_DISABLE turns off the one that nobody asked for."""

import errno
import io
import subprocess
import sys
from contextlib import closing

import pytest
from support.command_line import environment
from support.systems import needs_posix

from cqsa_arrays.engine import progress


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.fixture(autouse=True)
def bars_are_due(monkeypatch):
    monkeypatch.setattr(progress, "DELAY_S", 0.0)
    monkeypatch.setattr(progress, "LINE_S", 0.0)


def show_bars(asked=None):
    for bar in (progress.progress_of_call(asked, 0.0, pairs=1, flops=1), progress.ShareBar("verify", asked)):
        bar.advance(1)
        bar.close()


@pytest.mark.parametrize(("value", "asked", "is_shown"), [("1", None, False), ("0", None, True), ("1", True, True)])
def test_tqdm_disable_silences_the_default_bar(value, asked, is_shown, monkeypatch):
    monkeypatch.setenv("TQDM_DISABLE", value)
    monkeypatch.setattr(sys, "stderr", Terminal())
    show_bars(asked)
    assert bool(sys.stderr.getvalue()) == is_shown


@pytest.mark.parametrize("error", [BlockingIOError(errno.EAGAIN, "busy"), BrokenPipeError(), UnicodeError()])
def test_streams_that_fail_do_not_end_the_call(error, monkeypatch):
    attempts = []

    class Failing(Terminal):
        def write(self, text=None):
            attempts.append(text)
            raise error

        flush = write

    with monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", Failing())
        patch.setattr(sys, "stdout", Failing())
        show_bars()
    assert any("attend: 100%" in text for text in attempts if text)


def test_a_wrapper_of_standard_error_gets_the_bar(monkeypatch):
    class Recorder(Terminal):
        buffer = io.BufferedWriter(io.BytesIO())  # that of the wrapped stream
        encoding = "utf-8"

    monkeypatch.setattr(sys, "stderr", Recorder())
    show_bars()
    assert "attend: 100%" in sys.stderr.getvalue()


def test_a_width_that_the_user_has_set_stays(monkeypatch):
    """tqdm reads its variables at import, so this only shows that the width of the terminal does not replace it."""
    monkeypatch.setenv("TQDM_NCOLS", "40")
    monkeypatch.setattr(sys, "stderr", Terminal())
    with closing(progress._bar_class()(total=1, ncols=40)):
        assert len(sys.stderr.getvalue().strip("\r")) == 40


HANG_UP = """
import io, os, sys, termios
from cqsa_arrays.engine import progress

terminal, own_end = os.openpty()
termios.tcsetwinsize(own_end, (24, 80))
os.dup2(own_end, 2)
if "WRAPPED" in os.environ:
    sys.stderr = io.TextIOWrapper(sys.stderr.buffer, encoding="utf-8")
progress.DELAY_S = progress.LINE_S = 0.0
bar = progress.progress_of_call(None, 0.0, pairs=2, flops=2)
os.close(terminal)
bar.advance(2)
bar.close()
if "WRAPPED" not in os.environ:
    progress.ProgressBar(2, 2).advance(2)  # a command that begins its bar only now writes lines
print(type(bar).__name__)
"""


@needs_posix("pseudo-terminals")
@pytest.mark.parametrize("variable", ["PLAIN", "WRAPPED", "TQDM_ASCII"])
def test_a_program_that_outlives_its_terminal_ends_well(variable):
    env = environment(PYTHONUNBUFFERED="", **{variable: "1"})
    done = subprocess.run([sys.executable, "-c", HANG_UP], env=env, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (0, "ProgressBar\n")
