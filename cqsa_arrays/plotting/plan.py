"""A picture of a plan, from its JSON: its buffers, its tasks and its mask."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from ..cover import CqsCover, RectangularCover
from ..planner.groups import COLUMNS, ROWS
from ..planner.memory_table import MemoryTerm, for_devices, total_bytes
from ..planner.reduction import Reduction
from ..scoring.masking.base import Mask
from ..scoring.masking.intervals import Full
from ..scoring.ranges import Cut, Range
from ..system.binary_tables import names_a_table
from ..system.units import format_bytes
from .figures import ACCENT, INK, SECOND, new_figure
from .masks import shown
from .tasks import draw_tasks

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

# Queries and keys of the picture of a mask.
_CELLS = 48


def draw_plan(plan: Mapping[str, Any]) -> Figure:
    """Draw the buffers of a plan, which task computes which pairs, and which keys its queries see."""
    problem = plan["problem"]
    mask = _mask_of_tasks(problem["mask"])
    terms = [MemoryTerm(**term) for term in plan["chosen"]["terms"]]
    host_terms = [MemoryTerm(**term) for term in plan["chosen"].get("host_terms", ())]
    budget = plan["budget"]

    memory_height_in = 0.7 + 0.24 * max(len(terms), len(host_terms))
    figure = new_figure(10, memory_height_in + 4.6)
    rows = figure.add_gridspec(2, 1, height_ratios=(memory_height_in, 4.6))
    top = figure.add_subfigure(rows[0])
    bottom = figure.add_subfigure(rows[1])
    if host_terms:
        device, host = top.subplots(1, 2)
        _draw_memory(device, "GPU memory", terms, budget["memory_bytes"], ACCENT)
        _draw_memory(host, "Host memory", for_devices(host_terms, budget["devices"]), budget["host_bytes"], SECOND)
    else:
        _draw_memory(top.subplots(), "Memory", terms, budget["memory_bytes"], ACCENT)

    cover_axes, mask_axes = bottom.subplots(1, 2, width_ratios=(3, 2))
    _draw_cover(cover_axes, mask, plan)
    _draw_mask(mask_axes, mask, problem)
    for axes in cover_axes, mask_axes:
        _count_tokens(axes)
    return figure


def _mask_of_tasks(stored: Mapping[str, Any]) -> Mask:
    """Return the mask that decides which tasks have pairs, as far as a plan holds it: it only names long tables."""
    if not names_a_table(stored):
        return Mask.from_dict(stored)
    if "intervals" in stored:  # the tasks of a condition depend on these alone
        return _mask_of_tasks(stored["intervals"])
    return Full()


def _draw_memory(axes: Axes, place: str, terms: Sequence[MemoryTerm], budget_bytes: int | None, color: str) -> None:
    """Draw a bar for each term. The budget is only in the title, because it may be far larger than all of them."""
    sizes = [term.size_bytes for term in terms]
    # The edge keeps the smallest bars visible.
    bars = axes.barh([term.name for term in terms], np.array(sizes, float), color=color, edgecolor=color, height=0.62)
    axes.bar_label(bars, [format_bytes(size) for size in sizes], padding=4, color=INK, fontsize=9)
    title = f"{place}: {format_bytes(total_bytes(terms))}"
    if budget_bytes is not None:
        title += f" of {format_bytes(budget_bytes)}"
    axes.set_title(title, color=INK, fontsize=10.5, loc="left")
    largest = max(sizes, default=1)
    axes.set(xlim=(-0.01 * largest, 1.3 * largest), xticks=[])
    axes.invert_yaxis()
    axes.tick_params(length=0, colors=INK)
    axes.spines[:].set_visible(False)


def _draw_cover(axes: Axes, mask: Mask, plan: Mapping[str, Any]) -> None:
    """Draw the tasks of one group of heads. The rows of a pass are its queries, or its keys as for their gradients."""
    problem = plan["problem"]
    chosen = plan["chosen"]
    reduction = Reduction.from_dict(problem)
    inputs = {reduction.axis_of(name): name for name in ("q", "k")}
    if reduction.kind.startswith("linear_attention"):  # its tasks pass on sums of keys, in place of pairs
        axes.set_axis_off()
        axes.text(0.5, 0.5, "linear attention is not\ndivided into pairs", ha="center", va="center", color=INK)
        return
    rows = Cut(problem[inputs[ROWS]]["shape"][2], chosen["query_parts"], chosen["tile_tokens"])
    columns = Cut(problem[inputs[COLUMNS]]["shape"][2], chosen["key_parts"], chosen["tile_tokens"])
    cover_class = CqsCover if chosen["cover"] == "cqs" else RectangularCover
    draw_tasks(axes, cover_class(rows, columns, Full()), mask, rows_are_keys=inputs[ROWS] == "k")


def _draw_mask(axes: Axes, mask: Mask, problem: Mapping[str, Any]) -> None:
    """Draw the mask of the first head, at evenly spaced queries and keys."""
    queries = problem["q"]["shape"][2]
    keys = problem["k"]["shape"][2]
    axes.set_title("What the first head sees", color=INK, fontsize=10.5, loc="left")
    axes.set(xlabel="keys", ylabel="queries", xlim=(0, keys), ylim=(queries, 0))
    bias = problem.get("bias") or {}
    has_mask_array = "mask1" in problem or bias.get("dtype") == "bool"
    if has_mask_array or names_a_table(problem["mask"]):
        axes.text(keys / 2, queries / 2, "an array, which is\nnot in the plan", ha="center", va="center", color=INK)
        return
    rows, columns = (np.linspace(0, n - 1, min(n, _CELLS)).astype(int) for n in (queries, keys))
    image = np.concatenate([shown(mask, Range(row, row + 1), columns) for row in map(int, rows)])
    axes.imshow(image, cmap="Greens", vmin=0, vmax=1.4, aspect="auto", extent=(0, keys, queries, 0))


def _count_tokens(axes: Axes) -> None:
    """Make ``axes`` square, with a few short ticks such as "500M"."""
    from matplotlib.ticker import EngFormatter, MaxNLocator

    axes.set_box_aspect(1)
    axes.set_anchor("N")
    for axis in axes.xaxis, axes.yaxis:
        axis.set_major_locator(MaxNLocator(5, integer=True, steps=[1, 2, 2.5, 5, 10]))
        axis.set_major_formatter(EngFormatter(sep=""))
