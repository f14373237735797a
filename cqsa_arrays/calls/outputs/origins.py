"""The provenance in an output file: how it was made, and how to find and recognize its inputs."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from ...durable import KnownInput, describe_inputs
from ...durable.provenance.hash_cost import cheap_in_memory
from ...durable.provenance.inputs import with_full_hashes
from ...engine import Inputs
from ...system.binary_tables import BinaryTable
from ...system.json_text import Encoded, json_text, tables_in
from ...version import __version__
from ..request import Job


def input_paths(inputs: Inputs) -> list[str]:
    """Return the paths of all input files, and of the files whose links led to them."""
    paths = []
    for source in inputs.named.values():
        identity: Mapping[str, Any] = source.identity
        paths += [identity.get("path"), identity.get("opened_as"), *identity.get("linked_from", ())]
    return [path for path in dict.fromkeys(paths) if path is not None]


def known_inputs(job: Job) -> dict[str, KnownInput]:
    """Return the records by which the inputs are recognized later."""
    request = job.request
    full = request.options.check_inputs == "full"
    known = describe_inputs(job.inputs, os.fspath(request.out), given=request.arrays, full=full)
    if full or "lse" not in request.reduction.also_in_file:
        return known
    # The file may serve as the forward pass of gradients. Only a hash can show that an array in memory is unchanged.
    names = cheap_in_memory(known, job.inputs.named, job.plan)
    hashed = with_full_hashes({name: known[name] for name in names}, job.inputs.named)
    return known | {name: replace(record, automatic=True) for name, record in hashed.items()}


def output_tables(job: Job) -> tuple[BinaryTable, ...]:
    """Return the long tables of the mask and the score, which ``output_attributes`` and a job's record only name."""
    return tables_in(job.plan.problem.facts_record())


def output_attributes(job: Job, known: Mapping[str, KnownInput]) -> dict[str, object]:
    """Return the attributes of the output: how it was made, and how to find its inputs.

    They are the same in every folder, so that equal jobs write equal bytes.
    """
    plan = job.plan
    problem = plan.problem
    locking = {} if job.request.locking is None else {"locking": job.request.locking}
    # The results of earlier passes are left out: the other inputs determine them.
    derived = problem.reduction.derived_names
    inputs = {name: {**record.attributes, **locking} for name, record in known.items() if name not in derived}
    # A mask may be long, so it is encoded once, and straight from its arrays.
    facts = problem.facts_record()
    facts["mask"] = json_text(facts["mask"])
    plan_record = replace(plan, budget=replace(plan.budget, scratch=None)).json_record()
    plan_record["problem"]["mask"] = Encoded(facts["mask"])
    return {"creator": f"cqsa_arrays {__version__}", "inputs": inputs, **facts, "plan": json_text(plan_record)}
