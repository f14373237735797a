"""The record of a durable call with several passes; see ``docs/design/durability.md``.

Each pass is an ordinary job. All but the last write to a directory in ``out + ".passes"`` that belongs to one call.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from ...storage.base.output_names import PASSES_SUFFIX
from ...system.disks import sync_directory
from ...system.errors import OR_START_OVER, ArgumentError
from ...system.json_text import tables_in
from ...system.platforms import host
from ...system.wording import Phrase
from ...version import __version__
from .folder import KEY, MAX_RETRIES, JobFolder
from .record_file import exists_now, fields_of, read_record, write_record, write_record_once
from .table_files import attach_files, store_tables


class PassSize(NamedTuple):
    """The work of a pass."""

    pairs: int
    flops: int
    lanes: int


def pass_path(folder: str, number: int) -> str:
    """Return the output of a pass that is not the last."""
    return os.path.join(folder, f"pass-{number + 1}.h5")


def record_path(out: str) -> str:
    """Return the file that holds the record of the call."""
    return os.path.join(out + PASSES_SUFFIX, "call")


@dataclass(frozen=True, slots=True)
class PassesRecord:
    """The record of a call that writes ``out``. Methods raise OSError.

    ``sizes`` has the work of each pass. The other fields mean the same as in ``JobRecord``.
    """

    out: str
    key: str
    request: dict[str, Any]
    problem: dict[str, Any]
    inputs: dict[str, Any]
    overwrite: bool
    sizes: list[PassSize]
    package: str = __version__  # "" in records before 0.6.0
    has_tables: bool = False

    @property
    def directory(self) -> str:
        return f"{record_path(self.out)}-{self.key}"

    @property
    def outputs(self) -> list[str]:
        """The file of each pass."""
        return [*(pass_path(self.directory, number) for number in range(len(self.sizes) - 1)), self.out]

    @property
    def current_pass(self) -> int:
        """The number of the first pass without an output, or of the last."""
        is_done = [os.path.lexists(path) for path in self.outputs[:-1]]
        return len(is_done) if all(is_done) else is_done.index(False)

    @property
    def is_finished(self) -> bool:
        """Whether the last job has published ``out`` and ended.

        The existence of ``out`` proves nothing: it may be an old file that the call is to overwrite.
        """
        return os.path.exists(os.path.join(self.directory, "published")) and not JobFolder(self.out).exists

    @property
    def has_ended(self) -> bool:
        """Whether the call was finished or dropped."""
        record = unfinished_passes(self.out)
        return record is None or record.key != self.key

    def begin(self) -> None:
        """Begin the call, unless another process has begun one."""
        for _ in range(MAX_RETRIES):
            with suppress(FileNotFoundError):  # another process has removed the empty folder
                os.makedirs(self.out + PASSES_SUFFIX, host.allowed_bits(self.out), exist_ok=True)
                if self.has_tables:  # first, so that the record can always be resumed
                    self._store_tables(self.request)
                write_record_once(record_path(self.out), fields_of(self))
                return

    def join(self, request: dict[str, Any]) -> None:
        """Create the call's directory, and restore any lost table from ``request``, which is that of this process.

        This comes after the record, so a directory without a record may be removed.
        """
        with suppress(FileNotFoundError):  # the call has ended
            with suppress(FileExistsError):
                os.mkdir(self.directory)
            if self.has_tables:
                self._store_tables(request)
            sync_directory(self.out + PASSES_SUFFIX)
            sync_directory(os.path.dirname(self.out))

    def move(self, request: dict[str, Any]) -> None:
        """Replace the request by one for another device."""
        has_tables = bool(tables_in(request))
        if has_tables:  # an earlier release may have begun the call, and stored them as text
            with suppress(FileNotFoundError):  # the call has ended
                self._store_tables(request)
        self._write_note("moved", {"request": request, "has_tables": has_tables})

    def mark_published(self) -> None:
        """Note that the last pass has published its output, before its job is removed."""
        self._write_note("published", {})

    def require_unpublished(self) -> None:
        """Raise ArgumentError if it is too late to begin the last pass."""
        if exists_now(os.path.join(self.directory, "published")) or self.has_ended:
            found = f"{self.out}, whose job has ended"
            sentence = f"the job of {self.out} has already ended"
            raise ArgumentError("out", found, "an unfinished job", "Repeat the call.", sentence=sentence)

    def _store_tables(self, request: dict[str, Any]) -> None:
        """Store the tables beside the record, where rivals that begin the same call share them."""
        store_tables(self.out + PASSES_SUFFIX, tables_in(request))
        sync_directory(self.out + PASSES_SUFFIX)

    def _write_note(self, name: str, facts: dict[str, Any]) -> None:
        with suppress(FileNotFoundError):  # the call has ended
            write_record(os.path.join(self.directory, name), facts)
            sync_directory(self.directory)


def read_passes(out: str) -> PassesRecord | None:
    """Return the record of the call that writes ``out``, if it has one. Raises StorageError if it is damaged."""
    if not os.path.isdir(out + PASSES_SUFFIX):
        return None
    try:
        fields = read_record(record_path(out))
    except FileNotFoundError:
        return None
    key = fields.text("key", KEY)
    directory = f"{record_path(out)}-{key}"
    latest = fields
    with suppress(FileNotFoundError):
        latest = read_record(f"{directory}/moved")
    request = latest.mapping("request")
    sizes = [PassSize(*row) for row in fields.rows("sizes", 3)]
    if len(sizes) < 2:
        raise fields.wrong("sizes")
    problem = fields.mapping("problem")
    inputs = fields.mapping("inputs")
    package = fields.text("package") if "package" in fields.found else ""
    has_tables = "has_tables" in latest.found and latest.flag("has_tables")
    if has_tables:
        attach_files([problem, request], out + PASSES_SUFFIX)
    return PassesRecord(out, key, request, problem, inputs, fields.flag("overwrite"), sizes, package, has_tables)


def unfinished_passes(out: str) -> PassesRecord | None:
    """Return the record, unless the job of the last pass has published its output and ended."""
    record = read_passes(out)
    return None if record is None or record.is_finished else record


def is_unfinished(out: str) -> bool:
    """Whether a durable call of one or several passes has begun ``out``, and has not cleaned up."""
    return JobFolder(out).exists or os.path.exists(record_path(out))


def other_job_error(out: str) -> ArgumentError:
    """Return the error for a call whose number of passes differs from that of the unfinished one."""
    sentence = f"{out} belongs to another job, which is unfinished"
    remedy = Phrase.of("Choose another name. ", OR_START_OVER)
    return ArgumentError("out", f"{out}, which another job has not finished", "a new name", remedy, sentence=sentence)
