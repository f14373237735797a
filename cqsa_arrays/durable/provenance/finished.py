"""Read the call that a finished output records, and tell whether the output is the result of a given job."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from functools import partial
from hashlib import sha256
from typing import Any, NoReturn

from ...scoring.attention import Attention
from ...scoring.masking.base import Mask
from ...storage import Locking, describe
from ...storage.info import output_attributes
from ...storage.integrity import coordinate_hash
from ...storage.lookup.output_tables import read_output_table
from ...storage.writing import zarr_output
from ...system.binary_tables import attach_tables
from ...system.disks import absolute_path
from ...system.errors import ArgumentError, StorageError
from ...system.wording import Choice, Phrase
from ..records.earlier_records import is_same_fact, upgraded
from ..records.held_hashes import hashes_agree
from ..records.job_record import HELD_VALUES_HASH
from ..setup import Setup
from .inputs import KnownInput, differences, read_inputs


def read_call(attributes: Mapping[str, object], path: str, locking: Locking) -> tuple[Any, dict[str, Any]]:
    """Return the input records and the facts (mask, score, reduction) in the attributes of an output of any release.

    The long tables of the facts read their numbers from the output ``path``, on demand. Raises KeyError, ValueError or
    RecursionError if ``attributes`` are not those of an output.
    """
    inputs = json.loads(str(attributes["inputs"]))
    names = [name for name in (*Attention.facts, "reduction") if name in attributes]
    facts = {name: json.loads(str(attributes[name])) for name in names}
    attach_tables(facts, partial(read_output_table, path, locking))
    upgraded_inputs = upgraded(inputs, inputs) if isinstance(inputs, dict) else inputs
    return upgraded_inputs, upgraded(facts, inputs)


def call_hash(out: str, locking: Locking) -> str:
    """Return a hash of the inputs and keywords that the output ``out`` records. Raises StorageError.

    The arrays of a Zarr store do not know the inode of its folder, so that counts too.
    """
    attributes = output_attributes(out, locking)
    facts = [attributes.get(name) for name in ("inputs", "reduction", *Attention.facts)]
    if os.path.isdir(out):
        facts.append(os.stat(out).st_ino)
    return sha256(json.dumps(facts, default=str).encode()).hexdigest()


def written_time_ns(out: str) -> int:
    """Return the modification time of the output ``out``. Raises OSError."""
    # The time of a folder changes with any file that is put in it, so a Zarr store is dated by its metadata.
    last_written = os.path.join(out, zarr_output.METADATA) if os.path.isdir(out) else out
    return os.stat(last_written).st_mtime_ns


def is_result_of(setup: Setup, *, trust_samples: bool = False) -> bool:
    """Whether the file ``setup.out`` is the result of this job: the same package version, problem and inputs.

    A process that starts after the job has finished, or was killed just before its end, finds only the output. Sampled
    hashes can miss a change, so each input must also be in its recorded file, unmodified since the output was written.
    A process that has worked on the job may pass ``trust_samples``. That skips this check, and the check of the
    version, because another version may have begun the output.
    """
    try:
        output = describe(setup.out, locking=setup.watch.locking)
        written_ns = written_time_ns(setup.out)
        input_records, facts = read_call(output.attributes, setup.out, setup.watch.locking)
        stored = read_inputs(input_records)
        stored_mask = facts["mask"]
    except (OSError, KeyError, ValueError, RecursionError):
        return False
    input_names: Any = setup.output.attributes["inputs"]
    current = {name: setup.watch.known[name] for name in input_names}
    dtypes = {dataset.name.strip("/"): dataset.dtype for dataset in output.datasets}
    # Arrays with a ``source`` are copied, not computed.
    is_same = (
        _facts(output.attributes) == _facts(setup.output.attributes)
        and _has_mask(setup, stored_mask)
        and is_same_fact("formula", setup.request.get("formula"), facts.get("formula"))
        and _has_held_values(setup, output.attributes)
        and stored.keys() == current.keys()
        and all(dtypes.get(array.name) == array.dtype.name for array in setup.output.outputs if array.source is None)
        and not any(differences(stored[name], now) for name, now in current.items())
    )
    if not is_same:
        return False
    if trust_samples:
        return True
    if output.attributes.get("creator") != setup.output.attributes["creator"]:  # the package version
        return False
    if any(now.has_full_check and stored[name].full is None for name, now in current.items()):
        return False  # the caller asks for a full check, but the output has only a sampled hash
    if not all(_is_in_place(stored[name], now, setup.out) for name, now in current.items()):
        return False
    if all(now.has_full_check for now in current.values()):  # the full hashes agree, so times do not matter
        return output.attributes.get(coordinate_hash.ATTRIBUTE, "") == setup.coordinates_hash()
    # No input file may have changed since the output was written. An array in memory has no times to prove that.
    return all(now.hints is not None and now.hints.ctime_ns < written_ns for now in current.values())


def refuse_other_result(setup: Setup) -> None:
    """Raise ArgumentError with the reason, if ``setup.out`` is a result of other parts, values or releases."""
    try:
        attributes = describe(setup.out, locking=setup.watch.locking).attributes
        input_records, _ = read_call(attributes, setup.out, setup.watch.locking)
        stored = read_inputs(input_records)
        creator = attributes["creator"]
    except (OSError, KeyError, ValueError, RecursionError):
        return
    _refuse_other_parts(setup, stored)
    if creator != setup.output.attributes["creator"]:
        detail = f"was finished by {creator!s:.60}"
        _refuse_output(setup, detail, "A repeated call does not reuse the output of another version. ")
    if setup.held_values_hash and not _has_held_values(setup, attributes):
        _refuse_output(setup, "was computed by a function that held other numbers, text or arrays")


def _has_held_values(setup: Setup, attributes: Mapping[str, object]) -> bool:
    return hashes_agree(str(attributes.get(HELD_VALUES_HASH, setup.held_values_hash)), setup.held_values_hash)


def _refuse_other_parts(setup: Setup, stored: Mapping[str, KnownInput]) -> None:
    """Raise ArgumentError, naming a file, if the ``stored`` inputs of the output have other parts than this job."""
    for name, now in setup.watch.known.items():
        if name not in stored or not (stored[name].parts and now.parts):
            continue
        old_files = dict.fromkeys(part.file for part in stored[name].parts)
        new_files = dict.fromkeys(part.file for part in now.parts)
        changes = [f"{file} is new" for file in new_files if file not in old_files]
        changes += [f"{file} is missing" for file in old_files if file not in new_files]
        if changes:
            _refuse_output(setup, f"was computed when the input {name} had other files ({changes[0]})")


def _refuse_output(setup: Setup, detail: str, reason: str = "") -> NoReturn:
    """Raise the ArgumentError for an existing output. ``detail`` says why it is not reused."""
    setup.check_target(overwrite=True)  # never advise to replace a file that cannot be replaced
    remedy = Phrase.of(reason, "Choose another name, or replace it with ", Choice("overwrite", True, rare=True), ".")
    sentence = f"{setup.out} already exists, and {detail}"
    raise ArgumentError("out", f"{setup.out}, which exists and {detail}", "a new file", remedy, sentence=sentence)


def _is_in_place(stored: KnownInput, now: KnownInput, out: str) -> bool:
    """Whether an input is the file and dataset that the output names, reached without a symbolic link."""
    if now.transposed != stored.transposed:
        return False
    if now.path is None or now.dataset is None or stored.relative is None:
        return False
    if [(part.file, part.dataset) for part in now.parts] != [(part.file, part.dataset) for part in stored.parts]:
        return False
    folder = os.path.realpath(os.path.dirname(absolute_path(out)))
    recorded_path = os.path.normpath(os.path.join(folder, stored.relative))
    return (os.path.realpath(now.path), now.dataset) == (recorded_path, stored.dataset)


def _has_mask(setup: Setup, stored: object) -> bool:
    """Whether the mask that ``read_call`` has found in an output is that of the job."""
    if is_same_fact("mask", setup.request["mask"], stored):
        return True
    try:
        return setup.is_other_form(Mask.from_dict(stored))
    except (ValueError, StorageError):
        return False


def _facts(attributes: Mapping[str, object]) -> list[object]:
    """The attributes of an output that describe its problem, without its inputs, mask and formula."""
    facts = [attributes.get(name) for name in ("reduction", *Attention.facts) if name not in ("mask", "formula")]
    return [fact if isinstance(fact, (str, float)) else json.dumps(fact) for fact in facts]
