"""Choose the fastest plan that fits the budget, or raise an error that names the smallest budget that would do."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Any, NamedTuple

from ..scoring.masking.condition import is_computed
from ..system.errors import ArgumentError, BudgetError
from ..system.lazy import plan_cache
from ..system.units import counted, format_bytes, format_seconds
from ..system.wording import Choice, Phrase
from .candidates import Candidate, cqs_candidate, rectangular_candidate
from .durability import min_interval_s
from .enumeration import MAX_CHUNKS, chunk_counts, cqs_candidates, head_groups, rectangular_candidates
from .lanes import lanes_of, shared_rows, shared_s
from .machine import DEVICE_TILE_TOKENS, Machine
from .memory_table import for_devices, total_bytes
from .plan import Budget, Plan
from .problem import Problem
from .protocols import Blocked
from .sizes import DISK, HOST, MEMORY
from .symmetry import is_symmetric
from .whole import whole_candidate

COVERS = ("auto", "cqs", "rectangular")
# What distinguishes the candidates of a problem.
CHOICES = ("cover", "query_parts", "key_parts", "batches", "heads", "states", "tile_tokens", "keys_stay")
# CQS Divide is the default. The rectangular cover is chosen instead if CQS would take this many times as long, write
# states of this many times the size of the output,
MAX_SLOWDOWN = 1.05
MAX_STATE_WRITES = 2.0
# (unless tiles would take this many times as long),
MAX_DETOUR = 1.5
# or allow a durable job to be saved only at longer intervals than this, or than its caller asks for.
MAX_INTERVAL_S = 900.0
# Several lanes are there for speed, and their costs differ mostly by work that is counted, not estimated.
MAX_SLOWDOWN_OF_LANES = 1.01


@plan_cache(maxsize=64)  # the search takes 4 ms, and a call of several passes plans each twice
def choose(
    problem: Problem,
    budget: Budget,
    machine: Machine,
    *,
    cover: str,
    chunks: int | None,
    device: str,
    durable: bool = False,
    lanes: int = 1,
    interval_s: float | None = None,
) -> Plan:
    """Return the plan for ``problem`` within ``budget``; pure arithmetic, no I/O.

    ``cover`` is one of ``COVERS``. ``durable``: the run will be saved, every ``interval_s`` seconds if that is given.
    ``lanes`` share its work. Raises ArgumentError for an invalid number of ``chunks``, BudgetError if no plan fits.
    """
    if chunks is not None and not 1 <= chunks <= MAX_CHUNKS:
        remedy = "Leave it out to let the planner choose."
        raise ArgumentError("chunks", chunks, f"a number from 1 to {MAX_CHUNKS}", remedy)
    if chunks is not None and cover == "rectangular":
        expected = Phrase.of("no number of chunks with ", Choice("cover", cover))
        raise ArgumentError("chunks", chunks, expected, "Leave one of them out.")
    if chunks is not None:
        cover = "cqs"
    machine = replace(machine, tile=(blocked := Blocked.of(problem.reduction)).tile_rows or machine.tile)
    whole = whole_candidate(problem, machine) if cover == "auto" and lanes == 1 else None
    if whole is not None and fits_budget(whole, budget):
        other = next(iter(rectangular_candidates(problem, machine, budget.memory_bytes)), None)  # plans show its time
        return Plan(problem, device, budget, whole, other, "the whole problem fits the budget")
    rectangular = list(rectangular_candidates(problem, machine, budget.memory_bytes, lanes))
    cost = partial(_cost, problem, lanes, machine, cover=cover)

    def best(candidates: Iterable[Candidate]) -> Candidate | None:
        return min((one for one in candidates if _fits_host(one, budget)), key=cost, default=None)

    tiles = best(rectangular)
    is_streamed = problem.rows.file_bytes or not problem.result.holds_states
    if cover == "auto" and tiles is not None and is_streamed and blocked.block_rows(problem, gpu=False):
        return Plan(problem, device, budget, tiles, None, "each row is read once, so that short chunks suffice")
    is_cut_only_for_time = problem.max_step_keys is not None and problem.keys_in_place and lanes == 1
    if cover == "auto" and tiles is not None and is_cut_only_for_time:
        return Plan(problem, device, budget, tiles, None, "the keys are on the GPU, and are cut to keep launches short")
    cqs = list(cqs_candidates(problem, machine, budget.memory_bytes, chunks, lanes))
    chosen, reason = _select(quorums := best(cqs), tiles, cover, cost, lanes)
    if durable and cover == "auto" and chosen is not None and tiles is not None:
        shortest_s = partial(min_interval_s, problem, rates=machine.rates)
        limit_s = max(MAX_INTERVAL_S if interval_s is None else interval_s, shortest_s(tiles))
        if (cqs_interval_s := shortest_s(chosen)) > limit_s:  # smaller groups of heads have fewer states to save
            chosen, reason = _select(best(c for c in cqs if shortest_s(c) <= limit_s), tiles, cover, cost, lanes)
            if chosen is tiles:
                reason = f"cqs could be saved only every {format_seconds(cqs_interval_s)}"
    if chosen is not None:
        return Plan(problem, device, budget, chosen, tiles if chosen.cover == "cqs" else quorums, reason)
    choose_again = partial(
        choose, cover=cover, chunks=chunks, device=device, durable=durable, lanes=lanes, interval_s=interval_s
    )
    if problem.max_step_keys is not None:  # short steps need states, for which the least budgets have no room
        return choose_again(replace(problem, max_step_keys=None), budget, machine)
    if too_large := {"cqs": cqs, "rectangular": rectangular}.get(cover, cqs + rectangular):
        raise _host_budget_error(too_large, budget)
    if (lean := _lean(problem, machine)) == machine:
        raise _budget_error(problem, budget, machine, cover, chunks)
    return choose_again(problem, budget, lean)


def _lean(problem: Problem, machine: Machine) -> Machine:
    """Return ``machine`` as it computes in the least memory."""
    if machine.gpu and is_computed(problem.attention.mask):  # shorter chunks make room for its tile
        machine = replace(machine, tile=machine.tile or DEVICE_TILE_TOKENS // 2)
    return replace(machine, lean_scratch=True)


class Cost(NamedTuple):
    """What the chosen plan has least of, the first counting most."""

    missing_lanes: int
    writes_too_much: bool
    seconds: float
    written_bytes: int


def _cost(problem: Problem, lanes: int, machine: Machine, candidate: Candidate, cover: str = "auto") -> Cost:
    """Return the cost of a candidate whose work ``lanes`` share, if the caller has asked for ``cover``."""
    missing = lanes - lanes_of(problem, candidate, lanes)
    spilled = candidate.traffic.state_written_bytes if candidate.states_on_disk else 0
    written = spilled + shared_rows(problem, candidate, lanes) * candidate.residency.state_row_bytes
    # Equal lanes of CQS Divide leave states. Whoever asks for that cover accepts these, and only their time counts.
    too_much = (spilled if cover == "cqs" else written) > MAX_STATE_WRITES * candidate.traffic.output_written_bytes
    too_much &= machine.gpu or not is_symmetric(problem, candidate.residency)  # its states are short, and save time
    return Cost(missing, too_much, shared_s(problem, candidate, lanes, machine), written)


def choices_of(candidate: Candidate) -> dict[str, Any]:
    """Return the fields that say what was chosen; the others follow from them."""
    return {name: getattr(candidate, name) for name in CHOICES}


def same_for(candidate: Candidate) -> tuple[Any, ...]:
    """Return what is the same for candidates that do the same: with one part, the cover does not matter."""
    whole = candidate.query_parts == candidate.key_parts == 1
    return tuple((choices_of(candidate) | ({"cover": "any"} if whole else {})).values())


def rivals(problem: Problem, budget: Budget, machine: Machine, most: int) -> list[Candidate]:
    """Return the fastest candidates by their estimates, at most so many, that fit ``budget`` and differ.

    Plans that write too much, or can be saved only at long intervals, are left out, as in ``choose``.
    """
    every = (
        *cqs_candidates(problem, machine, budget.memory_bytes, None),
        *rectangular_candidates(problem, machine, budget.memory_bytes),
    )
    different = {
        same_for(one): one
        for one in every
        if _fits_host(one, budget)
        and not _cost(problem, 1, machine, one).writes_too_much
        and min_interval_s(problem, one, machine.rates) <= MAX_INTERVAL_S
    }
    return sorted(different.values(), key=lambda one: one.estimated_s)[:most]


def adopt_plan(
    problem: Problem, budget: Budget, machine: Machine, device: str, stored: Mapping[str, Any],
    reason: str = "as the job was begun", *, allowance_bytes: int = 0,
) -> Plan:  # fmt: skip
    """Adopt the plan of an unfinished job, maybe of another machine: ``stored`` has the fields of its candidate.

    Raises BudgetError if the plan exceeds ``budget`` by more than ``allowance_bytes``.
    """
    chosen = candidate_like(problem, machine, stored)
    if chosen.memory_bytes > budget.memory_bytes:
        chosen = candidate_like(problem, replace(machine, lean_scratch=True), stored)
    if budget.host_bytes is not None and _host_bytes(chosen, budget) > budget.host_bytes + allowance_bytes:
        raise _host_budget_error([chosen], budget)
    if chosen.memory_bytes > budget.memory_bytes + allowance_bytes:
        raise BudgetError(
            Choice("memory"), f": to resume, this job needs {chosen.memory_bytes} bytes"
            f" ({format_bytes(chosen.memory_bytes)}) on {device}, the budget is {format_bytes(budget.memory_bytes)} (",
            budget.origin, "). Pass ", Choice("memory", chosen.memory_bytes), " or more.",
        )  # fmt: skip
    return Plan(problem, device, budget, chosen, None, reason)


def candidate_like(problem: Problem, machine: Machine, stored: Mapping[str, Any]) -> Candidate:
    """Return the candidate with the choices of ``stored``, as ``machine`` computes it."""
    machine, group = replace(machine, tile=stored["tile_tokens"]), (stored["batches"], stored["heads"])
    if stored["cover"] == "cqs":
        states = stored["states"] if machine.gpu or stored["states"] != HOST else MEMORY
        return cqs_candidate(problem, machine, group, states, stored["query_parts"])
    key_block = -(-problem.key_tokens // stored["key_parts"])
    parts, stay = stored["query_parts"], stored.get("keys_stay", False)  # not in older jobs
    return rectangular_candidate(problem, machine, group, key_block, parts, keys_stay=stay)


@plan_cache(maxsize=64)
def expected_s(problem: Problem, candidate: Candidate, machine: Machine) -> float:
    """Return the seconds that ``machine`` is expected to take for the choices of ``candidate``."""
    return candidate_like(problem, machine, choices_of(candidate)).estimated_s


def _host_bytes(candidate: Candidate, budget: Budget) -> int:
    return total_bytes(for_devices(candidate.host_terms, budget.devices))


def _fits_host(candidate: Candidate, budget: Budget) -> bool:
    return budget.host_bytes is None or _host_bytes(candidate, budget) <= budget.host_bytes


def fits_budget(candidate: Candidate, budget: Budget) -> bool:
    """Whether it fits the computing device and, for a GPU, its host."""
    return candidate.memory_bytes <= budget.memory_bytes and _fits_host(candidate, budget)


def _host_budget_error(too_large: list[Candidate], budget: Budget) -> BudgetError:
    """Return the error for plans that fit the GPU but not its host."""
    assert budget.host_bytes is not None
    least = min(too_large, key=lambda c: c.host_bytes)
    largest = max(for_devices(least.host_terms, budget.devices), key=lambda term: term.size_bytes)
    needed, fed = _host_bytes(least, budget), counted(budget.devices, "device")
    return BudgetError(
        Choice("host_memory"), f": {needed} bytes are needed to feed {fed}, the budget is"
        f' {format_bytes(budget.host_bytes)}; largest term "{largest.name}" {format_bytes(largest.size_bytes)}. Pass ',
        Choice("host_memory", needed, rare=True), " or more.",
    )  # fmt: skip


def _select(
    cqs: Candidate | None, rectangular: Candidate | None, cover: str, cost: Callable[[Candidate], Cost], lanes: int
) -> tuple[Candidate | None, str]:
    if cover != "auto":
        return cqs if cover == "cqs" else rectangular, "asked for"
    if cqs is None or rectangular is None:
        return (cqs or rectangular), "the only cover that fits the budget"
    if rectangular.residency.writes_behind and not cost(rectangular).missing_lanes:
        return rectangular, "rows see few keys, so that short tiles suffice"
    of_cqs, of_tiles = cost(cqs), cost(rectangular)
    if of_cqs.missing_lanes != of_tiles.missing_lanes:
        more = cqs if of_cqs.missing_lanes < of_tiles.missing_lanes else rectangular
        return more, "the cover that gives the most lanes"
    if of_cqs.writes_too_much and of_tiles.seconds < MAX_DETOUR * of_cqs.seconds:
        written, output = map(format_bytes, (of_cqs.written_bytes, cqs.traffic.output_written_bytes))
        return rectangular, f"cqs would write {written} of states for {output} of output"
    slowdown = MAX_SLOWDOWN if lanes == 1 else MAX_SLOWDOWN_OF_LANES
    if (ratio := of_cqs.seconds / of_tiles.seconds) > slowdown:
        slower = f"{ratio - 1:.0%} slower" if ratio < 2 else f"{ratio:.3g} times as slow"
        return rectangular, f"cqs is estimated to be {slower}"
    return cqs, f"the default; the other would save less than {100 * (slowdown - 1):.0f} %"


def _budget_error(problem: Problem, budget: Budget, machine: Machine, cover: str, chunks: int | None) -> BudgetError:
    """Return an error that names the largest term of the smallest plan and the smallest budget that works."""
    smallest = min(_smallest(problem, machine, cover, chunks), key=lambda c: c.memory_bytes)
    largest = max(smallest.terms, key=lambda term: term.size_bytes)
    error = BudgetError(
        Choice("memory"), f": this problem does not fit {format_bytes(budget.memory_bytes)} (", budget.origin,
        f"); its smallest plan ({smallest.cover}) needs {smallest.memory_bytes} bytes"
        f" ({format_bytes(smallest.memory_bytes)}), of which"
        f' "{largest.name}" {format_bytes(largest.size_bytes)}. Pass ', Choice("memory", smallest.memory_bytes),
        " or more.",
    )  # fmt: skip
    error.needed_bytes = smallest.memory_bytes
    return error


def _smallest(problem: Problem, machine: Machine, cover: str, chunks: int | None) -> list[Candidate]:
    """Return the candidates that may need the least memory: blocks of one tile, or so long that fewer are held."""
    found, groups = [], head_groups(problem, gpu=machine.gpu)
    if cover != "rectangular":
        counts = chunk_counts(problem, machine) if chunks is None else [chunks]
        places = (MEMORY, DISK)
        found += [cqs_candidate(problem, machine, *each) for each in product(groups, places, counts)]
    if cover != "cqs":
        key_tiles, query_tiles = machine.tiles(problem.key_tokens), machine.tiles(problem.query_tokens)
        blocks = {key_tiles} if problem.keys_in_place else {1, -(-key_tiles // 2), key_tiles} if machine.gpu else {1}
        for group, block, parts in product(groups, blocks, {1, -(-query_tiles // 2), query_tiles}):
            found.append(rectangular_candidate(problem, machine, group, block * machine.tile_tokens, parts))
    return found
