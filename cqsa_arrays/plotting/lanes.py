"""A picture of how lanes share the work, and how their states are merged."""

from __future__ import annotations

import os

import numpy as np

from ..cover import CqsCover
from ..planner.assignment import LaneTasks
from ..scoring.masking.intervals import Full
from ..scoring.ranges import Cut
from .cover import owners
from .figures import ACCENT, FAINT, INK, SECOND, fill, new_figure, save

COLORS = (ACCENT, SECOND, "#5b6fb5")


def draw_lanes(path: str | os.PathLike[str], *, chunks: int = 13) -> None:
    """Draw which lane computes each pair of chunks, the states that lanes leave for each row, and who merges them.

    As SVG, PNG or PDF by the suffix of ``path``. Raises PlotError if Matplotlib is missing.
    """
    lanes = len(COLORS)
    cut = Cut(chunks, chunks, 1)  # one token in each chunk
    task_of_pair = owners(CqsCover(cut, cut, Full()))
    lane_of_task = np.array(
        [next(lane for lane in range(lanes) if task in LaneTasks(chunks, lanes, lane)) for task in range(chunks)]
    )
    figure = new_figure(10, 4.4)
    pairs, states, output = figure.subplots(1, 3, width_ratios=(chunks, lanes + 1, 4))
    titles = "Each lane computes\npairs of its own", "and leaves a state\nfor each row", "Workers merge\nranges of rows"
    for axes, title, width in zip((pairs, states, output), titles, (chunks, lanes, 1), strict=True):
        axes.set(xlim=(-0.1, width + 0.1), ylim=(chunks + 0.1, -0.1), aspect="equal", xticks=[], yticks=[])
        axes.set_title(title, color=INK, fontsize=11)
        axes.spines[:].set_visible(False)
    for lane, color in enumerate(COLORS):
        in_lane = lane_of_task[task_of_pair] == lane
        fill(pairs, np.argwhere(in_lane), color)
        fill(states, [(row, lane) for row in np.flatnonzero(in_lane.any(axis=1))], color)
        first, stop = lane * chunks // lanes, (lane + 1) * chunks // lanes
        fill(output, [(row, 0) for row in range(first, stop)], INK if lane % 2 else "#6b7680")
        output.text(1.3, (first + stop) / 2, f"part {lane}", va="center", color=INK, fontsize=10)
    pairs.set_xlabel("key chunks", color=INK)
    pairs.set_ylabel("query chunks", color=INK)
    states.set_xlabel("lanes 0, 1, 2", color=INK)
    output.set_xlabel("output", color=INK)
    output.set_xlim(-0.1, 4)
    pairs.tick_params(colors=FAINT)
    save(figure, path)
