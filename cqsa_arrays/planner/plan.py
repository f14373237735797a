"""The plan of a run: its cover, memory and estimated time, and the alternative, as text and as JSON."""

from __future__ import annotations

import hashlib
import json
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from ..cover import Cover, RectangularCover, set_size
from ..kernels.cuda.mask_tiling import can_tile
from ..scoring.masking.condition import windows_in
from ..scoring.ranges import Cut
from ..system.errors import one_line
from ..system.gpu_models import MODELS
from ..system.json_text import json_parts, plain
from ..system.pickles import defaults_for_new_fields
from ..system.tables import html_of_text
from ..system.units import counted, format_bytes, format_seconds
from ..system.wording import Choice
from .assignment import BALANCED, CYCLIC
from .candidates import Candidate
from .durability import Durability, state_file_bytes
from .groups import Groups
from .lane_division import group_count, lanes_read_bytes, longest_lane, shared_rows
from .memory_table import MemoryTerm, for_devices, total_bytes
from .problem import Problem
from .protocols import Reshaping, Scored
from .reads import ReadMethod, read_methods
from .sizes import DISK, HOST, MEMORY, Buffer

# Workers merge the rows that lanes share in at most this many ranges. Each reads the records of all lanes.
MAX_MERGE_PARTS = 64


@defaults_for_new_fields
@dataclass(frozen=True, slots=True)
class Budget:
    """Limit on resident memory, the origin of that limit, and the directory for states that do not fit.

    ``scratch`` is that directory; None is the system's temporary directory.
    For a run on GPUs, ``memory_bytes`` limits the memory of each, and ``host_bytes`` that of the host, which all
    ``devices`` share. If a GPU has no memory of its own, ``shared_bytes`` limits both together.
    """

    memory_bytes: int
    origin: str | Choice
    scratch: str | None
    host_bytes: int | None = None
    devices: int = 1
    shared_bytes: int | None = None

    def to_dict(self) -> dict[str, object]:
        """Return the budget as JSON-compatible values."""
        fields = asdict(self) | {"origin": str(self.origin)}
        if self.shared_bytes is None:
            del fields["shared_bytes"]
        return fields


@defaults_for_new_fields
@dataclass(frozen=True, slots=True)
class Plan:
    """How a call will be computed, returned by `plan` and by the ``plan`` method of each operation.

    Print it to see how the work is divided, the size of every buffer, and the expected time of both the chosen method
    and the alternative. Running the same plan on the same inputs gives the same result, bit for bit.

    Attributes
    ----------
    device : str
        Where the call runs, such as "cpu", "cuda:0" or "cuda:0,cuda:1".
    kernel : str
        A description of the kernel.
    arithmetic : str
        The properties of the kernel that affect rounding: the instruction set of a CPU, or the compute capability of a
        GPU and the name of its kernel.
    lanes : int
        The number of lanes, which are shares of the work that run independently. Each GPU computes some of them.
    cpu_lanes : int
        How many of the last lanes of a GPU job are reserved for CPUs.
    """

    problem: Problem
    device: str
    budget: Budget
    chosen: Candidate
    alternative: Candidate | None
    reason: str
    kernel: str = ""
    arithmetic: str = ""
    lanes: int = 1
    durability: Durability | None = None
    # Seconds of ``chosen`` and of ``alternative`` by measured rates of this machine, if any. No choice depends on them.
    measured_s: tuple[float, ...] = ()
    cpu_lanes: int = 0
    cpu_arithmetic: str = ""  # the instruction set of the CPUs that compute ``cpu_lanes``
    # How tasks are assigned to lanes; see ``planner.assignment``.
    deal: str = BALANCED
    # The origin of the compute rate on which ``expected_s`` rests.
    rate_source: str = "a typical server core"
    # Why ``device="auto"`` has not looked for a GPU.
    device_reason: str = ""
    # How contiguous datasets were asked to be read; see ``read_methods``.
    reads: str = "auto"
    # What a run may skip after its first pass over the inputs. The plan counts every pair, so its time is a bound.
    may_skip: str = ""
    # Why a large run skips nothing.
    why_all_pairs: str = ""
    # The disk space for sorted inputs, for putting outputs into the caller's order, and for the search of a job.
    skipping_disk_bytes: int = 0
    # Whether ``reason`` compares the estimated times of the two covers.
    reason_quotes_times: bool = field(default=False, compare=False)
    # How the environment limits the threads, if it does.
    thread_reason: str = ""
    # How a call on files runs without the executor, if it does.
    route: str = ""

    @property
    def read_methods(self) -> dict[str, ReadMethod]:
        """For each input that is contiguous in a file, whether it is read through a memory map, and why."""
        return read_methods(self.problem, self.chosen, self.reads, gpu=self.device != "cpu")

    @property
    def window_obstacle(self) -> str:
        """Why the window kernel does not compute a window in a grid; empty if it does, or if the mask has none."""
        problem = self.problem
        if not windows_in(problem.definition.mask):
            return ""
        return Scored.of(problem.reduction).window_obstacle(problem, gpu=self.device != "cpu")

    @property
    def rate_is_estimate(self) -> bool:
        """Whether ``expected_s`` rests on an estimated rate, not on one that was measured on this machine."""
        return not self.measured_s

    @property
    def expected_s(self) -> float:
        """The expected run time on this machine, in seconds."""
        return self.measured_s[0] if self.measured_s else self.chosen.estimated_s

    @property
    def commit_bytes(self) -> int:
        """About how many bytes of states all commits write; 0 unless the run is a durable job."""
        return 0 if self.durability is None else self.durability.total_bytes(self.expected_s)

    @property
    def lanes_share_rows(self) -> bool:
        """Whether several lanes compute parts of the same rows, whose states are merged at the end."""
        return self.lanes > 1 and self.cover_name == "cqs" and self.chosen.query_parts > 1

    @property
    def merge_parts(self) -> int:
        """Number of row ranges in which the states of lanes are merged, each on its own; 0 if lanes share no rows."""
        chunks = len(self.groups) * self.chosen.query_parts
        return min(self.lanes, chunks, MAX_MERGE_PARTS) if self.lanes_share_rows else 0

    @property
    def lane_states(self) -> Buffer:
        """Scratch file for the states of rows that lanes share. A run that is not saved has two of this size."""
        layout = self.problem.state
        rows = 2 * len(self.groups) * self.problem.query_tokens
        shape = (rows, self.chosen.residency.query_heads * layout.row_elements)
        return Buffer("states of lanes", "disk space", DISK, shape, layout.dtype)

    @property
    def part_rows(self) -> int:
        """Largest number of query rows between two points where a run may be stopped."""
        return self.chosen.part_rows

    @property
    def cover_name(self) -> str:
        """How the work is divided into tasks: "cqs" or "rectangular"."""
        return self.chosen.cover

    @property
    def cover_summary(self) -> str:
        """The cover and its tasks, for people."""
        chosen = self.chosen
        if chosen.cover == "cqs":
            size = set_size(chosen.query_parts)
            share = f"{size / chosen.query_parts:.1%} of the tokens"
            return f"cqs: {counted(chosen.query_parts, 'task')} of {counted(size, 'chunk')} ({share})"
        stay = ", which stay resident" if chosen.keys_stay else ""
        if chosen.keys_stay and chosen.residency.key_slots < chosen.key_parts:
            stay = f", of which the last {chosen.residency.key_slots:,} stay resident"
        tiles = counted(chosen.query_parts, "query tile")
        blocks = counted(chosen.key_parts, "key block")
        return f"rectangular: {tiles}, each against {blocks}{stay}"

    @property
    def memory_bytes(self) -> int:
        """An upper bound on the memory that the call adds to the process, or uses on the GPU."""
        return self.chosen.memory_bytes

    @property
    def workspace_bytes(self) -> int:
        """The part of ``memory_bytes`` that the engine allocates on a GPU."""
        return self.memory_bytes - self.problem.result.earlier_device_bytes

    @property
    def states_in_result(self) -> bool:
        """Whether unfinished rows are accumulated in the result's own memory."""
        return self.problem.result.holds_states and self.cover_name == "cqs" and self.chosen.states == MEMORY

    @property
    def no_states(self) -> bool:
        """Whether each GPU launch finishes its rows, so that no states are kept."""
        return self.chosen.residency.state is None

    @property
    def groups(self) -> Groups:
        """The groups of heads in the order they run."""
        problem = self.problem
        return Groups(
            batch=problem.batch,
            batches=self.chosen.batches,
            heads=problem.query_heads,
            together=self.chosen.heads,
            heads_per_key=problem.heads_per_key,
            heads_per_row=problem.heads_per_row,
            all_heads=Reshaping.of(problem.reduction).mixed_heads is not None,
        )

    def build_cover(self) -> Cover:
        """Return the cover of one group of heads."""
        return self.chosen.build_cover(self.problem)

    def build_edge_covers(self) -> tuple[Cover, Cover] | None:
        """Return the covers of the first and the last group if they differ from the others, else None.

        The last group begins with its last tile, which under a causal mask takes longest.
        """
        tiles = self.chosen.edge_tiles
        if tiles == 1:
            return None
        problem = self.problem
        tile_tokens = self.chosen.tile_tokens
        queries = Cut(problem.query_tokens, tiles, tile_tokens)
        keys = Cut(problem.key_tokens, tiles, tile_tokens)
        first = RectangularCover(queries, keys, problem.attention.mask, at_once=True)
        last = replace(first, keys=Cut(problem.key_tokens, 1, tile_tokens), descending=True)
        return first, last

    @property
    def bits_depend_on_scratch(self) -> bool:
        """Whether a GPU fills the mask into tiles, which a lean scratch cuts differently or does without."""
        masks = self.problem.definition.mask, self.problem.attention.mask  # the second may be transposed
        return self.device.startswith("cuda") and any(map(can_tile, masks))

    @property
    def identity(self) -> str:
        """A short hash of the parts of the plan that affect the bits of the result."""
        problem = self.problem
        chosen = self.chosen
        facts: dict[str, object] = {
            "inputs": [[list(operand.shape), operand.dtype] for operand in problem.named.values()],
            "result": problem.result.dtype,
            "state": problem.compute_dtype,
            "attention": problem.facts_record(),
            "cover": [
                chosen.cover,
                chosen.query_parts,
                chosen.key_parts,
                chosen.tile_tokens,
                chosen.keys_stay,
                chosen.edge_tiles,
            ],
            "heads": [chosen.batches, chosen.heads],
            "lanes": self.lanes,
            "finished at once": self.no_states,  # from registers, not from a state, which has fewer digits
            "arithmetic": self.arithmetic,
        }
        # ``deal`` is how tasks are assigned to lanes. Entries that do not apply are left out.
        if self.lanes > 1 and self.deal != CYCLIC:  # stored jobs of the cyclic assignment keep their identity
            facts["deal"] = self.deal
        if chosen.residency.lean_scratch and self.bits_depend_on_scratch:
            facts["lean scratch"] = True
        if chosen.divides_copied_keys:
            facts["divided keys"] = True
        if problem.launches_each_key_block and chosen.step_keys > chosen.residency.key_chunk:
            facts["a launch for each key block"] = True
        if problem.skipping is not None:
            facts["skipping"] = problem.skipping.to_dict()
        if self.cpu_lanes:
            facts["lanes for processors"] = [self.cpu_lanes, self.cpu_arithmetic]
        digest = hashlib.sha256()
        for part in json_parts(facts, sort_keys=True):
            digest.update(part.encode())
        return digest.hexdigest()[:16]

    def to_dict(self) -> dict[str, object]:
        """Return the plan as JSON-compatible values."""
        return plain(self.json_record())

    def json_record(self) -> dict[str, Any]:
        """Return ``to_dict`` as a record of ``system.json_text``."""
        values: dict[str, object] = {
            "identity": self.identity,
            "device": self.device,
            "device_reason": self.device_reason,
            "kernel": self.kernel,
            "arithmetic": self.arithmetic,
            "problem": self.problem.json_record(),
            "budget": self.budget.to_dict(),
            "memory_bytes": self.memory_bytes,
            "flops": self.problem.flops,
            "pairs": self.problem.pairs,
            "reason": self.reason,
            "chosen": _candidate_dict(self.chosen),
            "alternative": _candidate_dict(self.alternative) if self.alternative else None,
            "lanes": self.lanes,
            "durability": {**asdict(self.durability), "lanes": self.lanes} if self.durability else None,
        }
        if self.problem.skipping:
            values["skipped"] = self.problem.skipping.to_dict()
        if self.may_skip:
            values["may_skip"] = self.may_skip
        if self.why_all_pairs:
            values["why_all_pairs"] = self.why_all_pairs
        return values

    def to_json(self) -> str:
        """Return the plan as JSON text."""
        values = self.to_dict()
        if self.skipping_disk_bytes:
            values["skipping_disk_bytes"] = self.skipping_disk_bytes
        if self.thread_reason:
            values["thread_reason"] = self.thread_reason
        if self.route:
            values["route"] = self.route
        if self.window_obstacle:
            values["window_obstacle"] = self.window_obstacle
        if self.commit_bytes:
            values["commit_bytes"] = self.commit_bytes
        values["reads"] = {name: asdict(method) for name, method in self.read_methods.items()}
        values["expected_s"] = self.expected_s
        values["rate_is_estimate"] = self.rate_is_estimate
        values["rate_source"] = self.rate_source
        return json.dumps(values, indent=1)

    def __str__(self) -> str:
        lines = [*self._problem_lines(), "", *self._cover_lines(), "", *self._memory_lines(), "", *self._cost_lines()]
        return "\n".join(lines)

    def __repr__(self) -> str:
        memory = f"{format_bytes(self.memory_bytes)} of {format_bytes(self.budget.memory_bytes)}"
        bound = "at most" if self.may_skip else "about"
        time = f"{bound} {format_seconds(self.expected_s)}"
        return f"<Plan {self.identity}: {self.chosen.cover} on {self.device}, {memory}, {time}>"

    def _repr_html_(self) -> str:
        return html_of_text(str(self))

    def _problem_lines(self) -> list[str]:
        """Return the first paragraph of the printed plan: device, reduction, skipping, inputs and output."""
        problem = self.problem
        threads = f", {counted(self.chosen.residency.threads, 'thread')}" if self.device == "cpu" else ""
        lines = [f"plan {self.identity} on {self.device}{threads}", *self._model_lines()]
        if self.device_reason:
            lines.append(f"  device       the CPU: {self.device_reason}")
        if self.thread_reason:
            lines.append(f"  threads      {self.thread_reason}")
        if self.route:
            lines.append(f"  route        {self.route}")
        lines.append(f"  reduction    {problem.reduction}")
        lines.append(self._shapes_line())
        types = f"{problem.rows.dtype} -> {problem.compute_dtype}"
        lines.append(f"  arithmetic   {types}, {problem.flops:.3g} floating-point operations")
        if problem.skipping:
            lines.append(f"  skipped      {problem.skipping}")
        if self.may_skip:
            lines.append(f"  may skip     {self.may_skip}")
        if self.why_all_pairs and problem.grid is None:  # a window in a grid leaves nothing to skip
            lines.append(f"  {'no skipping' if problem.has_mask else 'all pairs':<13}{self.why_all_pairs}")
        if self.kernel:
            lines.append(f"  kernel       {self.kernel}")
        if self.window_obstacle:
            lines.append(f"  window       runs without the window kernel: {self.window_obstacle}")
        methods = self.read_methods
        for name, operand in problem.named.items():
            method = f", {methods[name]}" if name in methods else ""
            paging = ", paged with the keys" if name in problem.paged_names else ""
            lines.append(f"  {name:<12} {one_line(operand.description)}{paging}{method}")
        output = one_line(problem.result.description)
        lines.append(f"  output       {output}, {problem.result.dtype}, {format_bytes(problem.output_bytes)}")
        return lines

    def _shapes_line(self) -> str:
        problem = self.problem
        if "q" not in problem.named or "k" not in problem.named:
            shape = f"heads {problem.query_heads}, tokens {problem.query_tokens:,}, D {problem.head_dim}"
            return f"  rows         batch {problem.batch}, {shape}"
        _, heads, queries, dim = problem.q.shape
        _, key_heads, keys, _ = problem.k.shape
        grouped = f", key heads {key_heads}" if key_heads < heads else ""
        values = f", Dv {problem.value_dim}" if "v" in problem.named else ""
        return (
            f"  attention    batch {problem.batch}, heads {heads}{grouped}, queries {queries:,}, keys {keys:,},"
            f" D {dim}{values}, {problem.asked}"
        )

    def _model_lines(self) -> list[str]:
        """Return a line that names the GPU model if the plan is for a model, not for a GPU of this machine."""
        model = MODELS.get(self.device.removeprefix("cuda:"))
        if model is None:
            return []
        return [f"  model        {model.title}, {format_bytes(model.total_bytes)}, not a GPU of this machine"]

    def _cover_lines(self) -> list[str]:
        """Return the paragraph of the printed plan that says how the work is divided, and why."""
        chosen = self.chosen
        places = {
            MEMORY: "in memory",
            HOST: "in page-locked memory of the host",
            DISK: "in a scratch file, two slots each",
        }
        states = "none: each launch finishes its rows" if self.no_states else places[chosen.states]
        all_heads = counted(self.problem.batch * self.problem.query_heads, "head")
        heads = f"{chosen.batches * chosen.heads} of {all_heads} together, {counted(len(self.groups), 'group')}"
        if chosen.edge_tiles > 1:
            heads += f", the first and the last in {chosen.edge_tiles} tiles"
        lines = [
            f"  cover        {self.cover_summary}",
            f"  chunks       {chosen.residency.query_chunk:,} query and {chosen.residency.key_chunk:,} key tokens",
            f"  heads        {heads}",
            f"  states       {states}",
        ]
        if chosen.divides_copied_keys:
            lines.append("  keys         divided among thread blocks, because the rows are few")
        if self.lanes > 1:
            lines.append(f"  lanes        {self._lanes_line()}")
        if self.durability is not None:
            lines.append(f"  saved        {self.durability}")
        lines.append(f"  why          {self.reason}")
        return lines

    def _lanes_line(self) -> str:
        text = f"{self.lanes}"
        if self.cpu_lanes:
            text += f", of which {self.cpu_lanes} for processors"
        extra_work = longest_lane(self.problem, self.chosen, self.lanes) - 1
        if extra_work > 0.02:
            text += f", the largest with {extra_work:.0%} more work than the average"
        return text

    def _state_disk_bytes(self, candidate: Candidate) -> int:
        """Return the disk space for states: those that do not fit in memory, that lanes share, or that a job saves."""
        shares_rows = shared_rows(self.problem, candidate, self.lanes) > 0
        if self.durability is not None:  # the states that do not fit in memory are in the same files
            files = 1 if shares_rows else min(self.lanes, self.budget.devices)
            return max(candidate.scratch_bytes, files * state_file_bytes(self.problem, candidate, self.lanes))
        if not shares_rows:
            return candidate.scratch_bytes
        # A run that is not saved merges each lane at once, in files that have all rows.
        rows = group_count(self.problem, candidate.batches, candidate.heads) * self.problem.query_tokens
        files = 2
        if self.budget.devices > 1:
            files += self.budget.devices
        file_bytes = 2 * rows * candidate.residency.query_heads * self.problem.state.row_bytes
        return candidate.scratch_bytes + files * file_bytes

    def _memory_lines(self) -> list[str]:
        terms = [_term_line(term) for term in self.chosen.terms]
        budget = f"{format_bytes(self.budget.memory_bytes)} ({self.budget.origin})"
        lines = [
            "  memory",
            *terms,
            f"    {'total':<24}{format_bytes(self.memory_bytes):>12}  of {budget}",
        ]
        host = for_devices(self.chosen.host_terms, self.budget.devices)
        if host:
            lines += ["  host memory", *(_term_line(term) for term in host)]
            gpus = f"  for {self.budget.devices} GPUs" if self.budget.devices > 1 else ""
            lines.append(f"    {'total':<24}{format_bytes(total_bytes(host)):>12}{gpus}")
            lines.append("  besides      the CUDA context and the code of the kernels, once for each process")
        return lines

    def _cost_lines(self) -> list[str]:
        header = f"  {'cost':<16}{'time':>12}{'inputs read':>14}{'states moved':>14}{'written':>12}{'disk space':>12}"
        rows = [header, self._cost_row(self.chosen, self.expected_s, "chosen")]
        if self.alternative is not None:
            seconds = self.measured_s[1] if self.measured_s else self.alternative.estimated_s
            rows.append(self._cost_row(self.alternative, seconds, "not chosen"))
        if self.commit_bytes:
            total = format_bytes(self.commit_bytes)
            rows.append(f"  commits      write about {total} of states in all, which the table does not count")
        if self.may_skip:
            rows.append("  time         an upper bound, with every pair computed")
        if self.skipping_disk_bytes:
            rows.append(f"  disk space   includes about {format_bytes(self.skipping_disk_bytes)} for skipping")
        if self.kernel:
            basis = "an estimate from" if self.rate_is_estimate else "measured with"
            rows.append(f"  rate         {basis} {self.rate_source}")
        return rows

    def _cost_row(self, candidate: Candidate, seconds: float, remark: str) -> str:
        written_bytes = candidate.traffic.output_written_bytes
        state_bytes = candidate.traffic.state_read_bytes + candidate.traffic.state_written_bytes
        temporary_bytes = self._state_disk_bytes(candidate) + self.skipping_disk_bytes
        cells = (
            f"{format_seconds(seconds):>12}",
            f"{format_bytes(lanes_read_bytes(self.problem, candidate, self.lanes)):>13}",
            f"{format_bytes(state_bytes):>13}",
            f"{format_bytes(written_bytes):>11}",
            f"{format_bytes(written_bytes + temporary_bytes):>11}",
        )
        return f"    {candidate.cover:<14}{' '.join(cells)}  {remark}"


def _candidate_dict(candidate: Candidate) -> dict[str, object]:
    """Return the fields of ``candidate`` for JSON."""
    sizes = candidate.residency
    state = None
    if sizes.state is not None:
        state = {"value_dim": sizes.state.fields[0].width, "dtype": sizes.state.dtype}
    return {**asdict(candidate), "residency": asdict(sizes) | {"state": state}}


def _term_line(term: MemoryTerm) -> str:
    return f"    {term.name:<24}{format_bytes(term.size_bytes):>12}"
