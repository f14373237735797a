"""Choose the fastest plan that fits the budget, or raise an error that names the smallest budget that would do."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Any, NamedTuple

from ..scoring.masking.condition import is_computed
from ..system.arithmetic import ceil_div
from ..system.caches import plan_cache
from ..system.errors import ArgumentError, BudgetError
from ..system.units import counted, format_bytes, format_seconds
from ..system.wording import Choice, Phrase
from .candidates import Candidate, cqs_candidate, rectangular_candidate
from .durability import shortest_interval_s
from .enumeration import MAX_CHUNKS, chunk_counts, cqs_candidates, head_groups, max_parts, rectangular_candidates
from .lane_division import lanes_of, shared_rows, shared_s
from .machine import DEVICE_TILE_TOKENS, Machine
from .memory_table import MemoryTerm, for_devices, total_bytes
from .plan import Budget, Plan
from .problem import Problem
from .protocols import Blocked
from .sizes import DISK, HOST, MEMORY
from .symmetry import is_symmetric
from .whole_plan import whole_candidate

COVERS = ("auto", "cqs", "rectangular")
# The fields that distinguish the candidates of a problem.
CHOICES = (
    "cover", "query_parts", "key_parts", "batches", "heads", "states", "tile_tokens", "keys_stay",
    "divides_copied_keys",
)  # fmt: skip

# CQS Divide is the default cover. These limits say when the rectangular cover is chosen instead.
# CQS may take at most this many times as long as the rectangular cover.
MAX_SLOWDOWN = 1.05
# The same limit for several lanes. They are there for speed, and their costs differ mostly by work that is counted,
# not estimated.
MAX_SLOWDOWN_OF_LANES = 1.01
# CQS may write states of at most this many times the size of the output.
MAX_STATE_WRITES = 2.0
# CQS may write more than that if the rectangular cover would take at least this many times as long.
MAX_DETOUR = 1.5
# CQS must let a durable job commit at least this often, or as often as its caller asks.
MAX_INTERVAL_S = 900.0
# CQS on a GPU may take this many times as long to move fewer states. The estimates cannot tell smaller differences.
MAX_SLOWDOWN_FOR_STATES = 1.01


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
    if chunks is not None:
        _check_chunks(chunks, cover)
        cover = "cqs"
    if problem.finds_own_keys:  # each step has all keys of its rows
        cover, chunks = "rectangular", None
    blocked = Blocked.of(problem.reduction)
    machine = replace(machine, tile=blocked.tile_rows or machine.tile)  # linear attention has its own tiles

    if cover == "auto" and lanes == 1:
        whole = whole_candidate(problem, machine)  # a single chunk, if the data are in the device's memory
        if whole is not None and fits_budget(whole, budget):
            # No search is needed. The alternative is only shown beside the plan, so any will do.
            alternative = next(rectangular_candidates(problem, machine, budget.memory_bytes), None)
            return Plan(problem, device, budget, whole, alternative, "the whole problem fits the budget")

    cost = partial(_cost, problem, lanes, machine, cover=cover)

    def best(candidates: Iterable[Candidate]) -> Candidate | None:
        return min((candidate for candidate in candidates if _fits_host(candidate, budget)), key=cost, default=None)

    # Both covers list only candidates that fit the computing device; ``best`` also checks the host of a GPU.
    rectangular = list(rectangular_candidates(problem, machine, budget.memory_bytes, lanes))
    best_rectangular = best(rectangular)
    if cover == "auto" and best_rectangular is not None:
        reason = _reason_to_skip_cqs(problem, lanes)
        if reason is not None:
            return Plan(problem, device, budget, best_rectangular, None, reason)

    def best_of_cqs(candidates: Sequence[Candidate]) -> Candidate | None:
        if not machine.gpu:
            return best(candidates)
        fitting = [candidate for candidate in candidates if _fits_host(candidate, budget)]
        return _best_on_gpu(fitting, best_rectangular if cover == "auto" else None, cost)

    cqs = list(cqs_candidates(problem, machine, budget.memory_bytes, chunks, lanes, partial(_fits_host, budget=budget)))
    best_cqs = best_of_cqs(cqs)
    selection = _select(best_cqs, best_rectangular, cover, cost, lanes)
    # CQS Divide must be able to commit often enough: as wanted, or at least as often as the rectangular cover.
    if durable and cover == "auto" and selection.chosen is not None and best_rectangular is not None:
        interval_of = partial(shortest_interval_s, problem, rates=machine.rates)
        wanted_s = MAX_INTERVAL_S if interval_s is None else interval_s
        limit_s = max(wanted_s, interval_of(best_rectangular))
        cqs_interval_s = interval_of(selection.chosen)
        if cqs_interval_s > limit_s:  # smaller groups of heads have fewer states to save
            saved_in_time = [candidate for candidate in cqs if interval_of(candidate) <= limit_s]
            selection = _select(best_of_cqs(saved_in_time), best_rectangular, cover, cost, lanes)
            if selection.chosen is best_rectangular:
                reason = f"cqs could be saved only every {format_seconds(cqs_interval_s)}"
                selection = _Selection(best_rectangular, reason)
    chosen, reason, quotes_times = selection
    if problem.strips is not None:
        reason = "each strip of queries reads its own keys"
    if problem.tree_rows is not None:
        reason = "each query searches all keys in a tree"
    if chosen is not None:
        alternative = best_rectangular if chosen.cover == "cqs" else best_cqs
        return Plan(problem, device, budget, chosen, alternative, reason, reason_quotes_times=quotes_times)

    # Nothing fits. Try again in ways that need less memory, or say which budget is too small.
    choose_again = partial(
        choose, cover=cover, chunks=chunks, device=device, durable=durable, lanes=lanes, interval_s=interval_s
    )
    if problem.max_step_keys is not None:  # short launches need states, for which the smallest budgets have no room
        return choose_again(replace(problem, max_step_keys=None), budget, machine)
    too_large_for_host = {"cqs": cqs, "rectangular": rectangular}.get(cover, cqs + rectangular)
    if too_large_for_host:  # these fit the GPU, so the host's budget has ruled them out
        raise _host_budget_error(too_large_for_host, budget)
    lean_machine = _lean(problem, machine)
    if lean_machine == machine:  # this attempt was the lean one
        raise _budget_error(problem, budget, machine, cover, chunks)
    return choose_again(problem, budget, lean_machine)


def _check_chunks(chunks: int, cover: str) -> None:
    if not 1 <= chunks <= MAX_CHUNKS:
        remedy = "Leave it out to let the planner choose."
        raise ArgumentError("chunks", chunks, f"a number from 1 to {MAX_CHUNKS}", remedy)
    if cover == "rectangular":
        expected = Phrase.of("no number of chunks with ", Choice("cover", cover))
        sentence = Phrase.of("it does not apply with ", Choice("cover", cover))
        raise ArgumentError("chunks", chunks, expected, "Leave one of them out.", sentence=sentence)


def _reason_to_skip_cqs(problem: Problem, lanes: int) -> str | None:
    """Return why the rectangular cover is taken without a comparison, or None if the covers must be compared."""
    is_streamed = problem.rows.file_bytes or not problem.result.holds_states
    if is_streamed and Blocked.of(problem.reduction).block_rows(problem, gpu=False):
        return "each row is read once, so that short chunks suffice"
    if problem.max_step_keys is not None and problem.keys_in_place and lanes == 1:
        return "the keys are on the GPU, and are cut to keep launches short"
    return None


def _lean(problem: Problem, machine: Machine) -> Machine:
    """Return ``machine`` with the settings that need the least memory."""
    if machine.gpu and is_computed(problem.attention.mask):  # shorter chunks make room for its tile
        machine = replace(machine, tile=machine.tile or DEVICE_TILE_TOKENS // 2)
    return replace(machine, lean_scratch=True)


class Cost(NamedTuple):
    """The key by which candidates are ranked: the lowest wins, and earlier fields count first."""

    missing_lanes: int
    writes_too_much: bool
    seconds: float
    written_bytes: int


def _cost(problem: Problem, lanes: int, machine: Machine, candidate: Candidate, cover: str = "auto") -> Cost:
    """Return the cost of a candidate whose work ``lanes`` share, if the caller has asked for ``cover``."""
    spilled_bytes = candidate.traffic.state_written_bytes if candidate.states_on_disk else 0
    written_bytes = spilled_bytes + shared_rows(problem, candidate, lanes) * candidate.residency.state_row_bytes
    # Lanes of CQS Divide write the states of shared rows. A caller who asks for that cover accepts these writes, so
    # only their time counts.
    counted_bytes = spilled_bytes if cover == "cqs" else written_bytes
    writes_too_much = counted_bytes > MAX_STATE_WRITES * candidate.traffic.output_written_bytes
    # Symmetric mode has small states, and saves time.
    if not machine.gpu and is_symmetric(problem, candidate.residency):
        writes_too_much = False
    return Cost(
        missing_lanes=lanes - lanes_of(problem, candidate, lanes),
        writes_too_much=writes_too_much,
        seconds=shared_s(problem, candidate, lanes, machine),
        written_bytes=written_bytes,
    )


def _best_on_gpu(
    cqs: Sequence[Candidate], rival: Candidate | None, cost: Callable[[Candidate], Cost]
) -> Candidate | None:
    """Choose among the candidates of CQS Divide for a GPU: of the fastest ones, that which moves the fewest states.

    States that stay on the GPU do not move at all, but may leave so little room that thousands of chunks are needed.
    ``rival`` is the best rectangular candidate, if that cover may be chosen.
    """
    if not cqs:
        return None
    costs = [cost(candidate) for candidate in cqs]
    fastest = min(costs, key=lambda each: (each.missing_lanes, each.seconds))
    limit_s = MAX_SLOWDOWN_FOR_STATES * fastest.seconds
    if rival is not None and fastest.writes_too_much:
        rival_s = cost(rival).seconds
        if rival_s < MAX_DETOUR * fastest.seconds:  # the fastest would lose to it, so others need only keep up with it
            limit_s = max(limit_s, MAX_SLOWDOWN * rival_s)
    fast = [
        candidate
        for candidate, its_cost in zip(cqs, costs, strict=True)
        if its_cost.missing_lanes == fastest.missing_lanes and its_cost.seconds <= limit_s
    ]
    return min(fast, key=lambda each: (cost(each).writes_too_much, each.traffic.state_written_bytes, cost(each)))


def choices_of(candidate: Candidate) -> dict[str, Any]:
    """Return the fields that say what was chosen; the others follow from them."""
    return {name: getattr(candidate, name) for name in CHOICES}


def same_for(candidate: Candidate) -> tuple[Any, ...]:
    """Return a key that is equal for candidates that do the same work. With one chunk, the cover does not matter."""
    choices = choices_of(candidate)
    if candidate.query_parts == candidate.key_parts == 1:
        choices["cover"] = "any"
    return tuple(choices.values())


def rivals(problem: Problem, budget: Budget, machine: Machine, most: int) -> list[Candidate]:
    """Return up to ``most`` different candidates that fit ``budget``, with the shortest estimated time first.

    Plans that write too much, or can be saved only at long intervals, are left out, as in ``choose``.
    """
    candidates = (
        *cqs_candidates(problem, machine, budget.memory_bytes, None),
        *rectangular_candidates(problem, machine, budget.memory_bytes),
    )
    distinct = {
        same_for(candidate): candidate
        for candidate in candidates
        if _fits_host(candidate, budget)
        and not _cost(problem, 1, machine, candidate).writes_too_much
        and shortest_interval_s(problem, candidate, machine.rates) <= MAX_INTERVAL_S
    }
    return sorted(distinct.values(), key=lambda candidate: candidate.estimated_s)[:most]


def adopt_plan(
    problem: Problem, budget: Budget, machine: Machine, device: str, stored: Mapping[str, Any],
    reason: str = "as the job was begun", *, allowance_bytes: int = 0,
) -> Plan:  # fmt: skip
    """Adopt the plan of an unfinished job, perhaps from another machine. ``stored`` has the fields of its candidate.

    Raises BudgetError if the plan exceeds ``budget`` by more than ``allowance_bytes``, which only the job of another
    release gets.
    """
    chosen = candidate_like(problem, machine, stored)
    if chosen.memory_bytes > budget.memory_bytes:
        chosen = candidate_like(problem, replace(machine, lean_scratch=True), stored)
    if allowance_bytes and chosen.memory_bytes > budget.memory_bytes:  # another release may not have divided the keys
        chosen = candidate_like(problem, replace(machine, lean_scratch=True, whole_keys=True), stored)
    if budget.host_bytes is not None and _host_bytes(chosen, budget) > budget.host_bytes + allowance_bytes:
        raise _host_budget_error([chosen], budget)
    if chosen.memory_bytes > budget.memory_bytes + allowance_bytes:
        error = BudgetError(
            Choice("memory"), f": to resume, this job needs {chosen.memory_bytes} bytes"
            f" ({format_bytes(chosen.memory_bytes)}) on {device}, but the budget is"
            f" {format_bytes(budget.memory_bytes)} (", budget.origin, "). Pass ",
            _larger_budget(budget, chosen.memory_bytes), " or more.",
        )  # fmt: skip
        error.needed_bytes = chosen.memory_bytes
        raise error
    return Plan(problem, device, budget, chosen, None, reason)


def candidate_like(problem: Problem, machine: Machine, stored: Mapping[str, Any]) -> Candidate:
    """Return the candidate with the choices of ``stored``, as ``machine`` computes it."""
    divides_copied_keys = machine.gpu and stored.get("divides_copied_keys", False)  # a job records it only if so
    machine = replace(machine, tile=stored["tile_tokens"], divides_copied_keys=divides_copied_keys)
    if machine.gpu and "lean_scratch" in stored:  # a job records it only if it changes the bits
        machine = replace(machine, lean_scratch=stored["lean_scratch"])
    group = (stored["batches"], stored["heads"])
    if stored["cover"] == "cqs":
        states = stored["states"]
        if states == HOST and not machine.gpu:
            states = MEMORY
        return cqs_candidate(problem, machine, group, states, stored["query_parts"])
    key_block = ceil_div(problem.key_tokens, stored["key_parts"])
    keys_stay = stored.get("keys_stay", False)  # older jobs lack this field
    return rectangular_candidate(problem, machine, group, key_block, stored["query_parts"], keys_stay=keys_stay)


@plan_cache(maxsize=64)
def expected_s(problem: Problem, candidate: Candidate, machine: Machine) -> float:
    """Return the seconds that ``machine`` is expected to take for the choices of ``candidate``."""
    return candidate_like(problem, machine, choices_of(candidate)).estimated_s


def _host_bytes(candidate: Candidate, budget: Budget) -> int:
    return total_bytes(for_devices(candidate.host_terms, budget.devices))


def _fits_host(candidate: Candidate, budget: Budget) -> bool:
    return budget.host_bytes is None or _host_bytes(candidate, budget) <= budget.host_bytes


def fits_budget(candidate: Candidate, budget: Budget) -> bool:
    """Whether ``candidate`` fits the computing device and, for a GPU, its host."""
    return candidate.memory_bytes <= budget.memory_bytes and _fits_host(candidate, budget)


def _host_budget_error(too_large: list[Candidate], budget: Budget) -> BudgetError:
    """Return the error for plans that fit the GPU but not its host."""
    assert budget.host_bytes is not None
    smallest = min(too_large, key=lambda candidate: candidate.host_bytes)
    largest = max(for_devices(smallest.host_terms, budget.devices), key=lambda term: term.size_bytes)
    needed = _host_bytes(smallest, budget)
    devices = counted(budget.devices, "device")
    error = BudgetError(
        Choice("host_memory"), f": feeding {devices} needs {needed} bytes ({format_bytes(needed)}) of RAM, but the"
        f" budget is {format_bytes(budget.host_bytes)}. {_largest_term_text(largest)} Pass ",
        Choice("host_memory", needed, rare=True), " or more.",
    )  # fmt: skip
    error.needed_host_bytes = needed
    return error


def _larger_budget(budget: Budget, needed_bytes: int) -> Choice:
    """Return the setting that gives the computing device ``needed_bytes``. On the CPU, either of two may bound it."""
    if isinstance(budget.origin, Choice) and budget.origin.name == "host_memory":
        return Choice("host_memory", needed_bytes, rare=True)
    return Choice("memory", needed_bytes)


class _Selection(NamedTuple):
    """The ``chosen`` candidate, if any fits, and the ``reason``, which may quote a ratio of estimated times."""

    chosen: Candidate | None
    reason: str
    quotes_times: bool = False


def _select(
    cqs: Candidate | None, rectangular: Candidate | None, cover: str, cost: Callable[[Candidate], Cost], lanes: int
) -> _Selection:
    """Choose between the best candidates of the two covers.

    A candidate is None if its cover does not fit. The first rule that applies decides.
    """
    if cover != "auto":
        chosen = cqs if cover == "cqs" else rectangular
        return _Selection(chosen, "asked for")
    if cqs is None or rectangular is None:
        chosen = rectangular if cqs is None else cqs
        return _Selection(chosen, "the only cover that fits the budget")

    rectangular_cost = cost(rectangular)
    # A plan writes behind if a CPU streams short tiles, as under a narrow mask. No comparison is needed then.
    sizes = rectangular.residency
    has_short_tiles = sizes.writes_behind or (sizes.slides and rectangular.query_parts > 2)
    if has_short_tiles and not rectangular_cost.missing_lanes:
        return _Selection(rectangular, "rows see few keys, so that short tiles suffice")
    cqs_cost = cost(cqs)
    if cqs_cost.missing_lanes != rectangular_cost.missing_lanes:
        chosen = cqs if cqs_cost.missing_lanes < rectangular_cost.missing_lanes else rectangular
        return _Selection(chosen, "the cover that gives the most lanes")
    if cqs_cost.writes_too_much and rectangular_cost.seconds < MAX_DETOUR * cqs_cost.seconds:
        written = format_bytes(cqs_cost.written_bytes)
        output = format_bytes(cqs.traffic.output_written_bytes)
        return _Selection(rectangular, f"cqs would write {written} of states for {output} of output")
    max_slowdown = MAX_SLOWDOWN if lanes == 1 else MAX_SLOWDOWN_OF_LANES
    ratio = cqs_cost.seconds / rectangular_cost.seconds
    if ratio > max_slowdown:
        slower = f"{ratio - 1:.0%} slower" if ratio < 2 else f"{ratio:.3g} times as slow"
        return _Selection(rectangular, f"cqs is estimated to be {slower}", quotes_times=True)
    saving = f"less than {100 * (max_slowdown - 1):.0f} % of the time"
    return _Selection(cqs, f"the default; the rectangular cover would save {saving}")


def _budget_error(problem: Problem, budget: Budget, machine: Machine, cover: str, chunks: int | None) -> BudgetError:
    """Return an error that names the largest term of the smallest plan and the smallest budget that works."""
    smallest = min(_smallest(problem, machine, cover, chunks), key=lambda candidate: candidate.memory_bytes)
    largest = max(smallest.terms, key=lambda term: term.size_bytes)
    error = BudgetError(
        Choice("memory"), f": this problem does not fit in {format_bytes(budget.memory_bytes)} (", budget.origin,
        f"). Its smallest plan ({smallest.cover}) needs {smallest.memory_bytes} bytes"
        f" ({format_bytes(smallest.memory_bytes)}). {_largest_term_text(largest)} Pass ",
        _larger_budget(budget, smallest.memory_bytes), " or more.",
    )  # fmt: skip
    error.needed_bytes = smallest.memory_bytes
    return error


def _largest_term_text(term: MemoryTerm) -> str:
    return f"The largest share, {format_bytes(term.size_bytes)}, is for the {term.name}."


def _smallest(problem: Problem, machine: Machine, cover: str, chunks: int | None) -> list[Candidate]:
    """Return the candidates that may need the least memory.

    Their blocks are one tile long, or so long that one or two blocks hold everything and need fewer slots.
    """
    candidates = []
    groups = head_groups(problem, gpu=machine.gpu)
    if cover != "rectangular":
        counts = chunk_counts(problem, machine) if chunks is None else [chunks]
        for group, states, count in product(groups, (MEMORY, DISK), counts):
            candidates.append(cqs_candidate(problem, machine, group, states, count))
    if cover != "cqs":
        key_tiles = machine.tiles(problem.key_tokens)
        most_parts = max_parts(problem, machine)
        if problem.keys_in_place:
            block_tiles = {key_tiles}
        elif machine.gpu:
            block_tiles = {1, ceil_div(key_tiles, 2), key_tiles}
        else:
            block_tiles = {1}
        for group, tiles, query_parts in product(groups, block_tiles, {1, ceil_div(most_parts, 2), most_parts}):
            candidates.append(rectangular_candidate(problem, machine, group, tiles * machine.tile_tokens, query_parts))
    return candidates
