"""Check that the inputs of a run are those that its job was begun with, and do not change."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import cache, partial

from ...engine import Inputs
from ...engine.progress import ShareBar
from ...planner import Plan
from ...storage import Locking, dataset_in, is_cheaper_to_sample, place_of
from ...storage.integrity.byte_samples import own_bytes
from ...storage.integrity.content import Check, sampled_hash, spread_hash
from ...storage.lookup.file_state import Change, FileState, with_samples
from ...storage.lookup.file_times import FileTime, file_times, folder_or_file, modified_files
from ...storage.sources.source import Source
from ...storage.zarr.store import ZARR_METADATA
from ...system.disks import sync_directory
from ...system.errors import ArgumentError, CqsaError, StorageError
from ...system.units import counted
from ...system.wording import Call, Choice, Phrase
from ..records.record_file import exists_now, write_record_once
from ..workers.stop import Stop
from .compared import note_compared, times_show_writes, was_compared
from .hash_cost import cheap_to_hash
from .hash_progress import hash_with_bar
from .inputs import (
    Hints,
    KnownInput,
    differences,
    differences_text,
    distinct_hash,
    naming_argument,
    part_differences,
    part_files,
    with_full_hashes,
)
from .job_inputs import modified_since, trusted_times_path

logger = logging.getLogger("cqsa_arrays")

RESTART_OR_TRUST = Phrase.of(
    "Start over with ", Choice("restart", True, rare=True), ". Or, if the data are the same, continue with ",
    Choice("check_inputs", "trust", rare=True), ".",
)  # fmt: skip


class InputWatch:
    """Checks the ``inputs`` of a run against their ``known`` content at every commit.

    A check usually reads only the state of each file. ``file_state`` has the rule for when hashes are computed again.
    The ``stop`` of the run may end long reads. Hashes before the run show a bar as the ``progress`` of the call says,
    which ``began`` at that ``time.monotonic()``. The ``derived`` inputs are results of earlier passes. A run that
    ``trusts_times`` compares a stored full hash only if a time has changed. One that ``trusts_user`` has
    ``check_inputs="trust"``, and hashes only files in full.
    """

    def __init__(
        self, inputs: Inputs, known: Mapping[str, KnownInput], *, locking: Locking, stop: Stop | None = None,
        progress: bool | None = False, began: float | None = None, derived: Collection[str] = (),
        trusts_times: bool = False, trusts_user: bool = False,
    ) -> None:  # fmt: skip
        self._inputs = inputs.named
        self._sources = {name: source.innermost for name, source in inputs.named.items()}
        self.known = dict(known)
        self.locking = locking
        self._derived = derived
        self._trusts_times = trusts_times
        self.trusts_user = trusts_user
        self._stop = stop or Stop()
        self._interrupted = self._stop.check
        self._warn_after_s = self._stop.max_time_s
        self._open_bar = partial(ShareBar, "hash inputs", progress, began=began, stays=False)
        # The inodes of the files that the sources have open. Another file may replace one under the same name.
        self._inodes: dict[str, int] = {}
        self._states: dict[str, FileState] = {}
        for name, record in known.items():
            self._expect_parts(name)
            if record.hints is not None and part_files(self._sources[name]) is None:
                self._inodes[name] = record.hints.inode
                self._states[name] = self._state(name, record.size or 0, record.hints)

    def add_default_hashes(self, plans: Sequence[Plan], max_time_s: float | None) -> None:
        """Hash the inputs of a new job in full: files only if that is cheap beside its ``plans`` and its time limit."""
        unhashed = {name: known for name, known in self.known.items() if known.full is None}
        files = {name: known for name, known in unhashed.items() if self._is_in_files(name)}
        names = cheap_to_hash(files, self._inputs, plans, max_time_s)
        if not self.trusts_user:
            names += [name for name in unhashed if name not in files]
        for name, hashed in self._with_full_hashes({name: self.known[name] for name in names}).items():
            self.known[name] = replace(hashed, automatic=True)
            self._expect_parts(name)
        if names:  # after a write meanwhile, the samples and the hash might fit no version of the input
            self.check()

    def require_same(self, stored: Mapping[str, KnownInput], out: str, *, trusts_memory: bool = False) -> None:
        """Check that the inputs match those ``stored`` in the record of the unfinished job of ``out``.

        Raises StorageError if one differs, ArgumentError if a full check was requested but only samples are recorded.
        Stored full hashes are compared once, and are used for later checks, too. A run that ``trusts_times`` leaves out
        untouched files, and with ``trusts_memory`` also the inputs whose times would show no write.
        """
        in_doubt = {}
        for name, before in stored.items():
            now = self.known[name]
            if now.has_full_check and before.full is None and name not in self._derived:
                raise samples_only_error(out)
            self._require_equal(name, before, now, out)
            if before.full is None or (now.full is not None and now.repeated == before.repeated):
                continue
            if self.trusts_user and not self._is_in_files(name):
                continue
            has_same_times = before.hints == now.hints and not modified_files(before.times, now.times)
            is_untouched = has_same_times or was_compared(now, before.full)
            if not (self._trusts_times and is_untouched and (trusts_memory or self._times_show_writes(name))):
                in_doubt[name] = replace(now, repeated=before.repeated)
        for name, hashed in self._with_full_hashes(in_doubt).items():
            self._require_equal(name, stored[name], hashed, out)
            if self._times_show_writes(name):
                note_compared(hashed)
        for name, before in stored.items():
            now = self.known[name]
            parts = (part._replace(full=old.full) for part, old in zip(now.parts, before.parts, strict=False))
            self.known[name] = replace(
                now, full=before.full, repeated=before.repeated, automatic=before.automatic, parts=tuple(parts)
            )
            self._expect_parts(name)

    def with_other_hashes(self, stored: Mapping[str, KnownInput]) -> list[str]:
        """Hash the known inputs in full, and return the names of those whose ``stored`` full hash is another."""
        in_doubt = {}
        for name, now in self.known.items():
            full = stored[name].full
            if full is not None and not (was_compared(now, full) and self._times_show_writes(name)):
                in_doubt[name] = replace(now, repeated=stored[name].repeated)
        different = []
        for name, hashed in self._with_full_hashes(in_doubt).items():
            if hashed.full != stored[name].full:
                different.append(name)
            elif self._times_show_writes(name):
                note_compared(hashed)
        return different

    def _require_equal(self, name: str, before: KnownInput, now: KnownInput, out: str) -> None:
        if name in self._derived:  # if it was computed again, the attributes in its file may have another length
            before = replace(before, size=None)
        different = differences(before, now)
        if different:
            raise other_input_error(name, self._label(name), out, different, of_file=before.dataset is not None)

    def _times_show_writes(self, name: str) -> bool:
        """False for an array in memory, a copy-on-write map, and a map or dataset that is open for writing."""
        return self.known[name].hints is not None and times_show_writes(self._sources[name])

    def _is_in_files(self, name: str) -> bool:
        return self.known[name].is_read_unchanged is not False

    def require_same_times(self, stored: Mapping[str, KnownInput], out: str, directory: str) -> None:
        """Raise StorageError unless times vouch for each input that the job of ``out`` ``stored`` without a full hash.

        A run that ``trusts_user`` records the new times in the job's ``directory`` instead. Raises OSError.
        """
        modified = {}
        for name, before in stored.items():
            if before.full is not None:
                continue
            now = self.known[name]
            if before.is_read_unchanged is not None and not self._is_in_files(name):  # no time can vouch for it
                if self.trusts_user:
                    continue
                raise _unhashed_error(name, out)
            files = modified_since(before, now)
            record = trusted_times_path(directory, name, now)
            if not files or exists_now(record):
                continue
            if not self.trusts_user:
                modified[name] = files
                continue
            with suppress(FileNotFoundError):  # the job has ended
                write_record_once(record, {})
                sync_directory(directory)
        self._refuse_modified(modified, f"since the job of {out} began")

    def _refuse_modified(self, modified: Mapping[str, list[FileTime]], when: str) -> None:
        """Raise StorageError if any input has ``modified`` files."""
        names = [name for name, files in modified.items() if files]
        if not names:
            return
        files = list(dict.fromkeys(file for name in names for file in modified[name]))
        others = f" and {counted(len(files) - 1, 'other file')}" if len(files) > 1 else ""
        raise StorageError(
            f"{', '.join(names)}: the modification time of {folder_or_file(files[0].path)}{others} has changed {when}."
            " The job has recorded only samples, so its result could mix old and new data. ", RESTART_OR_TRUST,
        )  # fmt: skip

    def require_same_parts(self, stored: Mapping[str, KnownInput], out: str) -> None:
        """Raise StorageError if an input has other parts than the job began with. They would explain another shape."""
        for name in stored.keys() & self.known.keys():
            different = part_differences(stored[name], self.known[name])
            if different:
                raise StorageError(
                    f"{name}: {self._label(name)} has other parts than the unfinished job of {out} began with"
                    f" ({', '.join(different)}). To finish the job with its own parts, use ", Call("resume", out),
                    ". To compute these instead, start over with ", Choice("restart", True, rare=True), ".",
                )  # fmt: skip

    def _with_full_hashes(self, known: Mapping[str, KnownInput]) -> dict[str, KnownInput]:
        hashed = self._hash({name: known[name] for name in known if self._is_in_files(name)}, self._interrupted)
        others = {name: known[name] for name in known if name not in hashed}
        began = time.monotonic()

        def check() -> None:  # it warns before the end of the hash, which a scheduler may not wait for
            self._interrupted()
            if self._warn_after_s is not None and time.monotonic() - began > self._warn_after_s:
                self._warn_after_s = None
                _warn_of_slow_hash(others)

        if others:
            with self._stop.paused():  # no estimate bounds this hash, so it could leave no time for the work
                hashed |= self._hash(others, check)
            check()
        return hashed

    def _hash(self, known: Mapping[str, KnownInput], check: Check) -> dict[str, KnownInput]:
        if not known:
            return {}
        with closing(self._open_bar()) as bar:
            return hash_with_bar(known, self._inputs, check, bar)

    def _expect_parts(self, name: str) -> None:
        files = part_files(self._sources[name])
        if files is not None:
            files.expect([part.content for part in self.known[name].parts])

    def check(self) -> None:
        """Raise StorageError if a file is gone, or its content has changed since the run began."""
        self._check_times([name for name in self.known if not self._has_many_chunks(name)])
        verified: set[object] = set()  # several inputs may be the same dataset, which is hashed once
        hints_of = cache(Hints.of)
        for name, known in self.known.items():
            files = part_files(self._sources[name])
            if files is not None and files not in verified:
                files.check(self._interrupted)
                verified.add(files)
            if name not in self._inodes:  # only single files have an inode and times
                continue
            identity = self._sources[name].identity
            path = str(identity["path"])
            resamples = self._resamples(name)
            try:
                hints = hints_of(path, parts=not resamples)
                size = os.path.getsize(path)
            except OSError as error:
                raise StorageError(f"{name}: {path} cannot be read: {error.strerror}.") from error
            state = self._state(name, size, hints)
            change = state.change_since(self._states[name])
            if change is Change.CERTAIN:
                raise _changed_error(name, path)
            if change is Change.POSSIBLE and known.full is None and not resamples:
                raise _changed_error(name, path)
            if change is Change.NONE and not resamples:
                continue
            content_key = (path, identity.get("dataset"), known.layout, known.transposed, known.sample)
            expected = replace(known, full=None) if resamples else known
            if content_key not in verified and not self._has_content(name, expected, hints):
                raise _changed_error(name, path)
            verified.add(content_key)
            self._states[name] = state
            if not resamples:
                self.known[name] = replace(known, hints=hints)
                if known.full is not None and self._times_show_writes(name):
                    note_compared(self.known[name])

    def _check_times(self, names: Iterable[str]) -> None:
        """Raise StorageError if a file was modified during the run, unless its input still has its full hash."""
        times_of = cache(file_times)
        unhashed = {}
        touched = {}
        for name in names:
            known = self.known[name]
            if name in self._derived or (known.full is not None and known.hints is not None):
                continue  # ``check`` compares the hash
            times = times_of(tuple(file.path for file in known.times))
            modified = modified_files(known.times, times)
            if known.full is None:
                unhashed[name] = modified
            elif modified:
                touched[name] = replace(known, times=times)
        self._refuse_modified(unhashed, "during the job")
        for name, hashed in with_full_hashes(touched, self._sources, self._interrupted).items():
            if hashed.full != self.known[name].full:
                raise _changed_error(name, self._label(name))
            self.known[name] = hashed

    def _has_many_chunks(self, name: str) -> bool:
        """Whether the input may be in too many files to list them at every commit."""
        known = self.known[name]
        if known.hints is not None:
            return self._resamples(name)
        return known.full is None and any(os.path.isdir(file.path) for file in known.times)

    def check_at_end(self) -> None:
        """Like ``check``, and compare the times or the full hash of any input whose chunks no commit lists."""
        self.check()
        self._check_times(filter(self._has_many_chunks, self.known))
        paths = {}
        for name, known in self.known.items():
            if name in self._inodes and known.full is not None and self._resamples(name):
                paths[name] = str(self._sources[name].identity["path"])
        hints_of = cache(Hints.of)
        touched = {name: self.known[name] for name, path in paths.items() if hints_of(path) != self.known[name].hints}
        # The innermost sources read the files again. A temporary copy would hide a change.
        for name, hashed in with_full_hashes(touched, self._sources, self._interrupted).items():
            if hashed.full != self.known[name].full:
                raise _changed_error(name, paths[name])

    def _resamples(self, name: str) -> bool:
        """Whether commits sample the input again. For a Zarr array, that may cost less than the times of its chunks."""
        return not self.known[name].has_full_check and is_cheaper_to_sample(self._sources[name])

    def _state(self, name: str, size: int, hints: Hints) -> FileState:
        """Return the state of the file that has the input's path, with these ``hints`` and its present samples."""
        source = self._sources[name]
        # Another file in place of the open one may have the elements elsewhere.
        elements = own_bytes(source) if hints.inode == self._inodes[name] else None
        state = FileState(size, hints.inode, hints.ctime_ns, hints.mtime_ns)
        return with_samples(state, str(source.identity["path"]), elements)

    def _has_content(self, name: str, known: KnownInput, hints: Hints) -> bool:
        """Whether the file that now has the input's path has the ``known`` content."""
        source = self._sources[name]
        if hints.inode == self._inodes[name]:
            return self._hashes_agree(source, known)
        # Another file has replaced the one that is open.
        dataset = source.identity.get("dataset")
        if not isinstance(dataset, str):  # a memory map of a file that has been replaced
            return False
        path = str(source.identity["path"])
        try:
            array = dataset_in(
                path, dataset, layout=known.opening_layout, locking=self.locking,
                argument=known.opening_argument(name), undecoded="undecoded" in source.identity,
            )  # fmt: skip
            if known.transposed:
                array = array.T
            with closing(known.open_source(array)) as replacement:
                replacement.use_scratch(source.scratch)
                is_same_form = array.shape == known.array_shape and array.stored.dtype.name == known.dtype
                return is_same_form and self._hashes_agree(replacement, known)
        except CqsaError as error:
            raise _changed_error(name, path) from error

    def _hashes_agree(self, source: Source, known: KnownInput) -> bool:
        if sampled_hash(source) != known.sample or (known.spread and spread_hash(source) != known.spread):
            return False
        return known.full is None or distinct_hash(source, known.repeated, self._interrupted) == known.full

    def _label(self, name: str) -> str:
        """The file and dataset of an input, for error messages."""
        files = part_files(self._sources[name])
        if files is not None:
            return files.array.label
        identity = self._sources[name].identity
        if "path" not in identity:
            return "the array"
        folder, path = os.path.split(str(identity["path"]))
        if path in ZARR_METADATA:
            return os.path.basename(folder)
        return place_of(path, str(identity["dataset"])) if "dataset" in identity else path


def other_input_error(name: str, place: str, out: str, different: list[str], *, of_file: bool) -> StorageError:
    """The error that ``place`` is not the input of the unfinished job of ``out``.

    ``of_file`` says whether the original input was in a file, rather than in memory.
    """
    naming = Call("resume", out, (naming_argument(name),))
    remedy = (
        Phrase.of("If the original is elsewhere, name it: ", naming, ". If") if of_file else "Pass the original. If"
    )
    return StorageError(
        f"{name}: {place} is not the input that the unfinished job of {out} began with"
        f" ({differences_text(different)}). ", remedy, " it is lost, start over with ",
        Choice("restart", True, rare=True), ".",
    )  # fmt: skip


def samples_only_error(out: str) -> ArgumentError:
    """The error that a full comparison was requested, but no full hashes were recorded."""
    remedy = "Leave it out. A job records full hashes if it is begun with this option."
    sentence = f"a full check is not possible, because {out} records only sampled hashes of its inputs"
    return ArgumentError("check_inputs", "full", "sampled", remedy, sentence=sentence)


def _unhashed_error(name: str, out: str) -> StorageError:
    return StorageError(
        f"{name}: the unfinished job of {out} has no hash of all its values, and it is not read unchanged from files."
        " The result could mix old and new data. ", RESTART_OR_TRUST,
    )  # fmt: skip


def _warn_of_slow_hash(names: Iterable[str]) -> None:
    logger.warning(
        "%s: hashing takes longer than max_time, and each run hashes the inputs that are not read unchanged from files."
        " That time is added to the limit. If you will not change them, pass %s in each run",
        ", ".join(names), Choice("check_inputs", "trust", rare=True),
    )  # fmt: skip


def _changed_error(name: str, path: str) -> StorageError:
    return StorageError(
        f"{name}: {path} changed while it was being read. The job keeps its committed work, but can resume only"
        " with the original file."
    )
