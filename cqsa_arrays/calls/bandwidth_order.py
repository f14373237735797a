"""Refuse bandwidths without names, if the points have their columns in two orders."""

from __future__ import annotations

from ..scoring.recipes import recipe_of
from ..scoring.scores.score import Distance
from ..storage import TokenSource, unconverted
from ..storage.metadata.dimensions import indexes_of
from ..storage.metadata.parameter_labels import with_file_labels
from ..system.errors import ArgumentError


def check_bandwidth_order(score: object, keys: TokenSource, query_name: str = "q", key_name: str = "k") -> None:
    """Raise ArgumentError if the columns of ``keys`` are reordered by name, and the bandwidths could follow either.

    ``score`` must be the caller's: one that was matched to the inputs has lost its labels.
    """
    if not isinstance(score, Distance) or len(set(score.bandwidth)) == 1:
        return
    if "d" not in unconverted(keys).positions or _has_named_bandwidths(score):
        return
    sentence = f"the bandwidths have no names, and {key_name} has its columns in another order than {query_name}"
    remedy = (
        "Pass the bandwidths as a Series or DataArray with the labels of the columns, or give both inputs their columns"
        " in the order of the bandwidths."
    )
    raise ArgumentError("score", "bandwidths without names", "one for each name", remedy, sentence=sentence)


def _has_named_bandwidths(score: Distance) -> bool:
    recipe = recipe_of(score)
    if recipe is None:
        return False
    if recipe.function is with_file_labels:
        return True
    return any(labels is not None for labels in indexes_of(recipe.arguments["bandwidth"]))
