"""What an output file says of its job: how it was made, and how to find and recognize its inputs."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace

from ..durable import KnownInput, describe_inputs
from ..engine import Inputs
from ..planner import MASKS
from ..storage import Check, file_dimensions, never_stop
from ..version import __version__
from . import arguments
from .request import Job


def input_paths(inputs: Inputs) -> list[str]:
    """Return the paths of all input files, with those whose links led to them."""
    paths = []
    for identity in (source.identity for source in inputs.named.values()):
        linked_from = identity.get("linked_from", [])
        paths += [
            identity.get("path"),
            identity.get("opened_as"),
            *(linked_from if isinstance(linked_from, list) else []),
        ]
    return [path for path in paths if isinstance(path, str)]


def known_inputs(job: Job, check: Check = never_stop) -> dict[str, KnownInput]:
    """Return the records by which the inputs are recognized later. ``check`` may raise to stop long reads."""
    request = job.request
    given = {"q": request.q, "k": request.k, "v": request.v, "bias": request.bias}
    given |= dict(zip(MASKS, request.mask_arrays, strict=False))
    full = request.options.check_inputs == "full"
    return describe_inputs(job.inputs, os.fspath(request.out), given=given, full=full, check=check)


def output_dimensions(job: Job) -> tuple[str, ...]:
    """Return the names of the dimensions of the output; none if the queries have none."""
    request = job.request
    q, v = (arguments.named_array(getattr(request, name), name, request.layout, request.options) for name in "qv")
    return file_dimensions(q, v, job.inputs.q, job.inputs.v)


def output_attributes(job: Job, known: Mapping[str, KnownInput]) -> dict[str, object]:
    """Return the attributes of the output: how it was made, and how to find its inputs.

    They are the same in every folder, so that equal jobs write equal bytes.
    """
    locking = {} if job.request.locking is None else {"locking": job.request.locking}
    problem, plan = job.plan.problem, job.plan
    return {
        "creator": f"cqsa_arrays {__version__}",
        "inputs": {name: {**one.attributes, **locking} for name, one in known.items()},
        **problem.attention.to_dict(),
        "plan": replace(plan, budget=replace(plan.budget, scratch=None)).to_dict(),
    }
