"""Pictures of what ``cqsa`` writes as JSON: the timeline of a run, or a plan."""

from __future__ import annotations

import json
import os
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..system.errors import ArgumentError
from ..system.units import format_seconds
from .figures import ACCENT, FAINT, INK, SECOND, SUFFIXES, new_figure, save
from .plan import draw_plan

if TYPE_CHECKING:
    from matplotlib.figure import Figure

# Colors of the kinds of events, from the kind that takes most time. Further kinds are grey, and not in the legend.
_COLORS = (ACCENT, SECOND, "#4c6fa5", "#9a6fb0", "#b8a03a", "#a34d4d", "#6b7785", "#2f2f2f")


def plot_file(source: str | os.PathLike[str], out: str | os.PathLike[str]) -> None:
    """Draw the timeline or the plan in the JSON file ``source``. Raises ArgumentError if it is neither."""
    if not os.fspath(out).endswith(SUFFIXES):
        remedy = f"For example, name it {Path(out).stem}{SUFFIXES[0]}."
        raise ArgumentError("out", repr(os.fspath(out)), f"a name that ends in one of {', '.join(SUFFIXES)}", remedy)
    try:
        content = json.loads(Path(source).read_text(encoding="utf-8"))
        figure = draw_timeline(content) if "traceEvents" in content else draw_plan(content.get("plan", content))
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        remedy = "Pass the trace of a run, or a plan as JSON."
        found = repr(os.fspath(source))
        sentence = f"{os.fspath(source)} is neither a timeline nor a plan"
        raise ArgumentError("path", found, "a timeline or a plan", remedy, sentence=sentence) from error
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
