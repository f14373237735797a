"""The recorded content and location of each input.

Two inputs are the same if their layout, shape, type, file size and hashes agree; paths and times do not matter. The
sampled hash (``storage.integrity.content``) is always recorded. It detects changes of the file size and of sampled
blocks only. The full hash detects any change. It is recorded on request, and by a new job if that is cheap
(``hash_cost``) or if no file holds the values. Inode and times tell when to compute hashes again; only a job without a
full hash relies on them (``job_inputs``). An input in parts has a size and hashes for each of them.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Hashable, Mapping
from dataclasses import asdict, dataclass, replace
from hashlib import sha256
from string import digits
from typing import Any, NamedTuple

import numpy as np

from ...engine import Inputs
from ...planner import INPUTS, MASKS
from ...planner.reduction import Reduction
from ...storage import INTEGERS, SUPPORTED, DiskArray, Layout, TokenSource, part_statuses
from ...storage.base.layout import LOGICAL_AXES, MAX_FILE_RANK, NO_LAYOUT
from ...storage.boxes.records import recorded_layout, recorded_shape, recorded_source
from ...storage.grids.geometry import PatchGeometry
from ...storage.grids.patches import ARRAY
from ...storage.grids.source import geometry_of, patches_in
from ...storage.integrity.broadcast import broadcast_axes, distinct_elements
from ...storage.integrity.content import Check, full_hash, never_stop, sampled_hash, spread_hash
from ...storage.libraries.sliced import SlicedSource
from ...storage.lookup.file_times import FileTime
from ...storage.opening.references import parse_reference
from ...storage.parts.files import HASH_DIGITS, PartContent, PartFiles, combined
from ...storage.parts.patterns import fixed_folder
from ...storage.parts.sources import PartsInput
from ...storage.sources.box_source import BoxSource
from ...storage.sources.source import Source
from ...storage.sources.stored_array import JOINED
from ...system.disks import absolute_path, can_name_a_file
from ...system.earlier_releases import MARKS, NO_QUIRKS, Quirks
from ...system.errors import START_OVER, ArgumentError, StorageError, as_storage_error
from ...system.platforms import host
from ...system.wording import Choice
from ..records.earlier_records import upgraded
from ..records.record_file import Fields

# Limit for sizes in HDF5, and for inodes and times of file systems.
LARGEST = 2**64
_HASH = r"[0-9a-f]{64}"
_PART_HASH = re.compile(f"[0-9a-f]{{{HASH_DIGITS}}}")
# An error names at most this many parts.
MAX_PARTS_NAMED = 3
# The hash of an array that does not repeat along the axes that its record names. No array has it otherwise.
_NOT_REPEATED = "0" * 64


@dataclass(frozen=True, slots=True)
class Hints:
    """Inode and times of a file. They change whenever the file does, but may also change without it."""

    inode: int
    ctime_ns: int
    mtime_ns: int

    @classmethod
    def of(cls, path: str, *, parts: bool = True) -> Hints:
        """The hints of the input in the file ``path``; with ``parts``, the newest times of a Zarr array's files."""
        status = os.stat(path)
        ctime_ns = host.change_time_ns(path)
        mtime_ns = status.st_mtime_ns
        if parts:
            for part in part_statuses(path):
                ctime_ns = max(ctime_ns, part.st_ctime_ns)
                mtime_ns = max(mtime_ns, part.st_mtime_ns)
        return cls(status.st_ino % LARGEST, ctime_ns, mtime_ns)

    @classmethod
    def of_parts(cls, files: PartFiles) -> Hints:
        """The newest times of all files of an input in parts, and a hash of their inodes."""
        states = [state for of_part in files.states() for state in of_part]
        inodes = int.from_bytes(sha256(str([state.inode for state in states]).encode()).digest()[:8])
        ctime_ns = max((state.ctime_ns for state in states), default=0)
        return cls(inodes, ctime_ns, max((state.mtime_ns for state in states), default=0))


class KnownPart(NamedTuple):
    """The record of one part: its ``file`` relative to the folder of the whole, and its ``PartContent``."""

    file: str
    dataset: str
    size: int
    sample: str
    full: str | None = None
    spread: str | None = None

    @property
    def content(self) -> PartContent:
        return PartContent(self.size, self.sample, self.full, self.spread)

    @property
    def row(self) -> list[object]:
        """The fields for JSON, without their names: there may be many parts. Version 0.5.0 reads no ``spread``."""
        return [value for value in (self.file, self.dataset, self.size, self.sample, self.full) if value is not None]


@dataclass(frozen=True, slots=True)
class KnownInput:
    """The record of one input.

    ``shape`` is the array's shape in its ``layout``. ``size`` is the file size in bytes, None for an array in memory.
    ``sample`` is the sampled hash, None only in files of earlier versions; ``full`` is the full hash, None unless it
    was requested or is ``automatic``. The file with the dataset ``dataset`` was at the path ``relative`` to the
    output's folder; ``given`` is its path as the user typed it. ``path`` is the absolute path, which outputs omit so
    that their bytes do not depend on the folder.

    The paths of an input with ``parts`` are those of the folder that contains them, unless it is a ``virtual``
    dataset. Its size and hashes are combined from theirs. A ``transposed`` input has its ``shape`` after the reversal.

    ``spread`` is the hash of further samples, which only some shapes of a single array have. ``quirks`` are those
    that the record has marks for: the input belongs to a call that an earlier release began.

    A job without the full hash keeps the ``times`` of all files behind the input, also behind another library's array.
    ``is_read_unchanged`` says whether these files hold all its values. It is None in outputs, and in jobs before 0.12.

    The full hash of a broadcast view covers only index 0 of the logical axes whose letters are in ``repeated``. Two
    hashes are comparable only if these are the same. Releases before 0.13 hashed all elements.

    If the input is ``patches``, all other fields describe their array; see ``storage.boxes.records``.
    """

    layout: str
    shape: tuple[int, ...]
    dtype: str
    size: int | None
    sample: str | None
    full: str | None = None
    dataset: str | None = None
    relative: str | None = None
    given: str | None = None
    path: str | None = None
    hints: Hints | None = None
    transposed: bool = False
    virtual: bool = False
    parts: tuple[KnownPart, ...] = ()
    spread: str | None = None
    patches: PatchGeometry | None = None
    quirks: Quirks = NO_QUIRKS
    automatic: bool = False
    times: tuple[FileTime, ...] = ()
    is_read_unchanged: bool | None = None
    repeated: str = ""

    @property
    def has_full_check(self) -> bool:
        """Whether the caller has asked for the full hash. Only then are the coordinates of the input checked too."""
        return self.full is not None and not self.automatic

    @property
    def array_shape(self) -> tuple[int, ...]:
        """The shape of the array itself, which as a grid may have more axes than ``shape``."""
        return self.shape if self.patches is None else self.patches.array_shape

    @property
    def element_bytes(self) -> int:
        """The size of the elements that a full hash covers."""
        lengths = dict(zip(self.layout, self.shape, strict=False))
        count = math.prod(self.shape) // math.prod(lengths.get(letter, 1) for letter in self.repeated)
        return count * np.dtype(SUPPORTED.get(self.dtype, self.dtype)).itemsize

    @property
    def opening_layout(self) -> Layout:
        """The layout with which its file is opened."""
        return NO_LAYOUT if len(self.array_shape) > MAX_FILE_RANK else Layout(self.layout)

    def opening_argument(self, name: str) -> str:
        """Return the argument as which the input ``name`` is opened. As q or k, booleans would be refused."""
        return ARRAY if self.patches is not None and self.dtype == "bool" else name

    def open_source(self, array: DiskArray) -> Source:
        """Open ``array`` as this input was read, to compare its stored elements. The caller closes it."""
        return array.source() if self.patches is None else array.boxes()

    @property
    def content(self) -> dict[str, object]:
        """The fields that do not depend on location and time, for JSON."""
        content: dict[str, object] = {
            "layout": self.layout, "shape": list(self.shape), "dtype": self.dtype, "size": self.size,
            "sample": self.sample,
        }  # fmt: skip
        if self.patches is not None:
            content["patches"] = self.patches.to_dict()
        return content

    @property
    def attributes(self) -> dict[str, object]:
        """The fields that an output stores, for JSON: the same for any run of the same job with the same file names."""
        rest = {name: getattr(self, name) for name in ("full", "spread", "dataset", "relative", "given")}
        rest |= {name: True for name in ("transposed", "virtual", "automatic") if getattr(self, name)}
        rest |= self.quirks.marks
        if self.repeated and self.full is not None:
            rest["repeated"] = self.repeated
        if self.parts:
            rest["parts"] = [part.row for part in self.parts]
        if self.parts and all(part.spread is not None for part in self.parts):
            rest["spread"] = [part.spread for part in self.parts]
        return {name: value for name, value in (self.content | rest).items() if value is not None}

    @property
    def record(self) -> dict[str, object]:
        """The fields that a job's record stores, for JSON and ``read_inputs``."""
        path = {} if self.path is None else {"path": self.path}
        reading = {} if self.is_read_unchanged is None else {"read_unchanged": self.is_read_unchanged}
        return self.attributes | path | reading | self.time_fields

    @property
    def time_fields(self) -> dict[str, object]:
        """The fields of ``record`` that have the inodes and times of its files."""
        fields: dict[str, object] = asdict(self.hints) if self.hints else {}
        if self.times and self.full is None:
            fields["times"] = [list(file) for file in self.times]
        return fields


def differences(stored: KnownInput, now: KnownInput) -> list[str]:
    """Return the names of the content fields that both have, and that differ, such as "shape" or "sample".

    If parts differ, return their names instead. Full hashes with other ``repeated`` axes are not compared.
    """
    if stored.patches != now.patches:
        return ["patches"]
    different_parts = part_differences(stored, now)
    if different_parts:
        return different_parts
    names = (*stored.content, "full") if stored.repeated == now.repeated else stored.content
    values = [(name, getattr(stored, name), getattr(now, name)) for name in names]
    different = [name for name, old, new in values if not _agree(old, new)]
    if not different and not _agree(stored.spread, now.spread):
        return ["sample"]
    return different


def differences_text(different: list[str]) -> str:
    """Return the result of ``differences`` for a message.

    >>> differences_text(["shape", "sample"])
    'differences: shape, sampled values'
    """
    words = {"sample": "sampled values", "full": "values"}
    return f"differences: {', '.join(words.get(name, name) for name in different)}"


def _agree(old: object, new: object) -> bool:
    """Whether two fields are equal, or one was not recorded."""
    return old == new or old is None or new is None


def part_differences(stored: KnownInput, now: KnownInput) -> list[str]:
    """Name the parts that were changed, added or removed. Parts that only have other names are the same."""
    if not (stored.parts and now.parts):
        return []
    if len(stored.parts) == len(now.parts):
        pairs = zip(stored.parts, now.parts, strict=True)
        changed = [(old.file, new.file) for old, new in pairs if not _is_same_part(old, new)]
        names = [f"the part {new}" if new == old else f"the part {new} in place of {old}" for old, new in changed]
    else:
        old_files = {part.file for part in stored.parts}
        new_files = {part.file for part in now.parts}
        names = [f"{len(now.parts)} parts instead of {len(stored.parts)}"]
        names += [f"{part.file} is new" for part in now.parts if part.file not in old_files]
        names += [f"{part.file} is missing" for part in stored.parts if part.file not in new_files]
    others = len(names) - MAX_PARTS_NAMED
    return names if others <= 0 else [*names[:MAX_PARTS_NAMED], f"and {others} more"]


def _is_same_part(old: KnownPart, new: KnownPart) -> bool:
    return all(map(_agree, old.content, new.content))


def describe_inputs(
    inputs: Inputs, out: str, *, given: Mapping[str, object], full: bool = False, check: Check = never_stop
) -> dict[str, KnownInput]:
    """Describe the inputs of the output ``out`` by name; ``full``: compute full hashes, too.

    ``given`` maps them to the arguments that named them, of which text and paths are recorded. A dataset used for
    several inputs is read once. ``check`` is called often, and may raise an error to stop.
    """
    # Records describe the elements as stored, not in the type in which the call reads them.
    by_key: dict[object, KnownInput] = {}
    folder = os.path.dirname(absolute_path(out))

    def describe_once(source: Source, key: object) -> KnownInput:
        if key not in by_key:
            by_key[key] = _with_location(describe_input(source, full=full, check=check), source, folder)
        return by_key[key]

    records = {}
    for name, source in inputs.named.items():
        stored = source.innermost
        if isinstance(stored, PartsInput):
            records[name] = describe_once(source, stored.content_key or name)
            continue
        path = source.identity.get("path")
        dataset = source.identity.get("dataset")
        if not (isinstance(path, str) and isinstance(dataset, str)):  # no dataset that could be opened again
            content_key = stored.content_key if isinstance(stored, SlicedSource) else None
            records[name] = describe_once(source, content_key or name)
            continue
        known = describe_once(source, (path, dataset, _recorded_layout(stored).name, "transposed" in source.identity))
        argument = given.get(name)
        relative = _relative_path(path, folder)
        given_path = parse_reference(os.fspath(argument)).path if isinstance(argument, (str, os.PathLike)) else None
        if given_path is not None and absolute_path(given_path) != path:
            given_path = None  # it leads to another file by now
        records[name] = replace(known, dataset=dataset, relative=relative, given=given_path, path=path)
    return {name: replace(record, patches=geometry_of(inputs[name])) for name, record in records.items()}


def _with_location(known: KnownInput, source: Source, folder: str) -> KnownInput:
    """Return the record of an input in parts with its paths, for an output in ``folder``; any other as it is."""
    files = part_files(source)
    if files is None or not files.array.on_disk:  # a virtual dataset may be in memory
        return known
    array = files.array
    given_path: str | None = fixed_folder(array.pattern) or os.curdir
    if not array.pattern or absolute_path(str(given_path)) != array.path:
        given_path = None
    relative = _relative_path(array.path, folder)
    return replace(known, dataset=array.name, relative=relative, given=given_path, path=array.path)


def part_files(source: Source) -> PartFiles | None:
    """Return the files of an input in parts; None for other inputs."""
    stored = source.innermost
    return stored.files if isinstance(stored, PartsInput) else None


def _describe_parts(files: PartFiles, full: bool, check: Check) -> KnownInput:
    array = files.array
    hints = Hints.of_parts(files)
    contents = files.contents(full=full, check=check)
    folder = array.path if array.kind == JOINED else os.path.dirname(array.path)
    parts = tuple(
        KnownPart(_part_path(part.name_within(folder), folder), part.name, *content)
        for part, content in zip(array.parts, contents, strict=True)
    )
    size, sample, whole_hash, _ = combined(contents, files.arrangement())
    # Stored records have float64 for rebased times of uint64, which calls convert to that type.
    has_signed_times = any(part.encoding is not None and part.encoding.is_signed_time for part in array.parts)
    dtype = "float64" if has_signed_times else array.dtype.name
    return KnownInput(
        array.layout.name, array.shape, dtype, size, sample, whole_hash, hints=hints,
        transposed=array.transposed, virtual=array.kind != JOINED, parts=parts,
    )  # fmt: skip


def _part_path(path: str, folder: str) -> str:
    """Return the path of a part relative to ``folder``, with slashes. A link may have led out of that folder."""
    return (_relative_path(path, folder) if os.path.isabs(path) else None) or path.replace(os.sep, "/")


def _relative_path(path: str, folder: str) -> str | None:
    """``path`` relative to ``folder``, with slashes on every system; None if they are on different drives."""
    try:
        return os.path.relpath(path, folder).replace(os.sep, "/")
    except ValueError:
        return None


def _recorded_layout(stored: Source) -> Layout:
    if isinstance(stored, BoxSource):
        return recorded_layout(stored.shape)
    assert isinstance(stored, TokenSource)
    return stored.layout


def describe_input(
    source: Source, *, full: bool = False, check: Check = never_stop, repeated: str | None = None
) -> KnownInput:
    """Describe the content of ``source``, with the hints of its file from before it was read.

    To compare its full hash with that of a record, pass the ``repeated`` axes of that record.
    """
    files = part_files(source)
    if files is not None:
        return _describe_parts(files, full, check)
    stored = source.innermost
    identity = stored.identity
    path = identity.get("path")
    hashed = _hashed_source(source)
    with as_storage_error(str(path), "The file has disappeared since it was opened."):
        hints = None if path is None else Hints.of(str(path))
    shape = identity["shape"]
    size = identity.get("size")
    assert isinstance(shape, list)
    if repeated is None:
        repeated = broadcast_axes(source)
    return KnownInput(
        layout=_recorded_layout(stored).name,
        shape=recorded_shape(tuple(shape)),
        dtype=hashed.dtype.name,
        size=size if isinstance(size, int) else None,
        sample=sampled_hash(hashed, check),
        full=distinct_hash(hashed, repeated, check) if full else None,
        hints=hints,
        transposed="transposed" in identity,
        spread=spread_hash(hashed, check) or None,
        repeated=repeated,
    )


def distinct_hash(source: Source, repeated: str, check: Check) -> str:
    """Return the full hash of ``source`` for a record with these ``repeated`` axes."""
    distinct = distinct_elements(source, repeated, check)
    return _NOT_REPEATED if distinct is None else full_hash(distinct, check)


def _hashed_source(source: Source) -> Source:
    """Return the source of the elements that the record of ``source`` hashes."""
    patches = patches_in(source)
    if patches is not None and source.innermost.identity.get("path") is None:
        return recorded_source(patches.cells)  # a sample of a lazy array may cost as much as its temporary copy
    return source.innermost


def with_full_hashes(
    known: Mapping[str, KnownInput], sources: Mapping[str, Source], check: Check = never_stop
) -> dict[str, KnownInput]:
    """Return the ``known`` records with full hashes of their ``sources``. An array is read once for all its inputs."""
    hashed_by_array: dict[Hashable, KnownInput] = {}
    records = {}
    for name, record in known.items():
        key = array_key(record, sources[name])
        if key not in hashed_by_array:
            hashed_by_array[key] = _with_full_hash(record, sources[name], check)
        hashed = hashed_by_array[key]
        records[name] = replace(record, full=hashed.full, parts=hashed.parts)
    return records


def _with_full_hash(known: KnownInput, source: Source, check: Check) -> KnownInput:
    if known.parts:
        return describe_input(source, full=True, check=check)
    patches = patches_in(source)
    hashed = source if patches is None else patches.cells  # through the temporary copy that the job needs anyway
    return replace(known, full=distinct_hash(hashed, known.repeated, check))


def array_key(known: KnownInput, source: Source) -> Hashable:
    """Return a key that is equal for open inputs that read the same array in the same way."""
    stored = source.innermost
    place = None if known.dataset is None else (known.path, known.dataset)
    array = stored.content_key or place or id(getattr(stored, "array", stored))
    return array, known.layout, known.transposed, known.sample, known.repeated


def read_known_inputs(found: object, out: str, request: Mapping[str, Any] | None = None) -> dict[str, KnownInput]:
    """Parse ``found``, the inputs in the record of the job of ``out``.

    The job's ``request`` says which inputs are required; without one, those of attention are. Raises StorageError if an
    input is missing or invalid.
    """
    try:
        known = read_inputs(upgraded(found, found) if isinstance(found, dict) else found)
        needed = [spec.name for spec in Reduction.from_dict(request or {}).inputs if not spec.made_by]
        if not known.keys() >= set(needed):
            raise ValueError(f"it does not name {', '.join(needed)}")
        if missing := [name for name, record in known.items() if record.sample is None]:
            raise ValueError(f"{missing[0]}: sample is None")
        return known
    except ValueError as error:
        raise StorageError(f"{out}.job: its record is damaged ({error}). ", START_OVER) from error


def read_inputs(found: object) -> dict[str, KnownInput]:
    """Read the inputs from a job's record or an output. Raises ValueError if there are none, or one is invalid."""
    if not isinstance(found, dict) or not found or not all(isinstance(record, dict) for record in found.values()):
        raise ValueError("it does not name its inputs")
    return {name: _InputFields(record, name).parse() for name, record in found.items()}


def named_inputs(named: Mapping[str, Any], known: Mapping[str, KnownInput]) -> dict[str, Any]:
    """Return the locations that the user has ``named``, by input. Raises ArgumentError for an unknown input.

    ``mask`` may list several locations. Earlier releases named the mask by ``bias``, which still works if the job has
    no bias.
    """
    places = {name: place for name, place in named.items() if place is not None}
    for name in places.keys() - {*known, *INPUTS, "mask"}:
        raise ArgumentError("inputs", ascii(name), f"one of the job's inputs ({', '.join(known)})")
    default_masks = () if "bias" in known else places.get("bias", ())
    masks = places.pop("mask", default_masks)
    if not isinstance(masks, (list, tuple)):
        masks = [masks]
    for name, record in known.items():
        if record.patches is not None and record.patches.is_presence and "k" in places:  # it reads the array of k
            places[name] = places["k"]
    return places | dict(zip(MASKS, masks, strict=False))


def naming_argument(name: str) -> Choice:
    """Return the argument that says where the input ``name`` is."""
    return Choice(name.rstrip(digits) if name in (*INPUTS, *MASKS) else "inputs", ...)


class _InputFields(Fields):
    """The record of one input. Here ``path`` is the name of the input.

    Methods raise ValueError, because only the caller knows whether the record comes from a job or an output.
    """

    def wrong(self, name: str) -> ValueError:
        return ValueError(f"{self.path}: {name} is {self.found.get(name)!a:.80}")

    def parse(self) -> KnownInput:
        """The inverse of ``KnownInput.record`` and ``attributes``; also reads the formats of earlier versions."""
        stored = self.found
        layout = self.text("layout")
        shape = self.checked("shape", (list,), lambda shape: all(type(n) is int and 0 < n < LARGEST for n in shape))
        if not 1 <= len(shape) <= 4:
            raise self.wrong("shape")
        # The layout must have a different letter of "bhnd" for each axis.
        distinct_axes = set(layout) & set("bhnd")
        if not len(distinct_axes) == len(layout) == len(shape):
            raise self.wrong("layout")
        # These fields were introduced together, so a record with any of them must have a sample.
        has_sample = bool(stored.keys() & {"sample", "relative", "given", "inode"})
        places = {name: self._place(name) for name in ("relative", "given", "path")}
        if os.path.isabs(places["relative"] or ""):
            raise self.wrong("relative")
        hints = None
        if "inode" in stored or "ctime_ns" in stored:
            times = (self.integer(name, -LARGEST, LARGEST - 1) for name in ("ctime_ns", "mtime_ns"))
            hints = Hints(self.integer("inode", 0, LARGEST - 1), *times)
        return KnownInput(
            layout=layout,
            shape=tuple(shape),
            dtype=self.text("dtype", "|".join((*SUPPORTED, *INTEGERS, "bool"))),
            size=self.integer("size", 0, LARGEST - 1) if stored.get("size") is not None else None,
            sample=self.text("sample", _HASH) if has_sample else None,
            full=self.text("full", _HASH) if "full" in stored else None,
            dataset=self._place("dataset") if any(places.values()) else None,
            hints=hints,
            transposed="transposed" in stored and self.flag("transposed"),
            virtual="virtual" in stored and self.flag("virtual"),
            automatic="automatic" in stored and self.flag("automatic"),
            quirks=Quirks.of_marks([mark for mark in MARKS if mark in stored and self.flag(mark)]),
            parts=self._parts() if "parts" in stored else (),
            spread=self.text("spread", _HASH) if "spread" in stored and "parts" not in stored else None,
            patches=PatchGeometry.from_dict(stored["patches"]) if "patches" in stored else None,
            times=tuple(map(self._file_time, self.checked("times", (list,)))) if "times" in stored else (),
            is_read_unchanged=self.flag("read_unchanged") if "read_unchanged" in stored else None,
            repeated=self.text("repeated", f"[{LOGICAL_AXES}]+") if "repeated" in stored else "",
            **places,
        )

    def _file_time(self, row: object) -> FileTime:
        match row:
            case [str(path), int(inode), int(mtime_ns)]:
                return FileTime(path, inode, mtime_ns)
        raise self.wrong("times")

    def _parts(self) -> tuple[KnownPart, ...]:
        parts = tuple(map(self._part, self.checked("parts", (list,), len)))
        if "spread" not in self.found:
            return parts
        spreads = self.checked("spread", (list,), lambda spreads: len(spreads) == len(parts))
        if not all(text == "" or (isinstance(text, str) and _PART_HASH.fullmatch(text)) for text in spreads):
            raise self.wrong("spread")
        return tuple(part._replace(spread=text) for part, text in zip(parts, spreads, strict=True))

    def _part(self, row: object) -> KnownPart:
        match row:
            case [str(file), str(dataset), int(size), *hashes] if len(hashes) in (1, 2) and 0 <= size < LARGEST:
                are_hashes = all(isinstance(text, str) and _PART_HASH.fullmatch(text) for text in hashes)
                if are_hashes and file and can_name_a_file(file) and can_name_a_file(dataset):
                    return KnownPart(file, dataset, size, *map(str, hashes))
        raise self.wrong("parts")

    def _place(self, name: str) -> str | None:
        """The name of a file or dataset; None if the field is missing."""
        return None if self.found.get(name) is None else self.file_name(name, r"[^\0]+")
