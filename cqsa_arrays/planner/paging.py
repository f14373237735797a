"""Makes a plan for a GPU fast also if its inputs arrive from RAM.

``choose`` assumes a cold disk, which keeps the reads few. But behind that disk, short steps and idle multiprocessors
cost nothing. So a second choice follows: among the plans that read no more, the fastest if all files are in RAM.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from ..system.arithmetic import ceil_div
from ..system.caches import lazy_attribute, plan_cache
from ..system.devices import Gpu
from ..system.errors import BudgetError
from .candidates import DEVICE_PART_S, Candidate, cqs_candidate, mean_visible_keys, rectangular_candidate
from .choose import MAX_INTERVAL_S, candidate_like, choices_of, choose, fits_budget
from .durability import shortest_interval_s
from .enumeration import head_groups, rectangular_candidates
from .gpu_rates import estimated_on, kernel_of, key_parts_of
from .groups import COLUMNS, ROWS
from .lane_division import lanes_of, lanes_read_bytes, shared_s
from .launches import slowest_like
from .machine import Machine
from .plan import Budget, Plan
from .problem import Problem
from .protocols import Blocked
from .sizes import MEMORY

# A block takes this many times as long as the Python that launches it. Readers and writers need the interpreter too.
PYTHON_FACTOR = 2.5
# Times and reads within this factor count as equal: the estimates cannot tell smaller differences.
TOLERANCE = 1.1
# Fewer thread blocks leave most of a large GPU idle, and take longer than is estimated.
MIN_THREAD_BLOCKS = 64
# A length that does not fit is multiplied by this.
SHORTENING = 0.75
# The share of its budget that a job may need on a CPU. The rest is for more threads, and for the CPU's way of reading.
MAX_CPU_SHARE = 0.75
# A shorter run would not repay the second choice.
MIN_RUN_S = 0.005
# A job is dense if its rows see at least this share of the keys on average, as under a causal mask.
MIN_DENSE_SHARE = 0.25


@plan_cache(maxsize=64)
def choose_on(problem: Problem, budget: Budget, machine: Machine, *, gpu: Gpu | None, **choices: Any) -> Plan:
    """Return the plan for ``gpu``, or for the CPU if that is None. Takes the ``choices`` of ``choose``.

    Raises what ``choose`` raises, so the smallest budget does not depend on the second choice.
    """
    if gpu is None or problem.grid is not None:  # the tiles in a grid follow from its window
        return choose(problem, budget, machine, **choices)

    try:  # shared inputs save more under the rectangular cover, but must not take a dense job from CQS Divide
        plan = choose(_with_distinct_inputs(problem), budget, machine, **choices)
    except BudgetError:  # they also need fewer slots
        plan = choose(problem, budget, machine, **choices)
    machine = replace(machine, tile=plan.chosen.tile_tokens, lean_scratch=plan.chosen.residency.lean_scratch)
    plan = _with_inputs_of(problem, plan, machine)
    if machine.lean_scratch:  # the budget has nothing to spare
        return plan
    search = _Search(
        plan=plan,
        machine=replace(machine, divides_copied_keys=not problem.unpaged_keys_in_place),
        gpu=slowest_like(gpu),  # the choice changes bits
        lanes=choices["lanes"],
        keeps_cqs=choices["cover"] == "cqs" or choices["chunks"] is not None or _is_dense_square(problem),
        keeps_chunks=choices["chunks"] is not None,
        max_interval_s=MAX_INTERVAL_S if choices["interval_s"] is None else choices["interval_s"],
    )
    return _with_chosen(plan, search.best(), machine)


def _with_distinct_inputs(problem: Problem) -> Problem:
    return problem.with_operands(**{name: replace(operand, same_as="") for name, operand in problem.inputs})


def _with_inputs_of(problem: Problem, plan: Plan, machine: Machine) -> Plan:
    """Return ``plan`` with the same choices, for the inputs of ``problem``, some of which may share their blocks."""
    if plan.problem.inputs == problem.inputs:
        return plan
    shared = replace(plan.problem, inputs=problem.inputs)
    alternative = None
    if plan.alternative is not None:
        alternative = candidate_like(shared, machine, choices_of(plan.alternative))
    chosen = candidate_like(shared, machine, choices_of(plan.chosen))
    return replace(plan, problem=shared, chosen=chosen, alternative=alternative)


def _with_chosen(plan: Plan, chosen: Candidate, machine: Machine) -> Plan:
    """Return ``plan`` with another candidate. That claims to divide its keys only if it does."""
    if chosen is plan.chosen:
        return plan
    undivided = candidate_like(plan.problem, machine, choices_of(chosen) | {"divides_copied_keys": False})
    if undivided.buffers == chosen.buffers:
        chosen = undivided
    if chosen.cover == plan.chosen.cover:
        return replace(plan, chosen=chosen)
    reason = "long blocks keep the GPU fed, with no more reads than cqs"
    return replace(plan, chosen=chosen, alternative=plan.chosen, reason=reason, reason_quotes_times=False)


def _is_narrow(problem: Problem) -> bool:
    return mean_visible_keys(problem) < MIN_DENSE_SHARE * problem.key_tokens


def _is_dense_square(problem: Problem) -> bool:
    return problem.query_tokens == problem.key_tokens and not _is_narrow(problem)


class _Rated(NamedTuple):
    """A candidate with its time if all files are in RAM, the bytes that all its lanes read, and its launches' size."""

    candidate: Candidate
    seconds: float
    read_bytes: int
    thread_blocks: int


class _Lengths(NamedTuple):
    """The tokens of a query tile and of a key block."""

    tile: int
    block: int


@dataclass(frozen=True)
class _Search:
    """The search for a candidate that replaces that of ``plan``.

    With ``keeps_cqs``, CQS Divide is not left, and with ``keeps_chunks`` it keeps their number. It must allow a commit
    every ``max_interval_s`` seconds, or as often as the plan does.
    """

    plan: Plan
    machine: Machine
    gpu: Gpu
    lanes: int
    keeps_cqs: bool
    keeps_chunks: bool
    max_interval_s: float

    def best(self) -> Candidate:
        """Return the best candidate. Of several that are about as good, that is the plan's own, or the smallest."""
        problem = self.plan.problem
        own = self._rated(self.plan.chosen)
        if own.seconds < MIN_RUN_S:
            return own.candidate
        rated = [own, *map(self._rated, filter(self._may_replace, self._candidates()))]
        max_s = TOLERANCE * min(each.seconds for each in rated)
        rated = [each for each in rated if each.seconds <= max_s]
        if not _is_dense_square(problem):
            max_read_bytes = TOLERANCE * problem.distinct_bytes(ROWS, COLUMNS)
            rated = [each for each in rated if each.read_bytes <= max_read_bytes] or rated
            rated = [each for each in rated if each.thread_blocks >= MIN_THREAD_BLOCKS] or rated
        if rated[0] is own:
            return own.candidate
        return min((each.candidate for each in rated), key=lambda candidate: candidate.memory_bytes)

    def _candidates(self) -> Iterator[Candidate]:
        problem = self.plan.problem
        chosen = self.plan.chosen
        groups = head_groups(problem, gpu=True)
        if chosen.cover == "cqs":
            yield from self._cqs_candidates(groups)
            if self.keeps_cqs:
                return
        if Blocked.of(problem.reduction).block_rows(problem, gpu=True):  # such an operation sets its own lengths
            candidates = rectangular_candidates(problem, self.machine, self.plan.budget.memory_bytes, self.lanes)
            yield from filter(self._fits, candidates)
            return
        for group in groups:
            yield from self._streaming_candidates(group)

    def _cqs_candidates(self, groups: list[tuple[int, int]]) -> Iterator[Candidate]:
        """Yield the plan's chunks for each of ``groups``, and a single chunk for groups that need no more."""
        problem = self.plan.problem
        chosen = self.plan.chosen
        rates = self.machine.rates
        max_interval_s = max(self.max_interval_s, shortest_interval_s(problem, chosen, rates))
        divisions = [(chosen.states, chosen.query_parts, groups)]
        if not self.keeps_chunks and chosen.query_parts > 1:
            divisions.append((MEMORY, 1, list(filter(self._is_short, groups))))
        for states, chunks, its_groups in divisions:
            for group in reversed(its_groups):  # the smallest first
                candidate = cqs_candidate(problem, self.machine, group, states, chunks)
                if not self._fits(candidate) or shortest_interval_s(problem, candidate, rates) > max_interval_s:
                    break
                yield candidate

    def _is_short(self, group: tuple[int, int]) -> bool:
        """Whether all tokens of ``group`` together take no longer to upload and compute than a long tile."""
        problem = self.plan.problem
        rates = self.machine.rates
        upload_s = problem.distinct_bytes(ROWS, COLUMNS) / rates.copied_bytes
        return self._share(group) * max(upload_s, self._compute_s) <= self._tile_s

    def _streaming_candidates(self, group: tuple[int, int]) -> Iterator[Candidate]:
        """Yield rectangular candidates whose blocks hide Python, or are as long as fit."""
        problem = self.plan.problem
        chosen = self.plan.chosen
        long = self._long_blocks(group)
        if _is_narrow(problem) and mean_visible_keys(problem) < long.tile:
            # Under a narrow mask, a tile of queries also serves as a block of keys.
            length = min(long.tile, problem.max_step_keys or long.tile)
            yield from self._longest_fitting(group, length, lambda length: _Lengths(tile=length, block=length))
        if long.tile < problem.query_tokens:  # many queries stream past the keys
            yield from self._longest_fitting(group, long.tile, lambda length: long._replace(tile=length))
        if long.tile >= problem.query_tokens or chosen.cover == "rectangular":  # keys stream past the queries
            query_parts = 1 if long.tile >= problem.query_tokens else chosen.query_parts
            tile = ceil_div(problem.query_tokens, query_parts)
            yield from self._longest_fitting(group, long.block, lambda length: _Lengths(tile=tile, block=length))

    def _long_blocks(self, group: tuple[int, int]) -> _Lengths:
        """Return the lengths at which copies or arithmetic take ``PYTHON_FACTOR`` times as long as Python."""
        problem = self.plan.problem
        rates = self._machine_in_ram.rates
        batches, heads = group
        share = self._share(group)
        compute_s = share * self._compute_s

        download_rate = rates.disk_write_bytes if problem.result.place == "file" else rates.copied_bytes
        download_s = 0.0 if problem.result.on_device else share * problem.output_bytes / download_rate
        rows_s = max(share * problem.distinct_bytes(ROWS) / rates.copied_bytes, download_s, compute_s)
        tile = _tokens_within(self._tile_s, problem.query_tokens, rows_s)
        tile = max(tile, ceil_div(rates.device_wave_rows, batches * heads))  # fewer rows would not fill the GPU

        block = problem.key_tokens
        if not problem.keys_in_place:
            tile_compute_s = compute_s * min(1.0, tile / problem.query_tokens)
            keys_s = max(share * problem.distinct_bytes(COLUMNS) / rates.copied_bytes, tile_compute_s)
            block = _tokens_within(PYTHON_FACTOR * rates.launch_s, problem.key_tokens, keys_s)
        return _Lengths(tile=tile, block=min(block, problem.max_step_keys or block))

    def _longest_fitting(
        self, group: tuple[int, int], longest: int, lengths_of: Callable[[int], _Lengths]
    ) -> Iterator[Candidate]:
        """Yield the candidate of the longest length, at most ``longest``, whose ``lengths_of`` fit; nothing if none."""
        problem = self.plan.problem
        unit = self.machine.tile_tokens

        def candidate_of(units: int) -> Candidate:
            lengths = lengths_of(units * unit)
            query_parts = ceil_div(problem.query_tokens, lengths.tile)
            return rectangular_candidate(problem, self.machine, group, lengths.block, query_parts)

        def fits(units: int) -> bool:
            candidate = candidate_of(units)
            return problem.is_short_step(candidate.step_keys) and self._fits(candidate)

        units = self.machine.tiles(longest)
        while units and not fits(units):
            units = int(units * SHORTENING)
        if units:
            yield candidate_of(units)

    def _fits(self, candidate: Candidate) -> bool:
        """Whether ``candidate`` fits the budgets, also after a move to a CPU, and its parts are short enough."""
        if not fits_budget(candidate, self.plan.budget):
            return False
        if self._max_cpu_bytes is not None and self._cpu_bytes(candidate) > self._max_cpu_bytes:
            return False
        return estimated_on(self.gpu, self.plan.problem, candidate, self.machine).part_s <= DEVICE_PART_S

    def _may_replace(self, candidate: Candidate) -> bool:
        """Whether ``candidate`` has as many lanes as the plan, and reads no more."""
        problem = self.plan.problem
        chosen = self.plan.chosen
        if lanes_of(problem, candidate, self.lanes) < lanes_of(problem, chosen, self.lanes):
            return False
        read_bytes = lanes_read_bytes(problem, candidate, self.lanes)
        return read_bytes <= TOLERANCE * lanes_read_bytes(problem, chosen, self.lanes)

    def _rated(self, candidate: Candidate) -> _Rated:
        problem = self._problem_in_ram
        machine = self._machine_in_ram
        # If thread blocks divide the keys, fewer rows fill the GPU.
        key_parts = key_parts_of(problem, candidate, self.gpu)
        wave_rows = max(1, machine.rates.device_wave_rows // key_parts)
        machine = replace(machine, rates=replace(machine.rates, device_wave_rows=wave_rows))
        in_ram = candidate_like(problem, machine, choices_of(candidate))
        sizes = candidate.residency
        row_blocks = ceil_div(sizes.rows_per_key_head, kernel_of(problem, candidate, self.gpu).block_rows)
        return _Rated(
            candidate=candidate,
            seconds=shared_s(problem, in_ram, self.lanes, machine),
            read_bytes=lanes_read_bytes(problem, candidate, self.lanes),
            thread_blocks=min(sizes.query_heads, sizes.key_heads) * row_blocks * key_parts,
        )

    def _cpu_bytes(self, candidate: Candidate) -> int:
        """Return about the least memory in which a CPU continues a job with the choices of ``candidate``."""
        cpu = replace(self.machine, gpu=False, threads=1, lean_scratch=True)
        return candidate_like(self.plan.problem, cpu, choices_of(candidate)).memory_bytes

    @lazy_attribute
    def _max_cpu_bytes(self) -> float | None:
        """The limit on ``_cpu_bytes``; None unless the plan is that of a job which can move to a CPU as it is."""
        budget = self.plan.budget
        if self.plan.problem.result.place != "file":
            return None
        limit_bytes = min(budget.memory_bytes, budget.host_bytes or budget.memory_bytes)  # a CPU obeys both
        own_bytes = self._cpu_bytes(self.plan.chosen)
        if own_bytes > limit_bytes:
            return None
        return max(own_bytes, MAX_CPU_SHARE * limit_bytes)

    def _share(self, group: tuple[int, int]) -> float:
        """Return the share of all heads that ``group`` has."""
        batches, heads = group
        return batches * heads / (self.plan.problem.batch * self.plan.problem.query_heads)

    @property
    def _compute_s(self) -> float:
        """The arithmetic of all heads on a busy GPU."""
        problem = self.plan.problem
        return problem.pairs * self.machine.rates.device_s(problem.rows.dtype, problem.flops_per_pair)

    @property
    def _tile_s(self) -> float:
        """The time of a query tile that hides Python."""
        return PYTHON_FACTOR * (self.machine.rates.tile_s + self.machine.rates.launch_s)

    @lazy_attribute
    def _problem_in_ram(self) -> Problem:
        problem = self.plan.problem
        return problem.with_operands(**{name: replace(operand, on_disk=False) for name, operand in problem.inputs})

    @lazy_attribute
    def _machine_in_ram(self) -> Machine:
        rates = self.machine.rates
        rates = replace(rates, disk_read_bytes=rates.copied_bytes, disk_write_bytes=rates.cached_bytes)
        return replace(self.machine, rates=rates)


def _tokens_within(seconds: float, tokens: int, total_s: float) -> int:
    """Return how many of ``tokens``, which together take ``total_s``, take ``seconds``: at least one, at most all."""
    if total_s <= seconds:
        return tokens
    return max(1, int(tokens * seconds / total_s))
