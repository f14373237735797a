"""The errors that this package raises deliberately. Any other exception is a bug."""

from __future__ import annotations

import threading
from contextlib import AbstractContextManager
from enum import StrEnum
from typing import Any, Self

from .wording import Choice, Phrase

# The advice for a job that cannot continue: alone, and after another remedy.
_RESTART = Choice("restart", True, rare=True)
START_OVER = Phrase.of("Start the job over with ", _RESTART, ".")
OR_START_OVER = Phrase.of("Otherwise, start the job over with ", _RESTART, ".")
# The advice for a full disk, after which a job can continue.
FREE_SPACE = "Free some space, or write to another disk."
# How Python says that it gets no thread: at a limit of the system, and while it ends.
_REFUSED_THREAD = ("can't start new thread", "can't create new thread")


class CqsaError(Exception):
    """Base class of all errors that this package raises deliberately.

    The message is a single line, with unprintable characters escaped. Errors can be pickled and sent between processes.
    """

    def __init__(self, *parts: object) -> None:
        self.phrase = Phrase.of(*parts)  # the command line formats it with its own option names
        super().__init__(str(self.phrase))

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), self.phrase.parts, self.__dict__

    def __str__(self) -> str:
        return one_line(str(self.phrase))


class ArgumentError(CqsaError, ValueError):
    """An argument is invalid. The message names it, says what is wrong, and then what to do.

    Attributes
    ----------
    argument : str
        The name of the argument.
    found, expected : str
        What the call has found, and what it needs instead. The message may say this in other words.
    remedy : str
        What to do. It is empty if there is nothing to add.

    Examples
    --------
    >>> str(ArgumentError("threads", 0, "at least 1", "Leave it out."))
    'threads: found 0; expected at least 1. Leave it out.'
    >>> str(ArgumentError("out", "a read-only array", "a writable one", sentence="the array is read-only"))
    'out: the array is read-only.'
    """

    def __init__(
        self,
        argument: str,
        found: object,
        expected: str | Phrase,
        remedy: str | Phrase = "",
        sentence: str | Phrase | None = None,
    ) -> None:
        # As text, because ``found`` may be an object that cannot be pickled.
        self._phrases = Phrase.of(found), Phrase.of(expected), Phrase.of(remedy)
        self._sentence = sentence  # replaces "found ...; expected ...", where that would read badly
        self.argument = argument
        self.found, self.expected, self.remedy = map(str, self._phrases)
        complaint = Phrase.of("found ", found, "; expected ", expected) if sentence is None else sentence
        super().__init__(Choice(argument), ": ", complaint, ". " if self.remedy else ".", remedy)

    def __reduce__(self) -> tuple[Any, ...]:
        # The sentence is part of the state, because earlier releases, and subclasses made for them, do not take one.
        return type(self), (self.argument, *self._phrases), {**self.__dict__, "args": self.args}

    @classmethod
    def _of_phrases(cls, argument: str, phrases: tuple[Any, Any, Any], sentence: str | Phrase | None) -> Self:
        if sentence is None:
            return cls(argument, *phrases)
        return cls(argument, *phrases, sentence=sentence)

    @classmethod
    def like(cls, error: ArgumentError) -> Self:
        """Return an error of this class that says the same as ``error``."""
        return cls._of_phrases(error.argument, error._phrases, error._sentence)

    def renamed(self, argument: str) -> Self:
        """Return this error for a function that calls the argument by another name."""
        return self._of_phrases(argument, self._phrases, self._sentence)

    def with_remedy(self, remedy: str | Phrase) -> Self:
        """Return this error with another remedy."""
        found, expected, _ = self._phrases
        return self._of_phrases(self.argument, (found, expected, remedy), self._sentence)

    def located_in(self, place: str) -> Self:
        """Return this error for something that was found in ``place``, such as "the part a.h5"."""
        found, expected, remedy = self._phrases
        sentence = None if self._sentence is None else Phrase.of(f"in {place}, ", self._sentence)
        return self._of_phrases(self.argument, (Phrase.of(found, f" in {place}"), expected, remedy), sentence)


class MissingArrayError(ArgumentError, AttributeError):
    """An array that is not in an opened file."""


class ElementError(ArgumentError):
    """An input has an element that is refused while the call runs. Resuming its job would meet it again."""


class BudgetError(CqsaError, MemoryError):
    """The memory budget is too small for the smallest block of work.

    Attributes
    ----------
    needed_bytes : int
        The smallest budget that works, or 0 if it is not known.
    """

    needed_bytes = 0
    needed_host_bytes = 0  # the smallest ``host_memory``, if a GPU's budget is enough but that of its host is not

    def with_advice(self, *parts: object) -> BudgetError:
        """Return this error with ``parts`` at the end of its message."""
        error = BudgetError(self.phrase, *parts)
        error.needed_bytes = self.needed_bytes
        error.needed_host_bytes = self.needed_host_bytes
        return error


class DeviceError(CqsaError, RuntimeError):
    """A GPU is missing, has failed or no longer responds, or a CPU kernel has failed."""


class KernelError(DeviceError):
    """A kernel does not compile, or fails its self-test. Calls catch it to use another kernel."""


class CompilerError(KernelError):
    """A compiler that fails for a reason of its own, such as a missing library, and not for the text of a kernel."""


class GpuKernelError(KernelError):
    """A GPU kernel does not compile, load or launch, or fails its self-test."""

    cause = ""  # the message without its advice
    advice = ""  # sentences that say what to do, and when the kernel is tried again


class DeviceMemoryError(DeviceError, MemoryError):
    """A GPU has less free memory than the plan needs.

    Attributes
    ----------
    free_bytes : int
        The memory that was free, without what the driver refused to hand out.
    """

    def __init__(self, message: str | Phrase, free_bytes: int) -> None:
        self.free_bytes = free_bytes
        super().__init__(message)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.phrase, self.free_bytes), self.__dict__


class PageLockError(DeviceError):
    """The system has refused the page-locked memory through which data passes to and from a GPU."""


class StorageError(CqsaError, OSError):
    """A file, or an array in a file, cannot be read or written."""


class ThreadError(CqsaError, RuntimeError):
    """The system has refused a thread or a process that the work cannot do without."""


class CopyThreadError(ThreadError):
    """The system has refused a thread that copies arrays to a GPU."""


def thread_error(refused: str = "a new thread") -> ThreadError:
    """Return the error for what the system has ``refused`` to start, with the limits that can be the cause."""
    return ThreadError(
        f"the system refused {refused} (Python's threads in this process: {threading.active_count()}). Raise the limit"
        " on threads and processes (ulimit -u, or pids.max in a container), or use fewer threads with ",
        Choice("threads", ..., rare=True), ". The stack of a thread also counts towards ulimit -v and -d.",
    )  # fmt: skip


def is_refused_thread(error: BaseException | None) -> bool:
    """Whether ``error`` is Python's report that the system has refused a thread. Only its message tells."""
    return isinstance(error, RuntimeError) and str(error).startswith(_REFUSED_THREAD)


def raise_if_refused_thread(error: BaseException | None) -> None:
    """Raise ThreadError if a library has failed with ``error`` for lack of a thread, not for a fault of its data."""
    if is_refused_thread(error):
        raise thread_error() from error


class StopReason(StrEnum):
    """Why a job was asked to stop. The value is the message of its ``JobStopped``."""

    INTERRUPTED = "interrupted"
    TERMINATED = "terminated"
    TIME_LIMIT = "time limit reached"


class JobStopped(CqsaError):
    """A durable job has stopped on request or at its time limit. Its progress is saved, so it can be resumed."""


class JobBusyError(CqsaError):
    """Other processes are already computing the remaining work of a durable job."""


class as_storage_error(AbstractContextManager[None]):
    """Raise errors of these ``kinds`` as StorageError: "subject: reason. remedy". Our own errors pass unchanged.

    A thread that the system refuses to a library, such as Zarr, is raised as ThreadError.

    This is a class because calls catch its errors and go on. In Python 3.12 and early 3.13, a ``contextmanager`` that
    handles an error leaves a reference cycle, which keeps the arrays and files of all callers until it is collected.
    """

    def __init__(self, subject: str, remedy: str = "", kinds: tuple[type[Exception], ...] = (OSError,)) -> None:
        self._subject = subject
        self._remedy = remedy
        self._kinds = kinds

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        raise_if_refused_thread(error)
        if isinstance(error, self._kinds) and not isinstance(error, CqsaError):
            reason = getattr(error, "strerror", None) or error
            raise StorageError(f"{self._subject}: {reason}. {self._remedy}".rstrip()) from error


def one_line(text: str) -> str:
    r"""Return ``text`` on one line, with escapes for unprintable characters such as terminal control codes.

    >>> one_line("a\n b\x1b[2J")
    'a b\\x1b[2J'
    """
    return "".join(c if c.isprintable() else ascii(c)[1:-1] for c in " ".join(text.split()))
