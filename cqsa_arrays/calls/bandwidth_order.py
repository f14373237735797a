"""Warn of bandwidths without names, if the points have their columns in two orders."""

from __future__ import annotations

import logging

from ..scoring.recipes import recipe_of
from ..scoring.scores.score import Distance
from ..storage import TokenSource, unconverted
from ..storage.metadata.dimensions import indexes_of

logger = logging.getLogger("cqsa_arrays")


def warn_of_bandwidth_order(score: object, keys: TokenSource, query_name: str = "q", key_name: str = "k") -> None:
    """Warn if the columns of ``keys`` are reordered by name, and the bandwidths follow those of the queries.

    ``score`` must be the caller's: one that was matched to the inputs has lost its labels.
    """
    if not isinstance(score, Distance) or len(set(score.bandwidth)) == 1:
        return
    if "d" not in unconverted(keys).positions or _has_named_bandwidths(score):
        return
    logger.warning(
        "%s has its columns in another order than %s. They are matched by name, but the bandwidths have no names, and"
        " follow the order of %s. Give both inputs their columns in the order of the bandwidths. For DataFrames, you"
        " may instead pass the bandwidths as a Series with the names of the columns",
        key_name, query_name, query_name,
    )  # fmt: skip


def _has_named_bandwidths(score: Distance) -> bool:
    recipe = recipe_of(score)
    return recipe is not None and any(labels is not None for labels in indexes_of(recipe.arguments["bandwidth"]))
