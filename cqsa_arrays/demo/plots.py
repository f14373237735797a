"""Deprecated name of ``cqsa_arrays.plotting``."""

import sys

from ..compat.deprecation import warn_deprecated
from ..plotting.cover import draw_cover, main, owners
from ..plotting.figures import ACCENT, FAINT, INK, SECOND, SUFFIXES, PlotError, fill, new_figure, save, use_agg_backend
from .picture import plot_demo

__all__ = [
    "ACCENT", "FAINT", "INK", "SECOND", "SUFFIXES", "PlotError", "draw_cover", "fill", "main", "new_figure", "owners",
    "plot_demo", "save", "use_agg_backend",
]  # fmt: skip

warn_deprecated("cqsa_arrays.demo.plots", "cqsa_arrays.plotting.cover")

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
