"""A picture of the tasks of a plan, for any number of chunks: which task computes which pairs."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ..cover import Cover, CqsCover
from ..scoring.masking.base import Mask
from ..scoring.ranges import Cut
from ..system.units import counted
from .figures import INK, pale

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.cm import ScalarMappable

# Cells along each axis. With more chunks than this, a cell stands for several.
MAX_CELLS = 200
# With at most this many cells along both axes, each has a border and the number of its task.
MAX_NUMBERED_CELLS = 21
# A task is marked only if it has at most this many chunks. With more, it would darken most of the picture.
MAX_MARKED_CHUNKS = MAX_CELLS // 3

Indices = NDArray[np.int64]


class Cells(NamedTuple):
    """The cells along one axis: the chunk that each shows, (cells,), and their edges in tokens, (cells + 1,)."""

    chunks: Indices
    edges: Indices


class TaskMap(NamedTuple):
    """The task of each cell, (rows, columns), or -1 where the mask hides all pairs."""

    tasks: Indices
    rows: Cells
    columns: Cells


def task_map(cover: Cover, mask: Mask, marked: int | None, *, rows_are_keys: bool) -> TaskMap:
    """Return the cells of ``cover``. Where a cell stands for several chunks, it prefers one of the task ``marked``.

    The mask of ``cover`` is ignored. ``mask`` says which keys a query sees, even if the ``rows_are_keys``.
    """
    marked_rows = marked_columns = np.empty(0, np.int64)
    if marked is not None and isinstance(cover, CqsCover):
        marked_rows = marked_columns = (marked + cover.marks) % cover.task_count
    elif marked is not None:
        marked_rows = np.array([marked])
    rows = _cells(cover.queries, marked_rows)
    columns = _cells(cover.keys, marked_columns)
    is_visible = _visible(mask, columns, rows).T if rows_are_keys else _visible(mask, rows, columns)
    return TaskMap(np.where(is_visible, _owners(cover, rows.chunks, columns.chunks), -1), rows, columns)


def _cells(cut: Cut, preferred: Indices) -> Cells:
    """Group the chunks into cells. A cell shows a ``preferred`` chunk if it has one, else its first."""
    groups = Cut(len(cut), min(len(cut), MAX_CELLS), 1)
    chunks, _ = groups.borders(np.arange(len(groups)))
    starts, _ = cut.borders(chunks)
    chunks[groups.index_of(preferred)] = preferred
    return Cells(chunks, np.append(starts, cut.tokens))


def _owners(cover: Cover, rows: Indices, columns: Indices) -> Indices:
    """Return the task of each pair of the chunks ``rows`` and ``columns``, without listing the pairs of any task."""
    if not isinstance(cover, CqsCover):
        return np.broadcast_to(rows[:, None], (len(rows), len(columns)))
    # Task i owns the pairs (i + marks[x], i + marks[y]), so the difference of two chunks determines x, and then i.
    count = cover.task_count
    x, y = np.nonzero(cover.owned)
    row_marks = np.empty(count, np.int64)
    row_marks[(cover.marks[y] - cover.marks[x]) % count] = cover.marks[x]
    return (rows[:, None] - row_marks[(columns - rows[:, None]) % count]) % count


def _visible(mask: Mask, queries: Cells, keys: Cells) -> NDArray[np.bool_]:
    """Return whether any query of each cell sees any of its keys, (queries, keys)."""
    visible = np.zeros((len(queries.chunks), len(keys.chunks)), bool)
    for start, stop in mask.runs_of_each(np.stack([queries.edges[:-1], queries.edges[1:]])):
        visible |= np.maximum(start[:, None], keys.edges[:-1]) < np.minimum(stop[:, None], keys.edges[1:])
    return visible


def draw_tasks(axes: Axes, cover: Cover, mask: Mask, *, rows_are_keys: bool) -> None:
    """Draw each pair of chunks in the colour of its task, and the middle task dark. Hidden pairs stay white."""
    from matplotlib.cm import ScalarMappable
    from matplotlib.colors import ListedColormap, Normalize, to_rgba

    count = cover.task_count
    has_large_tasks = isinstance(cover, CqsCover) and len(cover.marks) > MAX_MARKED_CHUNKS
    marked = None if count == 1 or has_large_tasks else count // 2
    cells = task_map(cover, mask, marked, rows_are_keys=rows_are_keys)
    tasks, rows, columns = cells
    shades = ListedColormap([pale(share) for share in np.linspace(0, 0.85, 256)])
    scale = ScalarMappable(Normalize(0, max(1, count - 1)), shades)
    colors = scale.to_rgba(tasks)
    colors[tasks == -1] = to_rgba("white")
    is_marked = tasks == marked
    colors[is_marked] = to_rgba(INK)

    if max(tasks.shape) <= MAX_NUMBERED_CELLS:
        axes.pcolormesh(columns.edges, rows.edges, colors, edgecolor="white", linewidth=0.6)
        _write_numbers(axes, cells, is_marked)
    else:
        axes.pcolormesh(columns.edges, rows.edges, colors, rasterized=True)
        if count > 1:
            _add_color_bar(axes, scale)
    title = _title(cover, rows_are_keys=rows_are_keys)
    if is_marked.any():
        title += f"\ndark: the pairs of task {marked:,}"
    axes.set_title(title, color=INK, fontsize=10.5, loc="left")
    axes.set(xlabel="queries" if rows_are_keys else "keys", ylabel="keys" if rows_are_keys else "queries")
    axes.invert_yaxis()


def _write_numbers(axes: Axes, cells: TaskMap, is_marked: NDArray[np.bool_]) -> None:
    """Write the number of its task into each visible cell."""
    size = 9 if max(cells.tasks.shape) <= 13 else 6.5
    for row, column in np.argwhere(cells.tasks >= 0):
        x = cells.columns.edges[column : column + 2].mean()
        y = cells.rows.edges[row : row + 2].mean()
        color = "white" if is_marked[row, column] else INK
        axes.text(x, y, str(cells.tasks[row, column]), ha="center", va="center", color=color, fontsize=size)


def _add_color_bar(axes: Axes, scale: ScalarMappable) -> None:
    from matplotlib.ticker import MaxNLocator

    beside = axes.inset_axes((1.03, 0, 0.04, 1))
    axes.figure.colorbar(scale, cax=beside, label="task", ticks=MaxNLocator(5, integer=True), format="{x:,.0f}")
    beside.invert_yaxis()


def _title(cover: Cover, *, rows_are_keys: bool) -> str:
    tasks = counted(cover.task_count, "task")
    if isinstance(cover, CqsCover):
        return f"CQS Divide: {tasks} of {counted(len(cover.marks), 'chunk')}"
    blocks = counted(len(cover.keys), "query block" if rows_are_keys else "key block")
    return f"Rectangular cover: {tasks}, {blocks}"
