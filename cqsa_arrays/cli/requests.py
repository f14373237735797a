"""Turn the options of ``attend``, ``plan``, ``tune`` and other operations into the request that the library runs."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Mapping
from dataclasses import replace
from functools import reduce
from inspect import signature
from operator import add, and_
from typing import Any

from .. import biases, distances, masks
from ..calls.arguments import checked_integer
from ..calls.options import Options
from ..calls.request import Request
from ..planner import LANES_OF_WORKER, MAX_LANES
from ..scoring.masking.base import Mask
from ..scoring.masking.condition import as_mask
from ..scoring.scores.score import Distance
from ..storage.kinds.stored import Name
from ..system.errors import ArgumentError
from .grid_inputs import grid_inputs, has_grid
from .options import OPERATIONS
from .parser import has_declared_inputs, input_references, mask_references
from .synthetic_inputs import declared_inputs

# The options that may name an array which is read into memory, and so becomes no input of the call.
_PARAMETERS = ("query_ids", "key_ids", "keys", "slopes", "table", "gaussian", "laplacian", "decay")


def request_of(arguments: Namespace, *, progress: bool = False) -> Request:
    """Return the request of ``attend``, ``plan`` or the command of another operation."""
    options = _options(arguments, progress)
    command = OPERATIONS.get(arguments.command)
    function = getattr(sys.modules["cqsa_arrays"], command.function if command else "attention")
    # Where the command has --offset, --causal becomes a part of the mask. Otherwise it sets the argument ``causal``.
    has_offset = command is None or "scores" not in command.lacks
    arrays: Mapping[str, object]
    mask_parts: list[object] = [*mask_references(arguments)]
    bias = arguments.bias
    if has_declared_inputs(arguments):
        arrays = declared_inputs(arguments)
    elif has_grid(arguments):
        grid = grid_inputs(arguments, options)
        arrays = grid.arrays
        mask_parts = [part for part in (grid.window, *grid.masks) if part is not None]
        bias = grid.bias
    else:
        arrays = input_references(arguments)
    given = {
        **vars(arguments),
        **arrays,
        "options": options,
        "causal": arguments.causal and not has_offset,
        "mask": _mask(arguments, mask_parts, causal=arguments.causal and has_offset),
        "score": _score(arguments),
        "bias": _bias(arguments, bias),
    }
    keywords = {name: given[name] for name in signature(function.request).parameters if name in given}
    request = function.request(**keywords)
    files = (*request.files_read_earlier, *_files_of_parameters(arguments))
    return replace(request, dry_run=arguments.command == "plan", files_read_earlier=files)


def _files_of_parameters(arguments: Namespace) -> list[str]:
    """Return the files from which the options have read their numbers."""
    files = []
    for name in _PARAMETERS:
        value = vars(arguments).get(name)
        if isinstance(value, str):
            files += Name(value, name).files()
    return files


def _options(arguments: Namespace, progress: bool) -> Options:
    """Return the ``Options`` of a durable job. Each argument that has the name of an option sets it."""
    settings = {name: getattr(arguments, name) for name in vars(arguments).keys() & signature(Options).parameters}
    settings.pop("max_time", None)  # the command counts it from its own start
    settings.setdefault("overwrite", True)  # commands without --overwrite write no output
    settings.update(progress=progress, durable=True, lanes=_lanes(arguments))
    return Options(**settings)


def _lanes(arguments: Namespace) -> int:
    """Return the number of lanes: as given, or as it suits the number of workers; else 1."""
    lanes: int | None = arguments.lanes
    if lanes is not None:
        return lanes
    if arguments.workers is None:
        return 1
    max_workers = MAX_LANES // LANES_OF_WORKER
    workers = checked_integer(arguments.workers, "workers", 1, "Leave it out for a single worker.", max_workers)
    return LANES_OF_WORKER * workers


def _mask(arguments: Namespace, others: list[object], *, causal: bool) -> Mask | None:
    """Return the intersection of the masks that the options describe, and of ``others``; None without any."""
    parts = []
    if arguments.window is not None:
        parts.append(masks.window(*arguments.window, offset=arguments.offset or 0))
    # An --offset with no window or bias to shift means a causal mask.
    shifts_nothing = arguments.window is None and arguments.slopes is None and arguments.table is None
    if causal or (arguments.offset is not None and shifts_nothing):
        parts.append(masks.causal(arguments.offset or 0))
    if vars(arguments).get("exclude_self"):  # an option of top-k
        _check_own_keys(arguments)
        parts.append(~masks.window(0, 0))
    if arguments.keys is not None:
        parts.append(masks.lengths(arguments.keys))
    if arguments.query_ids is not None:
        parts.append(masks.segments(arguments.query_ids, arguments.key_ids))
    elif arguments.key_ids is not None:
        sentence = "it needs --segments, which gives the ids of the queries"
        raise ArgumentError("key_ids", "no --segments", "the segments of the queries, too", sentence=sentence)
    parts += map(as_mask, others)
    return reduce(and_, parts) if parts else None


def _check_own_keys(arguments: Namespace) -> None:
    """Raise ArgumentError if --offset leaves open whether query i is the point of key i, or of key i + offset."""
    references = input_references(arguments)
    if arguments.offset and references["q"] != references["k"]:
        found = f"--offset {arguments.offset} beside it"
        sentence = f"it hides key i from query i, but --offset places that query at key i{arguments.offset:+}"
        remedy = (
            "Leave it out, and hide each query's own key with --mask. If the queries are the keys, give --q and --k the"
            " same name."
        )
        raise ArgumentError("exclude_self", found, "no offset", remedy, sentence=sentence)


def _score(arguments: Namespace) -> Distance | None:
    """Return the score by distance; None without any."""
    if arguments.gaussian is not None and arguments.laplacian is not None:
        sentence = "it cannot be combined with --laplacian"
        raise ArgumentError("gaussian", "both --gaussian and --laplacian", "one of them", sentence=sentence)
    if arguments.gaussian is not None:
        return distances.gaussian(arguments.gaussian)
    return None if arguments.laplacian is None else distances.laplacian(arguments.laplacian)


def _bias(arguments: Namespace, array: object) -> object:
    """Return the sum of the biases by distance and of an ``array``; None without any."""
    offset = arguments.offset or 0
    terms: list[Any] = []
    if arguments.slopes is not None:
        terms.append(biases.alibi(arguments.slopes, offset))
    if arguments.table is not None:
        terms.append(biases.relative_bias(arguments.table, offset))
    if array is not None:
        terms.append(array)
    return reduce(add, terms) if terms else None
