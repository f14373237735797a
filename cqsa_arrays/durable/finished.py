"""What a finished output says of its call, and whether it is the result of a given job."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from typing import Any

from ..scoring.attention import Attention
from ..storage import describe
from ..storage.zarr import output as zarr_output
from .earlier_records import upgraded
from .inputs import KnownInput, differences, read_inputs
from .setup import Setup


def read_call(attributes: Mapping[str, object]) -> tuple[Any, dict[str, Any]]:
    """Return the records of the inputs, and the mask, score and reduction, that an output of any release names.

    Raises KeyError, ValueError or RecursionError if ``attributes`` are not those of an output.
    """
    names = (name for name in (*Attention.facts, "reduction") if name in attributes)
    inputs, facts = json.loads(str(attributes["inputs"])), {name: json.loads(str(attributes[name])) for name in names}
    return upgraded(inputs, inputs) if isinstance(inputs, dict) else inputs, upgraded(facts, inputs)


def is_result_of(setup: Setup, *, trust_samples: bool = False) -> bool:
    """Whether the file ``setup.out`` is the result of this job: the same package version, problem and inputs.

    A process that starts after the job has finished, or was killed just before its end, finds only the output. Sampled
    hashes can miss a change, so each input must also be in its recorded file, unmodified since the output was written.
    One that has worked on the job may ``trust_samples``, and another version may have begun the output.
    """
    # The time of a folder changes with any file that is put in it.
    last_written = os.path.join(setup.out, zarr_output.METADATA) if os.path.isdir(setup.out) else setup.out
    try:
        found, written = describe(setup.out, locking=setup.watch.locking), os.stat(last_written)
        inputs, facts = read_call(found.attributes)
        stored, mask = read_inputs(inputs), {"mask": facts["mask"]}
    except (OSError, KeyError, ValueError, RecursionError):
        return False
    named: Any = setup.output.attributes["inputs"]
    now = {name: setup.watch.known[name] for name in named}
    dtypes = {one.name.strip("/"): one.dtype for one in found.datasets}
    is_same = (
        _facts({**found.attributes, **mask}) == _facts(setup.output.attributes)
        and stored.keys() == now.keys()
        and all(dtypes.get(one.name) == one.dtype.name for one in setup.output.outputs if one.source is None)
        and not any(differences(stored[name], one) for name, one in now.items())
    )
    if trust_samples or not is_same:
        return is_same
    return (
        found.attributes.get("creator") == setup.output.attributes["creator"]
        and not any(one.full is not None and stored[name].full is None for name, one in now.items())
        and all(_is_in_place(stored[name], one, setup.out) for name, one in now.items())
        and all(one.hints is not None and one.hints.ctime_ns < written.st_mtime_ns for one in now.values())
    )


def _is_in_place(stored: KnownInput, now: KnownInput, out: str) -> bool:
    """Whether an input is the file and data set that the output names, reached without a symbolic link."""
    if now.path is None or now.dataset is None or stored.relative is None:
        return False
    folder = os.path.realpath(os.path.dirname(os.path.abspath(out)))
    there = os.path.normpath(os.path.join(folder, stored.relative))
    return (os.path.realpath(now.path), now.dataset) == (there, stored.dataset)


def _facts(attributes: Mapping[str, object]) -> list[object]:
    """The attributes of an output that describe its problem, without the inputs."""
    facts = [attributes.get(name) for name in ("reduction", *Attention.facts)]
    return [one if isinstance(one, (str, float)) else json.dumps(one) for one in facts]
