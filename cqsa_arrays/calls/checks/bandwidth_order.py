"""Refuse bandwidths without names, if the points have their columns in two orders."""

from __future__ import annotations

from typing import Any

from ...scoring.recipes import recipe_of
from ...scoring.scores.score import Distance
from ...storage import TokenSource, describe_argument, unconverted
from ...storage.arguments.parameter_labels import with_file_labels
from ...storage.coordinates.column_names import order_without_case
from ...storage.coordinates.labels import has_same_labels
from ...system.errors import ArgumentError
from ..request import Request


def check_bandwidth_order(call: Request, keys: TokenSource, query_name: str = "q", key_name: str = "k") -> None:
    """Raise ArgumentError if the columns of ``keys`` are reordered by name, and the bandwidths could follow either.

    The ``call`` must have the caller's score: one that was matched to the inputs has lost its labels.
    """
    score = call.score
    if not isinstance(score, Distance) or len(set(score.bandwidth)) == 1:
        return
    source = unconverted(keys)
    if "d" not in source.positions:
        return
    if _has_named_bandwidths(score, call.argument("k").indexes[source.layout.name.index("d")]):
        return
    order = f"{key_name} has its columns in another order than {query_name}"
    sentence = f"the bandwidths have no names of columns, and {order}"
    remedy = (
        "Pass the bandwidths as a Series or DataArray with the labels of the columns, or give both inputs their columns"
        " in the order of the bandwidths."
    )
    raise ArgumentError("score", "bandwidths without names", "one for each name", remedy, sentence=sentence)


def _has_named_bandwidths(score: Distance, columns: Any) -> bool:
    """Whether the bandwidths have the labels of the ``columns``. Others, such as a default index, show no order."""
    recipe = recipe_of(score)
    if recipe is None:
        return False
    if recipe.function is with_file_labels:
        indexes = [axis.labels for parameter in recipe.arguments["parameters"] for axis in parameter.axes]
    else:
        indexes = describe_argument(recipe.arguments["bandwidth"]).indexes
    comparable = [labels for labels in indexes if labels is not None and len(labels) == len(columns)]
    return any(
        has_same_labels(labels, columns) or order_without_case(labels, columns) is not None for labels in comparable
    )
