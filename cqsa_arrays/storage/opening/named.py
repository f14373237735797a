"""Open the array that a text names: one in a file, or the parts of a pattern or a list."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from ...system.disks import absolute_path
from ...system.errors import ArgumentError, CqsaError
from ...system.wording import Advice, Phrase
from ..base.image_formats import TIFF, convert_advice, format_of_file
from ..base.layout import TOKENS_FIRST, Layout
from ..base.output_names import JOB_SUFFIX, PART_SUFFIX, PASSES_SUFFIX
from ..base.signatures import is_hdf5
from ..flat import raw
from ..lookup.inspection import Locking, PartInspector, has_array, leads_to_array, naming_file
from ..lookup.joining import joined
from ..parts.bounds import with_unit_of_bounds
from ..parts.outputs import UNWANTED_MATCH_ADVICE, is_made_from, is_result, with_results_marked
from ..parts.patterns import JOINS_AS_MATCHED, fixed_folder, incomplete_folders, is_pattern, matches
from ..parts.shards import missing_shard
from ..sources.stored_array import JOINED, VIRTUAL, WHOLE_FILE, Flaw, StoredArray, refuse_reversed_array
from ..zarr import store as zarr_store
from .disk_array import DiskArray, dataset_in
from .references import Reference, only_name, parse_reference

# What a call writes beside its output.
_OUTPUT_SUFFIXES = (PART_SUFFIX, f"{PART_SUFFIX}.done", JOB_SUFFIX, PASSES_SUFFIX, ".sbatch")
_OLD_SCRIPT_SUFFIX = re.compile(r"\.sbatch\.[0-9]+")
_LACKING_ADVICE = Phrase.of(
    "If it has no tokens to add, leave it out: ",
    Advice("pass a list of the other files to cqsa.open.", "pass --as-matched, or use a pattern without it."),
)


class PartLocation(NamedTuple):
    """The file of a part, the ``name`` of its array if one is given, and the ``pattern`` that has matched it.

    ``flaw`` is one of that pattern as a whole.
    """

    path: str
    name: str | None
    pattern: str = ""
    flaw: Flaw | None = None


class Opener(NamedTuple):
    """The settings with which arrays are opened. Errors name ``argument``. No pattern matches the file ``output``."""

    layout: str | Layout | None = None
    locking: Locking = None
    argument: str = "array"
    follow_links: bool = False
    output: str | None = None

    def array(self, reference: Reference) -> DiskArray:
        """Open the array of a file or a pattern. Raises ArgumentError or StorageError."""
        path, name, transposed = reference
        if is_pattern(path):
            array = self.parts(self._places_of(path, name), fixed_folder(path), path)
        else:
            array = self._in_file(path, name)
        return array.T if transposed else array

    def listed(self, references: Sequence[Reference]) -> DiskArray:
        """Open the parts that a list names, each by a file or a pattern."""
        if len({reference.transposed for reference in references}) > 1:
            found = "parts with and without .T"
            sentence = "only some of its parts end in .T"
            remedy = "Append .T to all of them, or to none."
            raise ArgumentError(self.argument, found, "one order of axes", remedy, sentence=sentence)
        places = []
        for path, name, _ in references:
            places += self._places_of(path, name) if is_pattern(path) else [PartLocation(path, name)]
        array = self.parts(places, _common_folder([place.path for place in places]))
        return array.T if references[0].transposed else array

    def parts(self, places: Sequence[PartLocation], folder: str, pattern: str = "") -> DiskArray:
        """Open the array of these parts, whose files are in or below ``folder``."""
        is_list = JOINS_AS_MATCHED.get()
        if is_list:
            pattern = ""
        inspect_part = PartInspector(self._part, self.locking)
        parts = []
        patterns = []
        for place in places:
            path = place.path
            try:
                part = self._part(path, None) if place.name is None else inspect_part(path, place.name)
            except ArgumentError:  # a pattern may match the result of an earlier call, which has other arrays
                if place.pattern and is_made_from(path, (other.path for other in places), self.locking):
                    continue
                lacking = self._lacking_error(place, places)
                if lacking is None:
                    raise
                if is_list and place.pattern and self._surely_lacks(path, place.name):
                    continue
                raise lacking from None
            if is_list:
                parts.append(part)
                continue
            if place.flaw is not None:
                part = replace(part, flaw=place.flaw)
            if place.pattern:
                part = replace(part, matched_name=path, matched_by="" if pattern else place.pattern)
            parts.append(part)
            patterns.append(place.pattern or pattern)
        if any(patterns):
            parts = with_unwanted_matches_marked(parts, patterns, self.locking)
            parts = _with_missing_shards_marked(parts, patterns)
        parts = [with_unit_of_bounds(part, self.locking) for part in parts]
        array = joined(parts, absolute_path(folder), pattern, self.argument, is_grid=self.layout is TOKENS_FIRST)
        return DiskArray(replace(array, has_given_layout=isinstance(self.layout, str)), self.locking)

    def finds(self, path: str, name: str) -> bool:
        """Whether the file ``path``, or each part of that pattern, has an array ``name``. Raises StorageError."""
        has_name = partial(leads_to_array, name=name, locking=self.locking, follow_links=self.follow_links)
        if not is_pattern(path):
            return has_name(path)
        files = matches(path).files
        lacking = [file for file in files if not has_name(file)]
        # As in ``parts``, the result of an earlier call is no part.
        return len(lacking) < len(files) and all(is_made_from(file, files, self.locking) for file in lacking)

    def _places_of(self, pattern: str, name: str | None) -> list[PartLocation]:
        """Return the inputs that ``pattern`` matches."""
        files = self.inputs_among(matches(pattern).files, pattern, name)
        flaw = self._omission(pattern, files)
        return [PartLocation(file, name, pattern, flaw) for file in files]

    def _omission(self, pattern: str, files: Sequence[str]) -> Flaw | None:
        """Return the flaw that ``pattern`` leaves out a store or a folder like those of its ``files``."""
        for folder in incomplete_folders(pattern, zarr_store.is_store):
            is_of_a_call = folder.endswith(_OUTPUT_SUFFIXES) or is_result(folder, self.locking)
            if not (is_of_a_call or self._is_own_output(folder, None, files)):
                found = f"{folder} without a match for {pattern}"
                return Flaw(found, f"that array in every part, as in {files[0]}", _LACKING_ADVICE)
        return None

    def _lacking_error(self, place: PartLocation, places: Sequence[PartLocation]) -> ArgumentError | None:
        """Return an error if ``place`` lacks its array, which another of the ``places`` has."""
        path = place.path
        name = place.name
        if name is None or not self._lacks(path, name):
            return None
        other = next((other.path for other in places if other.name == name and not self._lacks(other.path, name)), None)
        if other is None:
            return None
        expected = f"that array in every part, as in {other}"
        found = f"the part {path} without {name}"
        sentence = f"the part {path} has no {name}, although {other} has one"
        return ArgumentError(self.argument, found, expected, _LACKING_ADVICE, sentence=sentence)

    def _lacks(self, path: str, name: str) -> bool:
        try:
            return not has_array(path, name, self.locking)
        except CqsaError:
            return True

    def inputs_among(self, files: Sequence[str], pattern: str, name: str | None) -> list[str]:
        """Return the matches of ``pattern`` without the call's own output. Raises ArgumentError if none is left."""
        inputs = [file for file in files if not self._is_own_output(file, name, files)]
        if not inputs:
            remedy = "Check the pattern. The name of a dataset goes after it, as in part-*.h5:/x."
            found = f"{pattern!r}, which matches no file"
            sentence = f"no file matches {pattern!r}"
            raise ArgumentError(self.argument, found, "a file or its parts", remedy, sentence=sentence)
        if name is None or raw.described(name) is None:
            _refuse_tiff_slices(pattern, inputs[0], self.argument)
        return inputs

    def first_input(self, pattern: str) -> str:
        """Return the first match of ``pattern`` that was not computed from the others. Raises as ``inputs_among``."""
        files = self.inputs_among(matches(pattern).files, pattern, None)
        return next((file for file in files if not is_made_from(file, files, self.locking)), files[0])

    def without_output(self, array: DiskArray) -> DiskArray:
        """Return ``array`` without the call's own output, which its pattern has matched when it was opened."""
        stored = array.stored
        if stored.kind != JOINED or not stored.pattern or self.output is None:
            return array
        files = [part.file_or_folder for part in stored.parts]
        parts = [part for part in stored.parts if not self._is_own_output(part.file_or_folder, part.name, files)]
        if len(parts) in (0, len(stored.parts)):
            return array
        rest = joined(parts, stored.path, stored.pattern, self.argument, is_grid=stored.is_grid)
        rest = replace(rest, has_given_layout=stored.has_given_layout)
        if not stored.reversed_by:
            rest = rest.in_layout(stored.layout)
        return DiskArray(rest.reversed() if stored.transposed else rest, array.locking)

    def _in_file(self, path: str, name: str | None, *, is_part: bool = False) -> DiskArray:
        name = only_name(path, self.argument, self.locking) if name is None else name
        return dataset_in(
            path, name, layout=self.layout, locking=self.locking, argument=self.argument,
            follow_links=self.follow_links, is_part=is_part,
        )  # fmt: skip

    def _part(self, path: str, name: str | None) -> StoredArray:
        try:
            with naming_file(path, "part"):
                return self._in_file(path, name, is_part=True).stored
        except ArgumentError:
            if self.layout is not None:
                with suppress(ArgumentError):  # an empty part may have another rank than the layout
                    empty = self._replace(layout=None)._in_file(path, name, is_part=True).stored
                    if 0 in empty.shape:
                        return empty
            raise

    def _is_own_output(self, path: str, name: str | None, files: Sequence[str]) -> bool:
        """Whether ``path`` is the output of the call, or lies in it or in the files of its job.

        A file of that name that has the array, or may have it, stays a part, so that it is not overwritten, unless it
        was computed from the other ``files``.
        """
        if self.output is None or os.path.basename(self.output) not in path:
            return False
        real = os.path.join(os.path.realpath(path), "")
        output = os.path.realpath(self.output)
        if _OLD_SCRIPT_SUFFIX.fullmatch(os.path.realpath(path).removeprefix(output)):
            return True
        if any(real.startswith(os.path.join(output + suffix, "")) for suffix in _OUTPUT_SUFFIXES):
            return True
        if not real.startswith(os.path.join(output, "")):
            return False
        try:
            if name is not None or not is_hdf5(path):  # else any of its datasets may be meant
                self._in_file(path, name, is_part=True)
        except CqsaError:
            if _is_empty(path) or self._surely_lacks(path, name):
                return True
        return is_made_from(output, files, self.locking)

    def _surely_lacks(self, path: str, name: str | None) -> bool:
        """Whether the file opens and lacks the array ``name``; without a name, whether it has no default array."""
        try:
            if name is None:
                return not only_name(path, self.argument, self.locking)
            # These names stand for the file's bytes, so they are in no list of its arrays.
            if name == WHOLE_FILE or (raw.described(name) is not None and not is_hdf5(path)):
                return False
            return not has_array(path, name, self.locking)
        except CqsaError:
            return False


def _is_empty(path: str) -> bool:
    """Whether nothing is stored in this file or folder, or it has been removed."""
    try:
        return not os.listdir(path) if os.path.isdir(path) else os.path.getsize(path) == 0
    except OSError as error:
        return isinstance(error, FileNotFoundError)


def _refuse_tiff_slices(pattern: str, first: str, argument: str) -> None:
    """Raise ArgumentError if the ``first`` match is a TIFF file, whose own error would advise converting it alone."""
    if format_of_file(first) == TIFF:
        found = f"{pattern}, a stack of images in TIFF format"
        sentence = f"{pattern} is a stack of images in TIFF format, which cannot be read directly"
        raise ArgumentError(argument, found, "an array", convert_advice(pattern, "volume.h5"), sentence=sentence)


def with_unwanted_matches_marked(
    parts: Sequence[StoredArray], patterns: Sequence[str], locking: Locking
) -> list[StoredArray]:
    """Return ``parts``, with a flaw in each that its pattern has matched although it is a result or a repetition."""
    return _with_repeats_marked(with_results_marked(parts, patterns, locking), patterns)


def _with_repeats_marked(parts: Sequence[StoredArray], patterns: Sequence[str]) -> list[StoredArray]:
    """Return ``parts``, with a flaw in each that leads to the same array as an earlier match of its pattern.

    A link does so, and a virtual dataset beside its sources.
    """
    first_by_array: dict[object, StoredArray] = {}
    marked = list(parts)
    for number, (part, pattern) in enumerate(zip(parts, patterns, strict=True)):
        for file in part.files:
            first = first_by_array.setdefault((pattern, _file_key(file), file.name), part)
            # Two virtual datasets may show different slices of one source.
            if pattern and first is not part and 0 not in file.shape and (first.kind, part.kind) != (VIRTUAL, VIRTUAL):
                name, other = (one.linked_from[0] if one.linked_from else one.place for one in (part, first))
                found = f"the part {name}, which leads to the same data as {other}"
                flaw = Flaw(found, "a pattern that matches each array once", UNWANTED_MATCH_ADVICE)
                marked[number] = replace(part, flaw=flaw)
    return marked


def _with_missing_shards_marked(parts: Sequence[StoredArray], patterns: Sequence[str]) -> list[StoredArray]:
    """Return ``parts``, with a flaw in the first match of each pattern that lacks a shard."""
    numbers_by_pattern: dict[str, list[int]] = defaultdict(list)
    for number, (part, pattern) in enumerate(zip(parts, patterns, strict=True)):
        if part.matched_name:
            numbers_by_pattern[pattern].append(number)
    marked = list(parts)
    for pattern, numbers in numbers_by_pattern.items():
        flaw = missing_shard(pattern, (parts[number].matched_name for number in numbers))
        if flaw is not None:
            marked[numbers[0]] = replace(parts[numbers[0]], flaw=flaw)
    return marked


def _file_key(file: StoredArray) -> object:
    """Return a key that is equal for all names of a file."""
    return (file.file_inode, file.file_size, file.file_mtime_ns) if file.file_inode else os.path.realpath(file.path)


def refuse_parts(stored: StoredArray, argument: str, remedy: str = "Join them in a virtual dataset.") -> None:
    """Raise ArgumentError for the parts of a pattern or a list, as an ``argument`` without a single token axis."""
    if stored.kind == JOINED:
        expected = f"one array, because {argument} has no single token axis along which parts could be joined"
        found = f"{stored.label}, {stored.parts_summary}"
        sentence = (
            f"{stored.label} is in {stored.parts_summary}, but {argument} has no single token axis along which to join"
            " them"
        )
        raise ArgumentError(argument, found, expected, remedy, sentence=sentence)


def refuse_joined_slices(array: object, entries: int, argument: str) -> None:
    """Raise ArgumentError if ``argument`` has three ``entries``, as for a volume, but ``array`` joins 2-D files."""
    if entries == 3 and isinstance(array, DiskArray) and array.stored.kind == JOINED and array.ndim == 2:
        found = f"3 entries for 2-D files, which are joined to one image of shape {array.shape}"
        remedy = (
            "To make a volume, stack the slices along a new axis: np.stack([cqsa.open(name) for name in names]). If"
            " that is too large for memory, save each slice with the shape (1, rows, columns)."
        )
        sentence = f"it has 3 entries, but the 2-D files are joined into one image of shape {array.shape}"
        raise ArgumentError(argument, found, "2", remedy, sentence=sentence)


def _common_folder(paths: Sequence[str]) -> str:
    folders = [os.path.dirname(absolute_path(path)) for path in paths]
    try:
        return os.path.commonpath(folders)
    except ValueError:  # they are on different drives
        return folders[0]


def dataset(
    reference: str,
    *,
    layout: str | Layout | None = None,
    locking: Locking = None,
    argument: str = "array",
    follow_links: bool = False,
    output: str | None = None,
) -> DiskArray:
    """Open one array: "file.h5:/path", "file.safetensors:name", "file.npy", "store.zarr/name", or a raw file.

    The file may be a pattern, which does not match ``output``, and ".T" may follow. Raises as open_file does, naming
    ``argument``, and ArgumentError if the order of the axes is in doubt.

    >>> dataset("model.h5:/layers/0/q")                               # doctest: +SKIP
    """
    array = Opener(layout, locking, argument, follow_links, output).array(parse_reference(reference, locking))
    refuse_reversed_array(array.stored, argument)
    return array
