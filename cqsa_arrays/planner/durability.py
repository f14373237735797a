"""The cost of saving a job, and how often to do it."""

from __future__ import annotations

from dataclasses import dataclass

from ..system.units import format_bytes, format_seconds
from .candidates import MAX_WAVE_S, Candidate
from .lane_division import shared_rows
from .machine import Rates
from .problem import Problem

# Share of the run time that commits may take: with 2 %, slower disks stay below 3 %.
MAX_COMMIT_SHARE = 0.02
# Even a commit that writes only its record takes some milliseconds.
MIN_INTERVAL_S = 0.5


@dataclass(frozen=True, slots=True)
class Durability:
    """How a job is saved: each lane commits every ``interval_s`` seconds.

    A commit writes at most ``checkpoint_bytes`` of states. All saved states together take at most ``disk_bytes``,
    besides the output. A commit may have to wait ``part_s`` seconds for the end of a part.
    """

    interval_s: float
    checkpoint_bytes: int
    disk_bytes: int
    part_s: float

    def total_bytes(self, run_s: float) -> int:
        """Return about how many bytes of states all commits write, if the lanes together compute for ``run_s``."""
        period_s = max(self.interval_s, self.part_s)  # a commit waits for the end of a part
        return int(run_s / period_s) * self.checkpoint_bytes if period_s else 0

    def __str__(self) -> str:
        written = f"at most {format_bytes(self.checkpoint_bytes)} of states"
        risk = format_seconds(self.interval_s + self.part_s)
        return (
            f"every {format_seconds(self.interval_s)}, {written}; work at risk {risk};"
            f" {format_bytes(self.disk_bytes)} on disk"
        )


def saved_bytes(problem: Problem, chosen: Candidate) -> int:
    """Return the largest size of the states that a commit writes: those in memory; others are already in a file."""
    holds_one_chunk = chosen.cover == "rectangular" or chosen.states_on_disk
    rows = chosen.residency.query_chunk if holds_one_chunk else problem.query_tokens
    return rows * chosen.residency.state_row_bytes


def min_interval_s(problem: Problem, chosen: Candidate, rates: Rates) -> float:
    """Return the shortest interval between commits at which they take at most ``MAX_COMMIT_SHARE`` of the time."""
    return max(MIN_INTERVAL_S, saved_bytes(problem, chosen) / (rates.saved_bytes * MAX_COMMIT_SHARE))


def shortest_interval_s(problem: Problem, chosen: Candidate, rates: Rates) -> float:
    """Return how often a job can be saved: as ``min_interval_s`` allows, and only between two parts.

    The shortest part of a long step is one wave for each of its launches, here on the slowest GPU that may run it.
    """
    launches = 0.0 if problem.max_launch_keys is None else chosen.step_keys / problem.max_launch_keys
    return max(min_interval_s(problem, chosen, rates), launches * MAX_WAVE_S)


def state_rows(problem: Problem, chosen: Candidate) -> int:
    """Return how many rows' states a lane keeps in a file: a tile's or a group's. Lanes that share rows keep more."""
    return chosen.residency.query_chunk if chosen.cover == "rectangular" else problem.query_tokens


def state_file_bytes(problem: Problem, chosen: Candidate, lanes: int) -> int:
    """Return the disk space for the saved states of one lane, or of all ``lanes`` if they share rows."""
    rows = shared_rows(problem, chosen, lanes)
    if rows == 0:
        rows = state_rows(problem, chosen)
    return 2 * rows * chosen.residency.state_row_bytes  # the last commit stays whole while the next is written


def durability(problem: Problem, chosen: Candidate, rates: Rates, lanes: int, interval_s: float | None) -> Durability:
    """Return how a job of ``lanes`` lanes is saved: every ``interval_s`` seconds or as ``MAX_COMMIT_SHARE`` allows."""
    if interval_s is None:
        interval_s = min_interval_s(problem, chosen, rates)
    return Durability(
        interval_s=interval_s,
        checkpoint_bytes=saved_bytes(problem, chosen),
        disk_bytes=state_file_bytes(problem, chosen, lanes),
        part_s=chosen.part_s,
    )
