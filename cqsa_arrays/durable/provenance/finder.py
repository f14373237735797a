"""Find the inputs of an output or job again, and check their contents.

The user may name an input. Otherwise the search tries its path relative to the output, then the path that was given.
"""

from __future__ import annotations

import os
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Literal

from ...storage import DiskArray, Layout, Locking, dataset_in, describe, place_of
from ...storage.flat import only_name
from ...storage.grids.patches import Patches, cells_of
from ...storage.opening.named import Opener, PartLocation
from ...storage.opening.references import Reference, parse_reference
from ...storage.parts.patterns import is_pattern, matches
from ...storage.zarr.store import is_store
from ...system.caches import lazy_attribute
from ...system.disks import absolute_path, unambiguous_path
from ...system.earlier_releases import NO_QUIRKS, Quirks, misread_job_error, misread_output_error
from ...system.errors import START_OVER, ArgumentError, CqsaError, StorageError
from ...system.wording import Call, Phrase, type_phrase
from ..opening import read_job
from ..records.call_record import unfinished_passes
from ..records.folder import JobFolder
from .earlier_columns import broadcast_column
from .inputs import KnownInput, describe_input, differences, differences_text, naming_argument
from .job_inputs import untouched_vector
from .watch import other_input_error, samples_only_error

Depth = Literal["structure", "sampled", "full"]
"""How much of an input is compared with its record: nothing but the structure, sampled blocks, or everything."""


@dataclass
class Finder:
    """Finds the inputs of ``out``. Error messages show how to name an input in a call of ``command``."""

    out: str
    command: Literal["verify", "resume"]
    locking: Locking
    depth: Depth
    scratch: str | None = None  # the folder for the temporary files of hashes
    trusts_times: bool = False  # see ``untouched_vector``
    # The parts and grids that were found. Several inputs are often the same, and take long to open or to hash.
    _found: dict[object, DiskArray] = field(default_factory=dict, compare=False)

    def find(self, name: str, stored: KnownInput, named: object = None) -> DiskArray | Patches:
        """Return the input that matches ``stored``, as ``_find_array`` does. Patches are made of their array again."""
        if stored.patches is None:
            return self._find_array(name, stored, named)
        array = self._find_array(name, stored, cells_of(named))
        if array.shape != stored.patches.array_shape:
            raise StorageError(f"{name}: {array.stored.label} does not have the {stored.patches} of {self.out}.")
        return Patches(array, stored.patches)

    def _find_array(self, name: str, stored: KnownInput, named: object) -> DiskArray:
        """Return the array that matches ``stored``: the one that the user has ``named``, or the first that is found.

        Raises StorageError if no file is found, or none matches (the message names the first). Raises ArgumentError if
        the input was an array in memory and is not named, or if ``depth`` is "full" and only samples were recorded.
        """
        if self.depth == "full" and stored.full is None:
            raise samples_only_error(self.out)
        key = replace(stored, patches=None), named if isinstance(named, (str, os.PathLike)) else id(named)
        if key in self._found:
            return self._found[key]
        array = self._search(name, stored) if named is None else self._open_named(name, stored, named)
        if stored.parts or stored.patches is not None:
            self._found[key] = array
        return array

    def _search(self, name: str, stored: KnownInput) -> DiskArray:
        """Return the array of the first candidate file that matches ``stored``; else raise the error of the first."""
        if stored.dataset is None:
            found = f"{self.out}, whose input {name} was an array in memory"
            remedy = Phrase.of(
                "In Python, pass the result and repeat the arguments of the call, as in cqsa.verify(result, q, k, v)."
                " Or save the input to a file, and name it: ", self._how_to_name(name, stored),
            )  # fmt: skip
            sentence = f"the input {name} of {self.out} was an array in memory, so it cannot be read again"
            raise ArgumentError("path", found, "an output whose inputs are in files", remedy, sentence=sentence)
        first_error: CqsaError | None = None
        since = f"the job of {self.out} was begun" if self.command == "resume" else f"{self.out} was computed"
        for path in filter(os.path.exists, self._candidates(stored)):
            try:
                array = self._open(name, path, stored.dataset, stored)
                different = self._differences(name, stored, array)
            except CqsaError as error:  # the dataset is missing or of another kind, or the file is unreadable
                if first_error is None:
                    first_error = error
                continue
            if not different:
                return array
            if first_error is None:
                place = f"the input in {path}" if _is_listed(stored) else place_of(path, stored.dataset)
                first_error = StorageError(
                    f"{name}: {place} has changed since {since}"
                    f" ({differences_text(different)}). If the original data is in another file, name it: ",
                    self._how_to_name(name, stored), self._advice_if_misread(),
                )  # fmt: skip
        if first_error is not None:
            raise first_error
        what = f"folder with the part {stored.parts[0].file}:" if _is_listed(stored) else "file"
        raise StorageError(
            f"{name}: the input {stored.dataset} of {self.out} was not found. There is no {what}"
            f" {' or '.join(self._candidates(stored))}. Name where it is now: ", self._how_to_name(name, stored),
        )  # fmt: skip

    def _advice_if_misread(self) -> Phrase:
        """Return what to do about an input that only seems changed, because it is no longer read as it was."""
        if not self._quirks.is_before_0_11:
            return Phrase.of("")
        remedy = START_OVER if self.command == "resume" else "Compute it again."
        return Phrase.of(" If it has not changed, an earlier release has misread it. ", remedy)

    def _candidates(self, stored: KnownInput) -> list[str]:
        """Paths to try: relative to the output (also with links resolved), as given, and the old absolute path.

        Earlier releases recorded paths by ``os.path.abspath``, which drops "link/..", so that reading is tried too.
        """
        paths: list[str] = []
        if stored.relative is not None:
            for out in (absolute_path(self.out), os.path.abspath(self.out), os.path.realpath(self.out)):
                paths.append(_recorded_path(os.path.dirname(out), stored.relative))
        for path in (stored.given, stored.path):
            if path is not None:
                paths += [absolute_path(path), os.path.abspath(path)]
        return list(dict.fromkeys(paths))

    def _open(self, name: str, path: str, dataset: str, stored: KnownInput) -> DiskArray:
        """Open an input the way that the version that began the job read it: with or without decoding."""
        if _is_listed(stored):
            return self._open_parts(name, path, stored)
        # The record of a virtual dataset names its sources, and so may lead anywhere, like that of any input.
        open_array = partial(
            dataset_in, path, dataset, layout=stored.opening_layout, locking=self.locking,
            argument=stored.opening_argument(name), follow_links=stored.virtual,
        )  # fmt: skip
        if not self._quirks.is_before_0_11:
            return self._as_recorded(name, open_array(), stored)
        array = open_array(undecoded=True)
        if not (array.stored.ignored_encoding and self._quirks.ignores_encodings):
            try:
                array = open_array()
            except ArgumentError as refusal:  # the array is there, so its meaning is at fault
                raise self._misread_error(str(refusal).removesuffix(".")) from refusal
        return self._as_recorded(name, array, stored)

    def _open_parts(self, name: str, folder: str, stored: KnownInput) -> DiskArray:
        """Open the recorded parts in ``folder``, whatever other files are there now."""
        places = [PartLocation(_recorded_path(folder, part.file), part.dataset) for part in stored.parts]
        missing = [place.path for place in places if not os.path.exists(place.path)]
        if missing:
            others = f", and so are {len(missing) - 1} others" if len(missing) > 1 else ""
            raise StorageError(
                f"{name}: the part {missing[0]} of {self.out} is missing{others}. Put it back, or name the folder or a"
                " pattern of the parts: ", self._how_to_name(name, stored),
            )  # fmt: skip
        return self._as_recorded(name, self._opener(name, stored).parts(places, folder), stored)

    def _opener(self, name: str, stored: KnownInput) -> Opener:
        argument = stored.opening_argument(name)
        return Opener(Layout(stored.layout), self.locking, argument, follow_links=True, output=self.out)

    def _open_reference(self, name: str, stored: KnownInput, text: str) -> DiskArray:
        """Open what ``text`` names. Without a dataset, the recorded one is meant."""
        path, dataset, _ = parse_reference(text, self.locking)
        if is_pattern(path):
            folder, files = matches(path)
            recorded = {_recorded_path(absolute_path(folder), part.file) for part in stored.parts}
            has_same_names = dataset is None or dataset.strip("/") == (stored.dataset or "").strip("/")
            if recorded and has_same_names and recorded <= set(map(absolute_path, files)):
                # Newer files are no parts of this input.
                return self._open_parts(name, unambiguous_path(folder), stored)
            dataset = dataset or (stored.parts[0].dataset if stored.parts else stored.dataset)
            return self._as_recorded(name, self._opener(name, stored).array(Reference(path, dataset, False)), stored)
        if stored.parts and os.path.isdir(path) and not is_store(path):
            return self._open_parts(name, _folder_of_parts(path, stored), stored)
        single = replace(stored, virtual=True) if stored.parts else stored  # a virtual dataset may join the parts now
        return self._open(name, path, dataset or stored.dataset or only_name(path) or f"/{name}", single)

    @lazy_attribute
    def _quirks(self) -> Quirks:
        """The quirks of the release that began the job or the output."""
        if self.command == "verify":
            return Quirks.of_output(describe(self.out, locking=self.locking).attributes)
        record = unfinished_passes(self.out) or read_job(JobFolder(self.out))
        return NO_QUIRKS if record is None else Quirks.of_version(record.package)

    def _as_recorded(self, name: str, array: DiskArray, stored: KnownInput) -> DiskArray:
        """Return ``array`` with its axes as the record has them."""
        array = array.as_recorded()
        self._refuse_short(name, array, stored)
        if array.stored.transposed != stored.transposed:
            array = array.T
        return array.in_layout(Layout(stored.layout)) if array.ndim == len(stored.layout) else array

    def _refuse_short(self, name: str, array: DiskArray, stored: KnownInput) -> None:
        """Raise StorageError if the job has left out unwritten records. Else the input would only seem changed."""
        short = next((file for file in array.stored.files if file.written_shape is not None), None)
        if short is None or not (self._quirks | stored.quirks).ignores_unwritten_records:
            return
        raise self._misread_error(f"{name}: the unwritten records of {short.place} were left out")

    def _misread_error(self, fault: str) -> StorageError:
        error_of = misread_job_error if self.command == "resume" else misread_output_error
        return error_of(self.out, fault)

    def _open_named(self, name: str, stored: KnownInput, named: object) -> DiskArray:
        """Open the array that the user has named; a file without a dataset is opened at the recorded dataset."""
        if isinstance(named, DiskArray) and named.stored.has_parts:
            named.stored.check_unchanged()
            array = self._as_recorded(name, named, stored)
        elif isinstance(named, DiskArray):
            array = self._open(name, named.stored.path, named.stored.name, replace(stored, parts=()))
        elif isinstance(named, (str, os.PathLike)):
            array = self._open_reference(name, stored, os.fspath(named))
        else:
            expected = 'the text "file.h5:/path" or an array of cqsa.open()'
            raise ArgumentError(name, type_phrase(named), expected, self._advice_for_array(stored))
        different = self._differences(name, stored, array)
        if not different:
            return array
        if self.command == "resume":
            raise other_input_error(name, array.stored.label, self.out, different, of_file=True)
        raise StorageError(
            f"{name}: {array.stored.label} is not the input that {self.out} was computed from"
            f" ({differences_text(different)}). Name that input: ", self._how_to_name(name, stored),
        )  # fmt: skip

    def _advice_for_array(self, stored: KnownInput) -> str:
        """Return what to do instead of passing an array in memory as the place of an input."""
        if stored.dataset is not None:
            return "Leave it out to search for the file."
        if self.command == "resume":
            return (
                "It was an array in memory, so save it to a file and name that. To continue, you can repeat the call."
            )
        return (
            "It was an array in memory, so save it to a file and name that. Or pass the result instead of the name of"
            " its file, and repeat the arguments of the call, as in cqsa.verify(result, q, k, v)."
        )

    def _differences(self, name: str, stored: KnownInput, array: DiskArray) -> list[str]:
        if self.depth == "structure":
            return []
        with closing(stored.open_source(array)) as opened:
            if self.trusts_times and untouched_vector(name, opened, stored):
                return []
            opened.use_scratch(self.scratch)
            source = broadcast_column(name, opened, stored) or opened
            different = differences(stored, replace(describe_input(source), patches=stored.patches))
            if not different and self.depth == "full":
                hashed = describe_input(source, full=True, repeated=stored.repeated)
                return differences(stored, replace(hashed, patches=stored.patches))
        return different

    def _how_to_name(self, name: str, stored: KnownInput) -> Phrase:
        """The end of an error message: the call with which the user names the input."""
        argument = naming_argument(name)
        if _is_listed(stored) and argument.name != "inputs":
            extension = os.path.splitext(stored.parts[0].file)[1]
            argument = replace(argument, value=f"FOLDER/*{extension}")
        return Phrase.of(Call(self.command, self.out, (argument,)), ".")


def _recorded_path(folder: str, relative: str) -> str:
    """Return the path that a record has ``relative`` to ``folder``. In a record, ".." only drops the name before it."""
    return os.path.normpath(os.path.join(folder, relative))


def _folder_of_parts(named: str, stored: KnownInput) -> str:
    """Return the folder in which the recorded paths of parts begin, if the user has ``named`` it.

    Earlier releases dropped "link/.." from that folder, and recorded the parts relative to what was left.
    """
    readings = (unambiguous_path(named), os.path.normpath(named))
    for folder in readings:
        if os.path.exists(_recorded_path(folder, stored.parts[0].file)):
            return folder
    return readings[0]


def _is_listed(stored: KnownInput) -> bool:
    """Whether the record alone says which parts the input has. A virtual dataset says that itself."""
    return bool(stored.parts) and not stored.virtual
