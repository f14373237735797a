"""The names of ``cqsa_arrays.plots`` and ``cqsa_arrays.demo.plots``.

``python -m`` runs this code inside those packages, so its imports are absolute.
"""

import sys

from cqsa_arrays.demo.picture import plot_demo
from cqsa_arrays.plotting.cover import draw_cover, main, owners
from cqsa_arrays.plotting.figures import (
    ACCENT,
    FAINT,
    INK,
    SECOND,
    SUFFIXES,
    PlotError,
    fill,
    new_figure,
    save,
    use_agg_backend,
)

__all__ = [
    "ACCENT", "FAINT", "INK", "SECOND", "SUFFIXES", "PlotError", "draw_cover", "fill", "main", "new_figure", "owners",
    "plot_demo", "save", "use_agg_backend",
]  # fmt: skip

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
