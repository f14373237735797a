"""How the tasks of a plan are shared among its lanes, which are independent of each other."""

from __future__ import annotations

import math

import numpy as np

from ..cover import difference_set, set_size
from ..system.arithmetic import ceil_div
from .assignment import Assignment
from .candidates import Candidate
from .cost import evenness
from .groups import COLUMNS
from .machine import Machine
from .problem import Problem

MAX_LANES = 1 << 16
# Each worker gets several lanes: faster workers take more of them, so that all end together.
LANES_OF_WORKER = 4
# Workers read while they compute. This share of the shorter of the two times does not overlap.
EXPOSED_SHARE = 0.1
# The work of each lane is summed unless that takes more additions than this. Then all tasks count as equal.
MAX_ADDITIONS = 1 << 18


def group_count(problem: Problem, batches: int, heads: int) -> int:
    """Return the number of groups of at most ``batches`` x ``heads`` query heads."""
    return ceil_div(problem.batch, batches) * ceil_div(problem.query_heads, heads)


def lanes_of(problem: Problem, chosen: Candidate, asked: int) -> int:
    """Return the number of lanes that share the tasks of every group: ``asked``, but none without a task."""
    return min(asked, group_count(problem, chosen.batches, chosen.heads) * chosen.query_parts)


def shared_rows(problem: Problem, chosen: Candidate, lanes: int) -> int:
    """Return how many rows' states ``lanes`` leave to be merged, over all groups; 0 if they share no rows."""
    if lanes == 1 or chosen.cover != "cqs" or chosen.query_parts == 1:
        return 0
    tasks_per_lane = ceil_div(chosen.query_parts, lanes)
    chunks_per_lane = min(chosen.query_parts, tasks_per_lane * set_size(chosen.query_parts))
    rows_per_lane = min(problem.query_tokens, chunks_per_lane * chosen.residency.query_chunk)
    return lanes * group_count(problem, chosen.batches, chosen.heads) * rows_per_lane


def longest_lane(problem: Problem, chosen: Candidate, lanes: int) -> float:
    """Return the work of the busiest of ``lanes``, relative to the average."""
    tasks = chosen.query_parts
    groups = group_count(problem, chosen.batches, chosen.heads)
    additions = max(tasks, groups, min(tasks, groups, lanes) * lanes)
    if lanes == 1 or additions > MAX_ADDITIONS:
        return lanes * ceil_div(tasks * groups, lanes) / (tasks * groups)
    # The last group of a batch entry may have fewer heads.
    heads = np.minimum(chosen.heads, np.arange(problem.query_heads, 0, -chosen.heads))
    group_heads = np.tile(heads, groups // len(heads))
    work = Assignment(tasks, lanes).work_of_lanes(_task_work(problem, chosen), group_heads)
    return round(float(work.max()) * lanes / math.fsum(work), 6)


def _task_work(problem: Problem, chosen: Candidate) -> np.ndarray:
    """Return the work of each task, relative to the average. Under a causal mask, later rows see more keys."""
    tasks = chosen.query_parts
    slope = 1 - evenness(problem)
    if chosen.cover == "rectangular":
        return 1 + slope * ((2 * np.arange(tasks) + 1) / tasks - 1)
    if tasks % 2:
        return np.ones(tasks)
    # A task of CQS Divide has both directions of its pairs of chunks, except for the pair that is half a cycle apart.
    # So its work depends on whether the query chunk of that pair lies in the first or the second half.
    marks = np.array(difference_set(tasks))
    half = tasks // 2
    opposite_marks = marks[np.isin((marks + half) % tasks, marks)]
    query_chunks = (np.arange(tasks) + opposite_marks[0]) % tasks
    return 1 + slope * np.where(query_chunks < half, -1, 1) / tasks


def lanes_read_bytes(problem: Problem, chosen: Candidate, lanes: int) -> int:
    """Return the bytes of inputs that all ``lanes`` read at most. Each lane loads resident keys for itself."""
    keys_are_resident = chosen.cover == "rectangular" and (chosen.keys_stay or chosen.key_parts == 1)
    extra_loads = min(lanes, chosen.query_parts) - 1 if keys_are_resident else 0
    # On a GPU, an input has no slots if it is loaded as another one.
    key_bytes = sum(each.file_bytes for name, each in problem.along(COLUMNS).items() if chosen.buffer(name).shape[0])
    read_bytes = chosen.traffic.input_read_bytes + extra_loads * key_bytes
    if lanes > 1:  # they take the tiles in turn, so no tile follows its neighbour
        read_bytes += chosen.traffic.kept_bytes
    return round(read_bytes * problem.stored_share)


def shared_s(problem: Problem, chosen: Candidate, lanes: int, machine: Machine) -> float:
    """Return the seconds until ``lanes`` are done and merged, if each worker computes ``LANES_OF_WORKER`` of them.

    Plans for several lanes are ranked by this time. One disk serves all workers, but each worker keeps inputs that fit
    its page cache.
    """
    if lanes == 1:
        return chosen.estimated_s
    rates = machine.rates
    workers = max(1, lanes // LANES_OF_WORKER)
    compute_s = chosen.estimated_s * longest_lane(problem, chosen, lanes) / workers
    cached = problem.file_bytes * problem.stored_share <= machine.cache_bytes
    read_rate = workers * rates.cached_bytes if cached else rates.disk_read_bytes
    read_s = lanes_read_bytes(problem, chosen, lanes) / read_rate
    state_bytes = shared_rows(problem, chosen, lanes) * chosen.residency.state_row_bytes
    merge_s = state_bytes * (1 / rates.disk_write_bytes + 1 / rates.disk_read_bytes)
    return max(compute_s, read_s) + EXPOSED_SHARE * min(compute_s, read_s) + merge_s
