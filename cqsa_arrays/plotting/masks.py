"""Pictures of masks and biases."""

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
    """Draw the masks side by side, each below its title: the keys that the first batch entry and head sees.

    The suffix of ``path`` chooses SVG, PNG or PDF. Raises PlotError if Matplotlib is missing.
    """
    images = {title: shown(mask, Range(0, queries), np.arange(keys)) for title, mask in masks.items()}
    _draw(path, images, [_HIDDEN, ACCENT])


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
    first_head = mask.of(0, 0)
    visible = np.zeros((len(queries), len(keys)), bool)
    for layer in first_head.layers:
        low, high = layer.bounds(queries)[..., None]
        visible |= (low <= keys) & (keys < high)
    if isinstance(first_head, Condition) and not first_head.arrays:  # its formula hides more than its intervals
        for column, key in enumerate(keys.tolist()):
            visible[:, column : column + 1] &= values(first_head.node, queries, Range(key, key + 1)) != 0
    return visible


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
