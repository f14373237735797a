"""Pictures of what ``cqsa`` writes as JSON: the timeline of a run, and a plan with its memory and its mask."""

from __future__ import annotations

import json
import os
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from ..scoring.attention import Attention
from ..scoring.masking.base import Mask
from ..scoring.ranges import Range
from ..system.errors import ArgumentError
from ..system.units import format_bytes, format_seconds
from .figures import ACCENT, FAINT, INK, SECOND, SUFFIXES, new_figure, save
from .masks import shown

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

# Colors of the kinds of events, from the kind that takes most time. Further kinds are grey, and not in the legend.
_COLORS = (ACCENT, SECOND, "#4c6fa5", "#9a6fb0", "#b8a03a", "#a34d4d", "#6b7785", "#2f2f2f")
# Queries and keys of the picture of a mask.
_CELLS = 48


def plot_file(source: str | os.PathLike[str], out: str | os.PathLike[str]) -> None:
    """Draw the timeline or the plan in the JSON file ``source``. Raises ArgumentError if it is neither."""
    if not os.fspath(out).endswith(SUFFIXES):
        remedy = f"Name it like {Path(out).stem}{SUFFIXES[0]}."
        raise ArgumentError("out", repr(os.fspath(out)), f"a file ending in {', '.join(SUFFIXES)}", remedy)
    try:
        content = json.loads(Path(source).read_text(encoding="utf-8"))
        figure = draw_timeline(content) if "traceEvents" in content else draw_plan(content.get("plan", content))
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        remedy = "Pass the timeline of a run, or a plan as JSON."
        raise ArgumentError("path", repr(os.fspath(source)), "a timeline or a plan", remedy) from error
    save(figure, out)


def draw_timeline(trace: Mapping[str, Any]) -> Figure:
    """Draw a row for each thread, and what it did when. Raises PlotError if Matplotlib is missing."""
    # In Chrome's trace format, "X" marks an event with a duration, "M" the name of a thread.
    # Times are in microseconds.
    events = [event for event in trace["traceEvents"] if event["ph"] == "X"]
    names = {event["tid"]: event["args"]["name"] for event in trace["traceEvents"] if event["ph"] == "M"}
    total_s = defaultdict[str, float](float)
    for event in events:
        total_s[event["name"]] += event["dur"] / 1e6
    kinds = sorted(total_s, key=total_s.__getitem__, reverse=True)
    rows = {thread: row for row, thread in enumerate(names)}
    figure = new_figure(10, 1.6 + 0.42 * len(rows))
    axes = figure.subplots()
    for rank, kind in enumerate(kinds):
        color = _COLORS[rank] if rank < len(_COLORS) else FAINT
        for thread, row in rows.items():
            of_row = [event for event in events if event["name"] == kind and event["tid"] == thread]
            times = [(event["ts"] / 1e6, event["dur"] / 1e6) for event in of_row]
            axes.broken_barh(times, (row - 0.35, 0.7), color=color, linewidth=0)
        if color != FAINT:  # an empty line gives the legend its entry
            axes.plot([], [], color=color, linewidth=6, label=f"{kind}, {format_seconds(total_s[kind])}")
    axes.set_yticks(range(len(rows)), names.values())
    axes.set_xlim(left=0)
    axes.set_xlabel("seconds", color=INK)
    axes.invert_yaxis()
    axes.spines[["top", "right", "left"]].set_visible(False)
    axes.tick_params(colors=INK, length=0)
    figure.legend(loc="outside lower center", ncols=4, frameon=False)
    return figure


def draw_plan(plan: Mapping[str, Any]) -> Figure:
    """Draw the memory of a plan by term, beside its budget, and which keys its queries see."""
    terms = {term["name"]: term["size_bytes"] for term in plan["chosen"]["terms"]}
    problem = plan["problem"]
    figure = new_figure(10, 3.2)
    memory, seen = figure.subplots(1, 2, width_ratios=(2.2, 1))
    names = [*terms, "budget"]
    sizes = [*terms.values(), plan["budget"]["memory_bytes"]]
    bars = memory.barh(names, [size / 2**20 for size in sizes], color=[ACCENT] * len(terms) + [FAINT], height=0.62)
    memory.bar_label(bars, [format_bytes(size) for size in sizes], padding=4, color=INK, fontsize=9)
    memory.invert_yaxis()
    memory.set_xlim(0, max(sizes) / 2**20 * 1.2)
    memory.set_xlabel("MiB", color=INK)
    memory.spines[["top", "right"]].set_visible(False)
    _draw_mask(seen, Attention.from_dict(problem).mask, problem)
    return figure


def _draw_mask(axes: Axes, mask: Mask, problem: Mapping[str, Any]) -> None:
    """Draw the mask of the first head, at evenly spaced queries and keys."""
    queries = problem["q"]["shape"][2]
    keys = problem["k"]["shape"][2]
    axes.set(xlabel="keys", ylabel="queries", title="what the first head sees")
    axes.set(xlim=(0, keys), ylim=(queries, 0))
    bias = problem.get("bias") or {}
    has_mask_array = "mask1" in problem or bias.get("dtype") == "bool"
    if has_mask_array:
        axes.text(keys / 2, queries / 2, "an array, which is\nnot in the plan", ha="center", va="center", color=INK)
        return
    rows, columns = (np.linspace(0, n - 1, min(n, _CELLS)).astype(int) for n in (queries, keys))
    image = np.concatenate([shown(mask, Range(row, row + 1), columns) for row in map(int, rows)])
    axes.imshow(image, cmap="Greens", vmin=0, vmax=1.4, aspect="auto", extent=(0, keys, queries, 0))
