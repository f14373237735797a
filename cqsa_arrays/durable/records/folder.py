"""The folder of a job, beside its output, and the names of its files; see ``docs/design/durability.md``."""

from __future__ import annotations

import os
import re
import shutil
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field

from ...storage import JOB_SUFFIX, describe
from ...storage.base.output_names import PASSES_SUFFIX
from ...storage.writing.path_limit import check_path_length
from ...storage.writing.zarr_output import LINKS, NEW_STORE, REPLACED_STORE
from ...system.atomic_files import refresh_names
from ...system.binary_tables import NAME as TABLE_NAME
from ...system.disks import remove_if_present
from ...system.errors import ArgumentError, StorageError, as_storage_error
from ...system.platforms import host
from ...system.wording import Call, Phrase

# How often files are read again if another process changes them meanwhile.
MAX_RETRIES = 100
IS_FINISHED = Phrase.of("It is finished: ", Call("verify"), " checks it.")
KEY = r"[0-9a-f]{16}"
NAME = r"[0-9a-f]{8}"
# An attempt's name: the number of its claim, and a random name.
ATTEMPT = rf"\d{{1,9}}-{NAME}"
CHECKPOINT = re.compile(rf"lane-(\d{{1,9}})\.({ATTEMPT})\.(\d{{1,9}})")
# ".heir": another attempt has adopted the file. ".over": its writer has closed it.
STATES = rf"-\d{{1,9}}-{ATTEMPT}\.states(\.heir|\.over)?"
DONE = re.compile(r"lane-(\d{1,9})\.done")
MERGED = re.compile(r"merge-(\d{1,9})\.done")
CLAIM = re.compile(r"(begin|finish|(?:lane|merge)-\d{1,9})\.claim-(\d{1,9})")
WORKER = re.compile(rf"worker-({NAME})")
_TEMPORARY = rf"(\.new-{NAME})?"
# Names that jobs create in their folder. Names in a job's own directory are JOB_FILE.
FOLDER_FILE = re.compile(rf"job{_TEMPORARY}|{WORKER.pattern}{_TEMPORARY}|{CLAIM.pattern}|{KEY}(\.new|\.gone)?")
# Names that may remain without a job, and are removed with the folder.
LEFTOVER_FILE = re.compile(rf"job\.new-{NAME}|{WORKER.pattern}\.new-{NAME}|{CLAIM.pattern}|setup\.lock")
JOB_FILE = re.compile(
    rf"(job|void|ended|output|findings|ordered|finished|dropped|(moved|version)-\d{{1,9}}|{CHECKPOINT.pattern}|{DONE.pattern}|{MERGED.pattern}){_TEMPORARY}"
    rf"|(table-{TABLE_NAME}|trusted-{KEY}){_TEMPORARY}"
    rf"|{CLAIM.pattern}|{ATTEMPT}\.rows|{KEY}{STATES}|{NEW_STORE}|{REPLACED_STORE}|{LINKS}|chunk\.new-{NAME}"
)
# Names that jobs of format 1 created.
LEDGER = "ledger.sqlite"
OLD_FILE = re.compile(
    r"ledger\.(sqlite|new)(-journal)?|(setup|finish)\.lock(-journal)?|[0-9a-f]+-states-\d+(\.lock(-journal)?)?"
)


@dataclass(frozen=True, slots=True)
class Listing:
    """The files in a job's directory at one moment: finished lanes, checkpoints of the others, merged parts, claims.

    ``checkpoints`` maps a lane to its (attempt, number) pairs, ``claims`` a claimed item to its highest claim number.
    """

    done: frozenset[int] = frozenset()
    checkpoints: dict[int, list[tuple[str, int]]] = field(default_factory=dict)
    claims: dict[str, int] = field(default_factory=dict)
    merged: frozenset[int] = frozenset()


@dataclass(frozen=True, slots=True)
class JobFolder:
    """``out.h5.job``, the folder of the job that writes ``out.h5``."""

    out: str

    @property
    def path(self) -> str:
        return self.out + JOB_SUFFIX

    @property
    def record(self) -> str:
        """The path of the unfinished job's record."""
        return os.path.join(self.path, "job")

    @property
    def exists(self) -> bool:
        """Whether there is a job that was neither finished nor dropped."""
        return self.is_old or os.path.isfile(self.record)  # in this order: a migration replaces one by the other

    @property
    def is_old(self) -> bool:
        """Whether the ledger of a job of format 1 is there; see ``durable.format1``."""
        return os.path.isfile(self.ledger)

    @property
    def ledger(self) -> str:
        return os.path.join(self.path, LEDGER)

    def refresh(self) -> None:
        """Make this machine see a job or an output that another one has just created."""
        refresh_names(os.path.dirname(self.out))
        refresh_names(self.path)

    def job_directory(self, key: str) -> str:
        """The directory of the job with this key."""
        return os.path.join(self.path, key)

    def require(self) -> None:
        """Raise ArgumentError if there is no unfinished job."""
        if self.exists:
            return
        if not os.path.exists(self.out):
            sentence = f"{self.out} does not exist, and has no unfinished job"
            raise self.no_job_error("out", "Check the path.", sentence)
        remedy: str | Phrase = "That file was not written by a job."
        with suppress(StorageError):  # not an HDF5 file
            if "inputs" in describe(self.out, locking=False).attributes:  # only outputs name their inputs
                remedy = IS_FINISHED
        raise self.no_job_error("out", remedy)

    def no_job_error(self, argument: str, remedy: str | Phrase = IS_FINISHED, sentence: str = "") -> ArgumentError:
        """Return the error that there is no unfinished job."""
        found = f"{self.out}, which has no unfinished job"
        sentence = sentence or f"{self.out} has no unfinished job"
        return ArgumentError(argument, found, "the output of an unfinished job", remedy, sentence=sentence)

    def names(self) -> list[str]:
        """The names in the folder, if it exists."""
        with suppress(FileNotFoundError):
            return os.listdir(self.path)
        return []

    def make(self) -> None:
        """Create the folder if it does not exist. Raises StorageError on failure, or if it contains foreign files."""
        with as_storage_error(self.path, "The job keeps its files there."):
            with suppress(FileExistsError):
                os.mkdir(self.path, host.allowed_bits(self.out))
            names = [name for name in os.listdir(self.path) if not name.startswith(".")]  # not .nfs... or .DS_Store
        foreign = [name for name in names if not (FOLDER_FILE.fullmatch(name) or OLD_FILE.fullmatch(name))]
        if foreign:
            found = f"{self.path} contains {min(foreign)}, which is not a file of a job"
            raise StorageError(f"{found}. Move it, or name another output.")

    def refuse_inputs(self, inputs: Iterable[str], suffix: str = JOB_SUFFIX) -> None:
        """Raise ArgumentError if an input lies in the folder, because files there may be removed with the job."""
        folder_prefix = os.path.realpath(self.out + suffix) + os.sep
        for path in inputs:
            if os.path.realpath(path).startswith(folder_prefix):
                remedy = "Move it, or name another output."
                found = f"{self.out}, whose job folder contains the input {path}"
                sentence = f"the input {path} is inside the job folder of {self.out}"
                raise ArgumentError("out", found, "another output", remedy, sentence=sentence)

    def check_path_lengths(
        self, lanes: int, scratch: str | None, *, added_characters: int = 0, restarts: bool = False
    ) -> None:
        """Raise ArgumentError if the system would refuse the longest path of a job, which is that of a state file.

        ``added_characters`` is how much longer the output of an earlier pass is than ``out``. A job that has begun
        is not checked unless it ``restarts``: it may get by with shorter names.
        """
        if not restarts and (self.exists or os.path.exists(os.path.join(self.out + PASSES_SUFFIX, "call"))):
            return
        key = "0" * 16
        states = os.sep + JobPaths("", key).states(lanes - 1, "10-01234567")  # under the tenth claim of the lane
        directory = f"{key}.gone" if lanes > 1 else key  # the states of merged lanes stay until the job is removed
        check_path_length("out", self.out, added_characters + len(f"{JOB_SUFFIX}/{directory}{states}"))
        if scratch:
            check_path_length("scratch", scratch, len(f"{states}.over"), folder=scratch)

    def directories(self, ending: str = "") -> list[str]:
        """The directories of jobs. With ``ending`` ".new": those being created; with ".gone": those being removed."""
        names = (name for name in sorted(self.names()) if re.fullmatch(KEY + re.escape(ending), name))
        return [path for path in map(self.job_directory, names) if not os.path.islink(path)]  # jobs create no links


def _path_method(name: str) -> Callable[..., str]:
    """Return a method of ``JobPaths``: it formats ``name`` with its arguments, and returns that path."""
    return lambda paths, *fields: os.path.join(paths.directory, name.format(*fields))


@dataclass(frozen=True, slots=True)
class JobPaths:
    """The paths of one job's files: states in ``scratch``, the rest in ``directory``, which may be the same.

    A job with a Zarr output has its ``store`` from the beginning.
    """

    directory: str
    key: str = ""
    scratch: str = ""

    record = property(_path_method("job"))
    void = property(_path_method("void"))  # the record, once the job can no longer begin
    output = property(_path_method("output"))  # while it is written
    findings = property(_path_method("findings"))  # the order of the points and the near keys, if the job has searched
    ordered = property(_path_method("ordered"))  # a complete copy in the caller's order, if the job sorts it in space
    finished = property(_path_method("finished"))  # the output when it is complete but not yet published
    dropped = property(_path_method("dropped"))  # the output of a job that is being dropped
    ended = property(_path_method("ended"))  # the record of a job that is being removed
    store = property(_path_method(NEW_STORE))  # the folder of a Zarr output, until it is published
    table = _path_method("table-{}")  # the numbers of a long table of the mask or the score
    moved = _path_method("moved-{}")
    version = _path_method("version-{}")
    checkpoint = _path_method("lane-{}.{}.{}")  # lane, attempt, number
    done = _path_method("lane-{}.done")
    merged = _path_method("merge-{}.done")  # the record of a range of rows that was merged
    journal = _path_method("{}.rows")  # the journal of one attempt

    def states(self, lane: int, attempt: str) -> str:
        return os.path.join(self.scratch, f"{self.key}-{lane}-{attempt}.states")

    def find_output(self) -> str | None:
        """The present name of the output; None once it is published or dropped.

        The names are checked in the order in which the output gets them, so a rename meanwhile cannot hide it.
        """
        return next(filter(os.path.exists, (self.output, self.finished)), None)


def list_files(directory: str) -> Listing:
    """List a job's directory. Raises FileNotFoundError if it is gone."""
    done = set()
    merged = set()
    claims: dict[str, int] = {}
    checkpoints: defaultdict[int, list[tuple[str, int]]] = defaultdict(list)
    for name in os.listdir(directory):
        if match := DONE.fullmatch(name):
            done.add(int(match[1]))
        elif match := MERGED.fullmatch(name):
            merged.add(int(match[1]))
        elif match := CHECKPOINT.fullmatch(name):
            lane, attempt, number = match.groups()
            checkpoints[int(lane)].append((attempt, int(number)))
        elif match := CLAIM.fullmatch(name):
            item, number = match.groups()
            claims[item] = max(claims.get(item, 0), int(number))
    return Listing(frozenset(done), dict(checkpoints), claims, frozenset(merged))


def remove_files(directory: str, pattern: re.Pattern[str]) -> None:
    """Remove the files and Zarr stores in ``directory`` whose names match ``pattern``, then the directory if empty.

    Links are removed, not followed. Raises OSError.
    """
    try:
        names = [] if os.path.islink(directory) else os.listdir(directory)
    except (FileNotFoundError, NotADirectoryError):
        return
    for name in names:
        if not pattern.fullmatch(name):
            continue
        path = os.path.join(directory, name)
        if os.path.islink(path) or not os.path.isdir(path):
            remove_if_present(path)
        elif name in (NEW_STORE, REPLACED_STORE):
            shutil.rmtree(path, ignore_errors=True)  # other processes may be removing it too
    with suppress(OSError):  # it contains foreign files
        os.rmdir(directory)
