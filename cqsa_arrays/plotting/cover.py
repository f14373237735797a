"""A picture of the cover that divides the work: ``python -m cqsa_arrays.plotting.cover cover.svg``."""

from __future__ import annotations

import argparse
import os
import sys
from typing import TYPE_CHECKING, Any

import numpy as np

from ..cover import Cover, CqsCover, RectangularCover
from ..scoring.masking.base import Mask
from ..scoring.masking.intervals import Full
from ..scoring.ranges import Cut
from .figures import ACCENT, INK, SUFFIXES, PlotError, fill, new_figure, pale, save, use_agg_backend

if TYPE_CHECKING:
    from matplotlib.axes import Axes


def draw_cover(path: str | os.PathLike[str], *, chunks: int = 13, mask: Mask | None = None, task: int = 4) -> None:
    """Draw the two covers of ``chunks`` x ``chunks`` chunk pairs, as SVG, PNG or PDF by the suffix of ``path``.

    Each cell is a pair of a query chunk and a key chunk, in the colour of the task that computes it. The pairs of
    ``task`` are dark, and its chunks are marked along the edges. Pairs hidden by ``mask`` stay white. Raises PlotError
    if Matplotlib is missing.
    """
    figure = new_figure(10, 5.4)
    cut = Cut(chunks, chunks, 1)
    if mask is None:
        mask = Full()
    covers: tuple[Cover, ...] = (CqsCover(cut, cut, mask), RectangularCover(cut, cut, mask))
    for axes, cover in zip(figure.subplots(1, 2), covers, strict=True):
        _draw_grid(axes, cover, task)
    figure.text(
        0.5, -0.03, f"Each cell is a pair of chunks; its number is the task that owns it. Dark: task {task}.",
        ha="center", va="top", color=INK, fontsize=11,
    )  # fmt: skip
    save(figure, path)


def owners(cover: Cover) -> np.ndarray:
    """Return the task that computes each pair, (query chunks, key chunks) int; -1 for pairs hidden by the mask.

    >>> owners(RectangularCover(Cut(2, 2, 1), Cut(2, 2, 1), Full())).tolist()
    [[0, 0], [1, 1]]
    """
    grid = np.full((len(cover.queries), len(cover.keys)), -1)
    for task in cover.tasks():
        for step in task.steps():
            for keys in step.keys:
                grid[cover.queries.index_of(step.queries.start), cover.keys.index_of(keys.start)] = task.index
    return grid


def _draw_grid(axes: Axes, cover: Cover, task: int) -> None:
    """Draw each pair with the colour and number of its task, and mark the chunks of ``task`` along the edges."""
    grid = owners(cover)
    for owner in range(cover.task_count):
        fill(axes, np.argwhere(grid == owner), INK if owner == task else pale(owner / cover.task_count))
    for (row, column), owner in np.ndenumerate(grid):
        if owner >= 0:
            color, weight = ("white", "bold") if owner == task else ("#6b7680", "normal")
            style: dict[str, Any] = {"color": color, "fontweight": weight, "fontsize": 9}
            axes.text(column + 0.5, row + 0.52, str(owner), ha="center", va="center", **style)
    chosen = cover.task(task)
    rows = [cover.queries.index_of(queries.start) for queries in chosen.query_ranges()]
    columns = [cover.keys.index_of(keys.start) for keys in chosen.key_ranges()]
    fill(axes, [(row, -0.85) for row in rows], ACCENT, width=0.5)
    fill(axes, [(-0.85, column) for column in columns], ACCENT, height=0.5)
    _label_grid(axes, cover, _title(cover, task, len(rows), len(columns), len({*rows, *columns})))


def _title(cover: Cover, task: int, rows: int, columns: int, distinct_chunks: int) -> str:
    if cover.name == "cqs":
        return f"CQS: task {task} holds {distinct_chunks} of {len(cover.keys)} chunks,\nand pairs them with each other"
    return f"Rectangular: task {task} holds {rows} query chunk,\nand reads {columns} of {len(cover.keys)} key chunks"


def _label_grid(axes: Axes, cover: Cover, title: str) -> None:
    axes.set_title(title, color=INK, fontsize=12.5, loc="left", fontweight="bold", linespacing=1.35, pad=10)
    axes.set_xlim(-0.85, len(cover.keys) + 0.05)
    axes.set_ylim(len(cover.queries) + 0.05, -0.85)
    axes.set_aspect("equal")
    axes.set_xticks(np.arange(len(cover.keys)) + 0.5, [str(i) for i in range(len(cover.keys))])
    axes.set_yticks(np.arange(len(cover.queries)) + 0.5, [str(i) for i in range(len(cover.queries))])
    axes.tick_params(length=0, colors=INK, labelsize=9)
    axes.spines[:].set_visible(False)
    axes.set_xlabel("key chunk", color=INK, fontsize=11)
    axes.set_ylabel("query chunk", color=INK, fontsize=11)


def main(arguments: list[str]) -> int:
    """Draw the cover to the file named on the command line, and return the exit code."""
    description = "Draw the cover that divides the work: CQS Divide beside rectangles."
    parser = argparse.ArgumentParser(prog="python -m cqsa_arrays.plotting.cover", description=description)
    parser.add_argument(
        "file", metavar="FILE.svg", help="picture to write; its suffix .svg, .png or .pdf sets the format"
    )
    try:
        path = parser.parse_args(arguments).file
        if not path.lower().endswith(SUFFIXES):
            parser.error(f"found {path!r}; expected a name that ends with {', '.join(SUFFIXES)}")
        use_agg_backend()
        draw_cover(path)
    except (PlotError, OSError) as error:
        print(f"{parser.prog}: {error}", file=sys.stderr)
        return 2
    except SystemExit as parser_exit:  # raised by argparse
        return int(parser_exit.code or 0)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
