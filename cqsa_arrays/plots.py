"""Deprecated name of ``cqsa_arrays.plotting.cover``."""

import sys

from .compat.deprecation import warn_deprecated
from .demo.picture import plot_demo
from .plotting.cover import draw_cover, main, owners
from .plotting.figures import PlotError, new_figure

__all__ = ["PlotError", "draw_cover", "main", "new_figure", "owners", "plot_demo"]

warn_deprecated("cqsa_arrays.plots", "cqsa_arrays.plotting.cover")

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
