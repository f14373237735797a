"""Open the array that a text names: one in a file, or the parts of a pattern or a list."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from ...system.errors import ArgumentError, CqsaError
from ..disk_array import DiskArray, dataset_in
from ..layout import Layout
from ..parts.joining import joined
from ..parts.outputs import is_made_from
from ..parts.patterns import is_pattern, matches
from ..stored_array import JOINED, StoredArray, refuse_reversed_array
from ..writing.partfile import JOB_SUFFIX, PART_SUFFIX, PASSES_SUFFIX
from .inspection import Locking, PartInspector
from .references import Reference, only_name, parse_reference
from .signatures import is_hdf5

# What a call writes beside its output.
_OUTPUT_SUFFIXES = (PART_SUFFIX, f"{PART_SUFFIX}.done", JOB_SUFFIX, PASSES_SUFFIX, ".sbatch")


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
            folder, files = matches(path)
            array = self.parts([(file, name) for file in self.inputs_among(files, path, name)], folder, path)
        else:
            array = self._in_file(path, name)
        return array.T if transposed else array

    def listed(self, references: Sequence[Reference]) -> DiskArray:
        """Open the parts that a list names, each by a file or a pattern."""
        if len({reference.transposed for reference in references}) > 1:
            raise ArgumentError(self.argument, "parts with and without .T", "one order of axes", "Reverse all or none.")
        places = []
        for path, name, _ in references:
            files = self.inputs_among(matches(path).files, path, name) if is_pattern(path) else [path]
            places += [(file, name) for file in files]
        array = self.parts(places, _common_folder([file for file, _ in places]))
        return array.T if references[0].transposed else array

    def parts(self, places: Sequence[tuple[str, str | None]], folder: str, pattern: str = "") -> DiskArray:
        """Open the array of these parts, each a file in or below ``folder`` and a name."""
        inspect_part = PartInspector(self._part, self.locking)
        parts = []
        for path, name in places:
            try:
                parts.append(self._part(path, None) if name is None else inspect_part(path, name))
            except ArgumentError:  # the pattern may match the result of an earlier call, which has other arrays
                if not (pattern and is_made_from(path, (file for file, _ in places), self.locking)):
                    raise
        return DiskArray(joined(parts, os.path.abspath(folder), pattern, self.argument), self.locking)

    def inputs_among(self, files: Sequence[str], pattern: str, name: str | None) -> list[str]:
        """Return the matches of ``pattern`` without the call's own output. Raises ArgumentError if none is left."""
        inputs = [file for file in files if not self._is_own_output(file, name, files)]
        if not inputs:
            remedy = "Check the pattern, and name a data set after it, such as part-*.h5:/x."
            raise ArgumentError(self.argument, f"{pattern!r}, which matches no file", "a file or its parts", remedy)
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
        rest = joined(parts, stored.path, stored.pattern, self.argument)
        if not stored.reversed_by:
            rest = rest.in_layout(stored.layout)
        return DiskArray(rest.reversed() if stored.transposed else rest, array.locking)

    def _in_file(self, path: str, name: str | None, *, is_part: bool = False) -> DiskArray:
        name = only_name(path, self.argument) if name is None else name
        return dataset_in(
            path, name, layout=self.layout, locking=self.locking, argument=self.argument,
            follow_links=self.follow_links, is_part=is_part,
        )  # fmt: skip

    def _part(self, path: str, name: str | None) -> StoredArray:
        try:
            return self._in_file(path, name, is_part=True).stored
        except ArgumentError as error:
            if self.layout is not None:
                with suppress(ArgumentError):  # an empty part may have another rank than the layout
                    empty = self._replace(layout=None)._in_file(path, name, is_part=True).stored
                    if 0 in empty.shape:
                        return empty
            if path in error.found:  # do not name the part twice
                raise
            raise ArgumentError(
                error.argument, f"{error.found} in the part {path}", error.expected, error.remedy
            ) from error

    def _is_own_output(self, path: str, name: str | None, files: Sequence[str]) -> bool:
        """Whether ``path`` is the output of the call, or lies in it or in the files of its job.

        A file of that name that has the array stays a part, so that it is not overwritten, unless it was computed from
        the other ``files``.
        """
        if self.output is None or os.path.basename(self.output) not in path:
            return False
        real = os.path.join(os.path.realpath(path), "")
        output = os.path.realpath(self.output)
        if any(real.startswith(os.path.join(output + suffix, "")) for suffix in _OUTPUT_SUFFIXES):
            return True
        if not real.startswith(os.path.join(output, "")):
            return False
        try:
            if name is not None or not is_hdf5(path):  # else any of its data sets may be meant
                self._in_file(path, name, is_part=True)
        except CqsaError:
            return True
        return is_made_from(output, files, self.locking)


def refuse_parts(stored: StoredArray, argument: str) -> None:
    """Raise ArgumentError for the parts of a pattern or a list, as an ``argument`` without a single token axis."""
    if stored.kind == JOINED:
        expected = f"one array, because {argument} has no single token axis along which parts could be joined"
        raise ArgumentError(
            argument, f"{stored.label}, {stored.parts_summary}", expected, "Join them by a virtual data set."
        )


def _common_folder(paths: Sequence[str]) -> str:
    folders = [os.path.dirname(os.path.abspath(path)) for path in paths]
    try:
        return os.path.commonpath(folders)
    except ValueError:  # they are on different drives
        return folders[0]


def dataset(
    reference: str,
    *,
    layout: str | None = None,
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
