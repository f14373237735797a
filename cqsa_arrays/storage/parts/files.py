"""Recognize the parts of an array by their content, and notice those that change while they are read."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from hashlib import sha256
from typing import NamedTuple

import numpy as np

from ...system.errors import CqsaError, StorageError
from ..base.rawfile import RawFile
from ..integrity.byte_samples import spread_offsets
from ..integrity.content import BLOCK_TOKENS, BLOCKS, Check, full_hash, never_stop, sampled_hash, spread_hash
from ..lookup.file_state import Change, FileState, state_at, with_part_samples
from ..lookup.inspection import Locking, inspect_array
from ..lookup.joining import Span, token_spans
from ..lookup.origins import counted_from
from ..sources.source import Source
from ..sources.stored_array import JOINED, VIRTUAL, StoredArray
from .bounds import with_unit_of_bounds

# A record has a hash for each part, so only its first 64 bits are kept.
HASH_DIGITS = 16
# The limits for the size of one sample of a contiguous part.
MIN_SAMPLE_BYTES = 4 << 10
MAX_SAMPLE_BYTES = 16 << 10


class PartContent(NamedTuple):
    """What identifies a part: the size of its files, its sampled hash, and on request the hash of all elements.

    ``spread`` is the hash of further samples, or "" if the part needs none. Records before 0.6.0 have None.
    """

    size: int
    sample: str
    full: str | None = None
    spread: str | None = None


class PartFiles:
    """The files of the parts of ``array``. ``open_source`` opens a part.

    A part is opened many times during a call, so it must be as it was described. After ``expect``, a part that has only
    new times is accepted too.
    """

    def __init__(self, array: StoredArray, locking: Locking, open_source: Callable[[StoredArray], Source]) -> None:
        self.array = array
        self.spans = token_spans(array)
        self.scratch: str | None = None  # the folder for the temporary files of hashes
        self._locking = locking
        self._open_source = open_source
        self._described_again: dict[int, StoredArray] = {}
        self._expected: Sequence[PartContent] = ()
        self._states: list[list[FileState]] = []

    def part(self, number: int) -> StoredArray:
        """Return a part as it is read: with the axes of the whole array, if it is a span of its tokens."""
        stored = self._described_again.get(number) or self.array.parts[number]
        return stored if self.spans is None else self.array.oriented(stored)

    def unchanged_part(self, number: int) -> StoredArray:
        """Return ``part``, whose file may be read now. Raises StorageError if it was removed or changed."""
        try:
            self.part(number).check_unchanged()
        except StorageError:
            if not self._expected:
                raise
            self._check_content(number, never_stop)
        return self.part(number)

    def states(self) -> list[list[FileState]]:
        """Return the states of the files of each part, without samples. Raises StorageError if one is missing."""
        return [list(map(_state, part.files)) for part in self.array.parts]

    def contents(self, *, full: bool = False, check: Check = never_stop) -> list[PartContent]:
        """Read the content of each part. ``check`` is called often, and may raise an error to stop."""
        self._states = self._states or self.states()
        numbers = range(len(self.array.parts))
        return [self._content(self.unchanged_part(number), full, check) for number in numbers]

    def arrangement(self) -> str:
        """Return a text for the way in which the parts are joined; "" if they follow each other whole."""
        array = self.array
        if array.virtual is None:
            return ""
        if self.spans is not None:
            whole_parts = [Span(number, 0, array.part_tokens(part)) for number, part in enumerate(array.parts)]
            if self.spans == whole_parts:
                return ""
        numbers = [
            (placement.part, [(x.start, x.block, x.count, x.stride) for x in (*placement.target, *placement.origin)])
            for placement in array.virtual.placements
        ]
        return f"{numbers} {array.virtual.fill.hex()}"

    def expect(self, contents: Sequence[PartContent]) -> None:
        """Hold the parts to ``contents`` from now on. They must have had them when ``contents`` was last called."""
        if not self._expected:
            self._states = self._with_samples(self._states or self.states())
        self._expected = contents

    def check(self, interrupted: Check = never_stop) -> None:
        """Raise StorageError, naming the part, if one is gone or no longer has the content that is expected."""
        for number, states in enumerate(self._with_samples(self.states())):
            part = self.array.parts[number]
            change = max(map(_change_of, part.files, self._states[number], states))
            if change is Change.CERTAIN or (change is Change.POSSIBLE and self._expected[number].full is None):
                raise _changed_error(part)
            if change is Change.NONE:
                continue
            self._check_content(number, interrupted)
            self._states[number] = states

    def _with_samples(self, states: list[list[FileState]]) -> list[list[FileState]]:
        files = sum(map(len, states))
        return [
            [with_part_samples(state, file, files) for state, file in zip(of_part, part.files, strict=True)]
            for of_part, part in zip(states, self.array.parts, strict=True)
        ]

    def _check_content(self, number: int, interrupted: Check) -> None:
        """Describe a part again whose file has new times. Raises StorageError unless it has the expected content."""
        before = self.array.parts[number]
        expected = self._expected[number]
        with suppress(CqsaError):
            now = inspect_array(
                before.path, before.name, layout=before.layout, locking=self._locking, follow_links=True, is_part=True
            )
            if before.written_shape is None:  # a source of a virtual dataset is read without further records
                now = now.as_written()
            if self.array.kind == JOINED:
                now = counted_from(with_unit_of_bounds(now, self._locking), self.array.time_unit)
            is_same_form = (now.shape, now.dtype, now.offset) == (before.shape, before.dtype, before.offset)
            as_read = now if self.spans is None else self.array.oriented(now)
            if is_same_form and self._content(as_read, expected.full is not None, interrupted) == expected:
                self._described_again[number] = now
                return
        interrupted()  # raise again if the run was interrupted: that error was suppressed above
        raise _changed_error(before)

    def _content(self, part: StoredArray, full: bool, check: Check) -> PartContent:
        check()
        if 0 in part.shape:
            return PartContent(part.file_size, _short(""), _short("") if full else None, "")
        if part.parts:  # a virtual dataset
            nested = PartFiles(part, self._locking, self._open_source)
            nested.scratch = self.scratch
            whole = combined(nested.contents(full=full, check=check), nested.arrangement())
            whole_hash = whole.full and _short(whole.full)
            return PartContent(whole.size, _short(whole.sample), whole_hash, whole.spread and _short(whole.spread))
        is_contiguous = part.offset is not None and part.compressed_member is None
        if is_contiguous and not self.array.is_joined_along_keys:  # the sample of a key vector is all of it
            sample, spread = _sampled_bytes(part)
        else:
            with closing(self._open_source(part)) as source:
                source.use_scratch(self.scratch)
                sample = sampled_hash(source, check, part.layout)
                spread = spread_hash(source, check, part.layout)
        spread = spread and _short(spread)
        sample = _short(f"{part.shape} {part.dtype.str} {part.fortran} {sample}{part.identity.get('encoding', '')}")
        if not full:
            return PartContent(part.file_size, sample, None, spread)
        with closing(self._open_source(part)) as source:
            source.use_scratch(self.scratch)
            return PartContent(part.file_size, sample, _short(full_hash(source, check, part.layout)), spread)


def combined(contents: Sequence[PartContent], arrangement: str) -> PartContent:
    """Return the content of a whole array from those of its parts. Its hashes have all their digits."""
    sample = sha256(f"{[[content.size, content.sample] for content in contents]} {arrangement}".encode()).hexdigest()
    hashes = [content.full for content in contents if content.full is not None]
    full = sha256(" ".join(hashes).encode()).hexdigest() if hashes else None
    spreads = "".join(content.spread or "" for content in contents)
    spread = spreads and sha256(spreads.encode()).hexdigest()
    return PartContent(sum(content.size for content in contents), sample, full, spread)


def _short(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:HASH_DIGITS]


def _sampled_bytes(part: StoredArray) -> tuple[str, str]:
    """Return the SHA-256 of two sets of samples of a contiguous part. The second is "" if the first has all bytes.

    The first are evenly spaced, include its first and last bytes, and are those that all records have. Their steps can
    match the rows of a part, so the second are spread at random. ``sampled_hash`` would take as long as the job of a
    small part, and much longer if its tokens are last.
    """
    assert part.offset is not None
    block_bytes = BLOCK_TOKENS * part.logical_shape[3] * part.dtype.itemsize
    sample_bytes = min(max(MIN_SAMPLE_BYTES, block_bytes), MAX_SAMPLE_BYTES)
    samples = np.empty(min(part.nbytes, BLOCKS * sample_bytes), np.uint8)
    with closing(RawFile(part.path, part.label)) as file:
        if len(samples) == part.nbytes:
            file.read_into(samples, part.offset)
            return sha256(samples.data).hexdigest(), ""
        last = part.nbytes - sample_bytes
        file.read_pieces(samples, [part.offset + last * number // (BLOCKS - 1) for number in range(BLOCKS)])
        spread = np.empty(BLOCKS * MIN_SAMPLE_BYTES, np.uint8)
        file.read_pieces(
            spread, [part.offset + start for start in spread_offsets(part.nbytes, MIN_SAMPLE_BYTES, BLOCKS)]
        )
    return sha256(samples.data).hexdigest(), sha256(spread.data).hexdigest()


def _state(stored: StoredArray) -> FileState:
    try:
        return state_at(stored.path)
    except OSError as error:
        raise StorageError(f"the part {stored.place} cannot be read: {error.strerror}.") from error


def _change_of(file: StoredArray, before: FileState, now: FileState) -> Change:
    change = now.change_since(before)
    if file.kind == VIRTUAL:  # its file holds only mappings, which are not read again
        return min(change, Change.METADATA)
    return change


def _changed_error(part: StoredArray) -> StorageError:
    return StorageError(
        f"the part {part.place} changed while it was being read. The job keeps its committed work, but can"
        " resume only with the original file."
    )
