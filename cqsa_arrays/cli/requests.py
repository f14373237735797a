"""What the options of ``attend``, ``plan`` and ``tune`` ask for, as the request that the library runs."""

from __future__ import annotations

import sys
from argparse import Namespace
from dataclasses import replace
from functools import reduce
from inspect import signature
from operator import add, and_

from .. import biases, distances, masks
from ..calls.arguments import whole_number
from ..calls.options import Options
from ..calls.request import Request
from ..planner import LANES_OF_WORKER, MAX_LANES
from ..scoring.masking.base import Mask
from ..scoring.masking.condition import as_mask
from ..scoring.scores.score import Distance
from ..system.errors import ArgumentError
from .options import OPERATIONS
from .parser import input_references


def request_of(arguments: Namespace, *, progress: bool = False) -> Request:
    """Return the request of ``attend``, ``plan`` or the command of another operation."""
    settings = {name: getattr(arguments, name) for name in vars(arguments).keys() & signature(Options).parameters}
    settings.pop("max_time_s", None)  # the command counts it from its own start
    settings.setdefault("overwrite", True)  # of commands that write no output
    settings.update(progress=progress, durable=True, lanes=_lanes(arguments))
    options, command = Options(**settings), OPERATIONS.get(arguments.command)
    build = getattr(sys.modules["cqsa_arrays"], command.function if command else "attention").request
    in_mask = arguments.causal and not (command and "scores" in command.lacks)  # where it may have an offset
    given = vars(arguments) | input_references(arguments) | {"options": options, "causal": arguments.causal != in_mask}
    given |= {"mask": _mask(arguments, in_mask), "score": _score(arguments), "bias": _bias(arguments)}
    request = build(**{name: given[name] for name in signature(build).parameters if name in given})
    return replace(request, dry_run=arguments.command == "plan")


def _lanes(arguments: Namespace) -> int:
    """Return the number of lanes: as given, or as it suits the number of workers; else 1."""
    given: int | None = arguments.lanes
    if given is not None or arguments.workers is None:
        return 1 if given is None else given
    most, remedy = MAX_LANES // LANES_OF_WORKER, "Leave it out for one."
    return LANES_OF_WORKER * whole_number(arguments.workers, "workers", 1, remedy, most)


def _mask(arguments: Namespace, causal: bool) -> Mask | None:
    """Return the mask that shows what all options show; None without any."""
    found = []
    if arguments.window is not None:
        found.append(masks.window(*arguments.window, offset=arguments.offset or 0))
    shifts_nothing = arguments.window is None and arguments.slopes is None and arguments.table is None
    if causal or (arguments.offset is not None and shifts_nothing):
        found.append(masks.causal(arguments.offset or 0))
    if vars(arguments).get("exclude_self"):  # of top-k
        found.append(~masks.window(0, 0))
    if arguments.keys is not None:
        found.append(masks.lengths(arguments.keys))
    if arguments.query_ids is not None:
        found.append(masks.segments(arguments.query_ids, arguments.key_ids))
    elif arguments.key_ids is not None:
        raise ArgumentError("key_ids", "no --segments", "the segments of the queries, too", "Pass --segments.")
    if arguments.mask is not None:
        found.append(as_mask(arguments.mask))
    return reduce(and_, found) if found else None


def _score(arguments: Namespace) -> Distance | None:
    """Return the score by distance; None without any."""
    if arguments.gaussian is not None and arguments.laplacian is not None:
        raise ArgumentError("gaussian", "both --gaussian and --laplacian", "one of them", "Leave one out.")
    if arguments.gaussian is not None:
        return distances.gaussian(arguments.gaussian)
    return None if arguments.laplacian is None else distances.laplacian(arguments.laplacian)


def _bias(arguments: Namespace) -> object:
    """Return the sum of all biases; None without any."""
    makers = (biases.alibi, arguments.slopes), (biases.relative_bias, arguments.table)
    terms = [make(numbers, arguments.offset or 0) for make, numbers in makers if numbers is not None]
    terms += [] if arguments.bias is None else [arguments.bias]
    return reduce(add, terms) if terms else None
