"""Figures and colours for all pictures. No pyplot is used, so the caller's Matplotlib state is not changed."""

from __future__ import annotations

import os
from colorsys import hls_to_rgb
from typing import TYPE_CHECKING, Any

from ..system.errors import CqsaError, one_line

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


INK = "#1f2933"
FAINT = "#b8c0c8"
ACCENT = "#0f766e"
SECOND = "#c2703d"

SUFFIXES = (".svg", ".png", ".pdf")
"""File formats of the cover picture."""


class PlotError(CqsaError, ImportError):
    """Matplotlib is not installed, or cannot be loaded."""


def use_agg_backend() -> None:
    """Make Matplotlib ignore the backend that the environment names. Only for processes of the command.

    Figures need no interactive backend. Notebooks pass the name of theirs to all child processes, and Matplotlib fails
    to load if that backend is not installed.
    """
    os.environ["MPLBACKEND"] = "agg"


def new_figure(width_in: float, height_in: float) -> Figure:
    """Return an empty figure. Imports Matplotlib, and raises PlotError if it is missing or cannot be loaded."""
    try:
        from matplotlib.figure import Figure
    except ModuleNotFoundError as error:
        raise PlotError(
            "a plot needs Matplotlib, which is not installed. Install it: pip install matplotlib"
        ) from error
    except (ImportError, OSError, ValueError) as error:  # another NumPy version, no writable cache, invalid settings
        raise PlotError(f"a plot needs Matplotlib, which cannot be loaded: {one_line(str(error))}") from error
    return Figure(figsize=(width_in, height_in), layout="constrained")


def save(figure: Figure, path: str | os.PathLike[str]) -> None:
    """Write a figure of drawn shapes. Every run writes the same bytes: with a fixed salt and no date."""
    import matplotlib

    metadata = {"Date": None} if os.fspath(path).endswith(".svg") else None
    with matplotlib.rc_context({"svg.hashsalt": "cqsa_arrays"}):
        figure.savefig(path, dpi=150, bbox_inches="tight", pad_inches=0.1, metadata=metadata)


def pale(share: float) -> tuple[float, float, float]:
    """Return a light colour, ``share`` (0 to 1) of the way round the colour circle."""
    return hls_to_rgb(share, 0.86, 0.55)


def fill(axes: Axes, places: Any, color: Any, *, width: float = 0.92, height: float = 0.92) -> None:
    """Draw rectangles at ``places`` (row, column), as a single path to keep the file small."""
    from matplotlib.patches import PathPatch
    from matplotlib.path import Path
    from matplotlib.transforms import Affine2D

    size = Affine2D().scale(width, height)
    cells = (Path.unit_rectangle().transformed(size + Affine2D().translate(x + 0.04, y + 0.04)) for y, x in places)
    axes.add_patch(PathPatch(Path.make_compound_path(*cells), facecolor=color, linewidth=0))
