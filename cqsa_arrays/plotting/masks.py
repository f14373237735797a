"""Pictures of masks, which keys each query sees, and of biases."""

from __future__ import annotations

import os
from collections.abc import Mapping

import numpy as np

from ..scoring.expressions.integers import values
from ..scoring.masking.base import Mask
from ..scoring.masking.condition import Condition
from ..scoring.ranges import Range
from ..scoring.scores.bias import DistanceBias
from .figures import ACCENT, INK, new_figure, save

_HIDDEN = "#eef1f3"


def draw_masks(path: str | os.PathLike[str], masks: Mapping[str, Mask], *, queries: int = 32, keys: int = 32) -> None:
    """Draw what the first batch entry and head of each mask shows, beside each other, with its title above it.

    The suffix of ``path`` chooses SVG, PNG or PDF. Raises PlotError if Matplotlib is missing.
    """
    _draw(
        path,
        {title: shown(mask, Range(0, queries), np.arange(keys)) for title, mask in masks.items()},
        [_HIDDEN, ACCENT],
    )


def draw_biases(path: str | os.PathLike[str], biases: Mapping[str, DistanceBias], *, tokens: int = 32) -> None:
    """Draw the biases of the first head, the darker the larger; otherwise like `draw_masks`."""
    distances = np.subtract.outer(range(tokens), range(tokens)).T
    _draw(path, {title: bias.at(distances)[0] for title, bias in biases.items()}, [_HIDDEN, ACCENT, INK])


def shown(mask: Mask, queries: Range, keys: np.ndarray) -> np.ndarray:
    """Return which of ``keys`` each of ``queries`` of the first batch entry and head sees, as booleans.

    >>> from cqsa_arrays.scoring.masking.intervals import Causal
    >>> shown(Causal(), Range(0, 2), np.arange(3)).astype(int).tolist()
    [[1, 0, 0], [1, 1, 0]]
    """
    found = np.zeros((len(queries), len(keys)), bool)
    for layer in mask.of(0, 0).layers:
        low, high = layer.bounds(queries)[..., None]
        found |= (low <= keys) & (keys < high)
    if isinstance(own := mask.of(0, 0), Condition) and not own.arrays:
        for column, key in enumerate(keys.tolist()):
            found[:, column : column + 1] &= values(own.node, queries, Range(key, key + 1)) != 0
    return found


def _draw(path: str | os.PathLike[str], images: Mapping[str, np.ndarray], colors: list[str]) -> None:
    """Draw matrices (queries, keys), each from its smallest number in the first color to its largest in the last."""
    from matplotlib.colors import LinearSegmentedColormap

    figure = new_figure(2.5 * len(images), 3.0)
    shades = LinearSegmentedColormap.from_list("scores", colors)
    for axes, (title, image) in zip(np.atleast_1d(figure.subplots(1, len(images))), images.items(), strict=True):
        axes.pcolormesh(image, cmap=shades, edgecolor="white", linewidth=0.4)
        axes.set(aspect="equal", xticks=[], yticks=[], xlabel="keys", ylabel="queries")
        axes.invert_yaxis()
        axes.spines[:].set_visible(False)
        axes.set_title(title, fontsize=9, family="monospace", color=INK)
    save(figure, path)
