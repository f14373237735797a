"""Deprecated name of ``cqsa_arrays.demo.plots``."""

import sys

from .demo.plots import PlotError, draw_cover, main, new_figure, owners, plot_demo
from .system.deprecation import warn_deprecated

__all__ = ["PlotError", "draw_cover", "main", "new_figure", "owners", "plot_demo"]

warn_deprecated("cqsa_arrays.plots", "cqsa_arrays.demo.plots")

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
