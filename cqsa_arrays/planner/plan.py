"""The plan of a run: its cover, memory and estimated time, and the alternative, as text and as JSON."""

from __future__ import annotations

import hashlib
import json
from dataclasses import asdict, dataclass, replace

from ..cover import Cover, RectangularCover, set_size
from ..scoring.ranges import Cut
from ..system.deprecation import deprecated_property
from ..system.errors import one_line
from ..system.gpu_models import MODELS
from ..system.pickles import defaults_for_new_fields
from ..system.tables import html_of_text
from ..system.units import counted, format_bytes, format_seconds
from ..system.wording import Choice
from .assignment import BALANCED, CYCLIC
from .candidates import Candidate
from .durability import Durability
from .groups import Groups
from .lanes import group_count, lanes_read_bytes, longest_lane, shared_rows
from .memory_table import MemoryTerm, for_devices, total_bytes
from .problem import Problem
from .protocols import Reshaping
from .reads import ReadMethod, read_methods
from .sizes import DISK, HOST, MEMORY, Buffer

# Workers merge the rows that lanes share in at most this many ranges. Each reads the records of all lanes.
MOST_MERGE_PARTS = 64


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
    """How one attention problem will be run, made by ``cqsa_arrays.plan``.

    ``print(plan)`` shows it: the cover, every buffer, and the expected time beside that of the alternative. The same
    plan gives the same bits. ``memory_bytes`` is the memory that the run adds to the process or takes on the GPU.

    ``device`` names several GPUs as "cuda:0,cuda:1"; each computes some lanes.

    ``kernel`` describes the kernel for people. ``arithmetic`` names the part of it that decides the bits: the
    instruction set of a CPU, or the compute capability of a GPU and its kernel. The tasks of every group of heads are
    divided among ``lanes``, which run independently of each other. The last ``cpu_lanes`` of a plan for a GPU are for
    processors with the instruction set ``cpu_arithmetic``.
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
    cpu_arithmetic: str = ""
    # How tasks are assigned to lanes; see ``planner.assignment``.
    deal: str = BALANCED
    # What the rate of arithmetic behind ``expected_s`` comes from.
    rate_source: str = "a typical server core"
    # Why ``device="auto"`` has not looked for a GPU.
    device_reason: str = ""
    # How contiguous data sets were asked to be read; see ``read_methods``.
    reads: str = "auto"
    # What a run may skip after its first pass over the inputs. The plan counts every pair, so its time is a bound.
    may_skip: str = ""
    # Why a large run skips nothing.
    why_all_pairs: str = ""
    # The disk space for sorted inputs, for putting outputs into the caller's order, and for the search of a job.
    skipping_disk_bytes: int = 0

    @property
    def read_methods(self) -> dict[str, ReadMethod]:
        """For each input that is contiguous in a file, whether it is read through a memory map, and why."""
        return read_methods(self.problem, self.chosen, self.reads, gpu=self.device != "cpu")

    @property
    def rate_is_estimate(self) -> bool:
        """Whether ``expected_s`` rests on an estimated rate, not on one that was measured on this machine."""
        return not self.measured_s

    @property
    def expected_s(self) -> float:
        """Seconds that the run is expected to take on this machine."""
        return self.measured_s[0] if self.measured_s else self.chosen.estimated_s

    @property
    def lanes_share_rows(self) -> bool:
        """Whether several lanes compute parts of the same rows, whose states are merged at the end."""
        return self.lanes > 1 and self.cover_name == "cqs" and self.chosen.query_parts > 1

    lanes_meet = deprecated_property("Plan", "lanes_meet", "lanes_share_rows")

    @property
    def merge_parts(self) -> int:
        """Number of row ranges in which the states of lanes are merged, each on its own; 0 if lanes share no rows."""
        chunks = len(self.groups) * self.chosen.query_parts
        return min(self.lanes, chunks, MOST_MERGE_PARTS) if self.lanes_share_rows else 0

    @property
    def lane_states(self) -> Buffer:
        """Scratch file for the states of rows that lanes share. A run that is not saved has two of this size."""
        layout, rows = self.problem.state, 2 * len(self.groups) * self.problem.query_tokens
        shape = (rows, self.chosen.residency.query_heads * layout.row_elements)
        return Buffer("states of lanes", "disk space", DISK, shape, layout.dtype)

    @property
    def part_rows(self) -> int:
        """Largest number of query rows between two points where a run may be stopped."""
        return self.chosen.part_rows

    @property
    def cover_name(self) -> str:
        return self.chosen.cover

    @property
    def cover_summary(self) -> str:
        """The cover and its tasks, for people."""
        c = self.chosen
        if c.cover == "cqs":
            size = set_size(c.query_parts)
            share = f"{size / c.query_parts:.1%} of the tokens"
            return f"cqs: {counted(c.query_parts, 'task')} of {counted(size, 'chunk')} ({share})"
        stay = ", which stay resident" if c.keys_stay else ""
        tiles, blocks = counted(c.query_parts, "query tile"), counted(c.key_parts, "key block")
        return f"rectangular: {tiles}, each against {blocks}{stay}"

    @property
    def memory_bytes(self) -> int:
        """Upper bound on the resident memory that the run adds to the process."""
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
        p, c = self.problem, self.chosen
        all_heads = Reshaping.of(p.reduction).mixed_heads is not None
        return Groups(p.batch, c.batches, p.query_heads, c.heads, p.heads_per_key, p.heads_per_row, all_heads)

    def build_cover(self) -> Cover:
        """Return the cover of one group of heads."""
        return self.chosen.build_cover(self.problem)

    def build_edge_covers(self) -> tuple[Cover, Cover] | None:
        """Return the covers of the first and the last group if they differ from the others, else None.

        The last group begins with its last tile, which under a causal mask takes longest.
        """
        p, tiles, tile_tokens = self.problem, self.chosen.edge_tiles, self.chosen.tile_tokens
        if tiles == 1:
            return None
        queries, keys = (Cut(tokens, tiles, tile_tokens) for tokens in (p.query_tokens, p.key_tokens))
        first = RectangularCover(queries, keys, p.attention.mask, at_once=True)
        return first, replace(first, keys=Cut(p.key_tokens, 1, tile_tokens), descending=True)

    @property
    def identity(self) -> str:
        """Short hash of everything that decides the bits of the result, and of nothing else."""
        p, c = self.problem, self.chosen
        facts: dict[str, object] = {
            "inputs": [[list(operand.shape), operand.dtype] for operand in p.operands],
            "result": p.result.dtype,
            "state": p.compute_dtype,
            "attention": p.facts,
            "cover": [c.cover, c.query_parts, c.key_parts, c.tile_tokens, c.keys_stay, c.edge_tiles],
            "heads": [c.batches, c.heads],
            "lanes": self.lanes,
            "finished at once": self.no_states,  # from registers, not from a state, which has fewer digits
            "arithmetic": self.arithmetic,
        }
        if self.lanes > 1 and self.deal != CYCLIC:  # stored jobs of the cyclic assignment keep their identity
            facts["deal"] = self.deal
        if p.skipping is not None:
            facts["skipping"] = p.skipping.to_dict()
        if self.cpu_lanes:
            facts["lanes for processors"] = [self.cpu_lanes, self.cpu_arithmetic]
        return hashlib.sha256(json.dumps(facts, sort_keys=True).encode()).hexdigest()[:16]

    def to_dict(self) -> dict[str, object]:
        """Return the plan as JSON-compatible values."""
        return {
            "identity": self.identity,
            "device": self.device,
            "device_reason": self.device_reason,
            "kernel": self.kernel,
            "arithmetic": self.arithmetic,
            "problem": self.problem.to_dict(),
            "budget": self.budget.to_dict(),
            "memory_bytes": self.memory_bytes,
            "flops": self.problem.flops,
            "pairs": self.problem.pairs,
            "reason": self.reason,
            "chosen": _candidate_dict(self.chosen),
            "alternative": _candidate_dict(self.alternative) if self.alternative else None,
            "lanes": self.lanes,
            "durability": {**asdict(self.durability), "lanes": self.lanes} if self.durability else None,
            **({"skipped": self.problem.skipping.to_dict()} if self.problem.skipping else {}),
            **({"may_skip": self.may_skip} if self.may_skip else {}),
            **({"why_all_pairs": self.why_all_pairs} if self.why_all_pairs else {}),
        }

    def to_json(self) -> str:
        """Return the plan as JSON text."""
        rate = {"rate_is_estimate": self.rate_is_estimate, "rate_source": self.rate_source}
        reads = {name: asdict(method) for name, method in self.read_methods.items()}
        disk = {"skipping_disk_bytes": self.skipping_disk_bytes} if self.skipping_disk_bytes else {}
        return json.dumps({**self.to_dict(), **disk, "reads": reads, "expected_s": self.expected_s, **rate}, indent=1)

    def __str__(self) -> str:
        lines = [*self._problem_lines(), "", *self._cover_lines(), "", *self._memory_lines(), "", *self._cost_lines()]
        return "\n".join(lines)

    def __repr__(self) -> str:
        c = self.chosen
        memory = f"{format_bytes(self.memory_bytes)} of {format_bytes(self.budget.memory_bytes)}"
        bound = "at most" if self.may_skip else "about"
        return (
            f"<Plan {self.identity}: {c.cover} on {self.device}, {memory}, {bound} {format_seconds(self.expected_s)}>"
        )

    def _repr_html_(self) -> str:
        return html_of_text(str(self))

    def _problem_lines(self) -> list[str]:
        p, methods = self.problem, {name: f", {method}" for name, method in self.read_methods.items()}
        threads = f", {counted(self.chosen.residency.threads, 'thread')}" if self.device == "cpu" else ""
        return [
            f"plan {self.identity} on {self.device}{threads}",
            *self._model_lines(),
            *([f"  device       the CPU: {self.device_reason}"] if self.device_reason else []),
            f"  reduction    {p.reduction}",
            self._shapes_line(),
            f"  arithmetic   {p.rows.dtype} -> {p.compute_dtype}, {p.flops:.3g} floating-point operations",
            *([f"  skipped      {p.skipping}"] if p.skipping else []),
            *([f"  may skip     {self.may_skip}"] if self.may_skip else []),
            *([f"  all pairs    {self.why_all_pairs}"] if self.why_all_pairs else []),
            *([f"  kernel       {self.kernel}"] if self.kernel else []),
            *(f"  {name:<12} {one_line(one.description)}{methods.get(name, '')}" for name, one in p.named.items()),
            f"  output       {one_line(p.result.description)}, {p.result.dtype}, {format_bytes(p.output_bytes)}",
        ]

    def _shapes_line(self) -> str:
        p = self.problem
        if not p.named.keys() >= {"q", "k"}:
            return f"  rows         batch {p.batch}, heads {p.query_heads}, tokens {p.query_tokens:,}, D {p.head_dim}"
        (_, heads, queries, dim), (_, key_heads, keys, _) = p.q.shape, p.k.shape
        grouped, values = f", key heads {key_heads}" * (key_heads < heads), f", Dv {p.value_dim}" * ("v" in p.named)
        return (
            f"  attention    batch {p.batch}, heads {heads}{grouped}, queries {queries:,}, keys {keys:,},"
            f" D {dim}{values}, {p.asked}"
        )

    def _model_lines(self) -> list[str]:
        """Return a line that names the GPU model if the plan is for a model, not for a GPU of this machine."""
        model = MODELS.get(self.device.removeprefix("cuda:"))
        if model is None:
            return []
        return [f"  model        {model.title}, {format_bytes(model.total_bytes)}, not a GPU of this machine"]

    def _cover_lines(self) -> list[str]:
        c, p = self.chosen, self.problem
        places = {
            MEMORY: "in memory", HOST: "in page-locked memory of the host", DISK: "in a scratch file, two slots each",
        }[c.states]  # fmt: skip
        places = "none: each launch finishes its rows" if self.no_states else places
        groups = counted(len(self.groups), "group")
        together = f"{c.batches * c.heads} of {counted(p.batch * p.query_heads, 'head')} together, {groups}"
        if c.edge_tiles > 1:
            together += f", the first and the last in {c.edge_tiles} tiles"
        return [
            f"  cover        {self.cover_summary}",
            f"  chunks       {c.residency.query_chunk:,} query and {c.residency.key_chunk:,} key tokens",
            f"  heads        {together}",
            f"  states       {places}",
            *([f"  lanes        {self._lanes_line()}"] if self.lanes > 1 else []),
            *([f"  saved        {self.durability}"] if self.durability is not None else []),
            f"  why          {self.reason}",
        ]

    def _lanes_line(self) -> str:
        more = longest_lane(self.problem, self.chosen, self.lanes) - 1
        text = f"{self.lanes}" + (f", of which {self.cpu_lanes} for processors" if self.cpu_lanes else "")
        return text + (f", the largest with {more:.0%} more work than the average" if more > 0.02 else "")

    def _lane_disk_bytes(self, c: Candidate) -> int:
        """Disk space for the states of rows that lanes share: of a job, or of a run that merges each lane at once."""
        if not (rows := shared_rows(self.problem, c, self.lanes)):
            return 0
        files = 1
        if self.durability is None:
            groups = group_count(self.problem, c.batches, c.heads)
            rows, files = groups * self.problem.query_tokens, 2 + self.budget.devices * (self.budget.devices > 1)
        return files * 2 * rows * c.residency.query_heads * self.problem.state.row_bytes

    def _memory_lines(self) -> list[str]:
        terms = [_term_line(term) for term in self.chosen.terms]
        budget = f"{format_bytes(self.budget.memory_bytes)} ({self.budget.origin})"
        lines = [
            "  memory",
            *terms,
            f"    {'total':<24}{format_bytes(self.memory_bytes):>12}  of {budget}",
        ]
        if host := for_devices(self.chosen.host_terms, self.budget.devices):
            lines += ["  host memory", *(_term_line(term) for term in host)]
            fed = f"  for {self.budget.devices} GPUs" if self.budget.devices > 1 else ""
            lines.append(f"    {'total':<24}{format_bytes(total_bytes(host)):>12}{fed}")
            lines.append("  besides      the CUDA context and the code of the kernels, once for each process")
        return lines

    def _cost_lines(self) -> list[str]:
        header = f"  {'cost':<16}{'time':>12}{'inputs read':>14}{'states moved':>14}{'written':>12}{'disk space':>12}"
        rows = [header, self._cost_row(self.chosen, self.expected_s, "chosen")]
        if self.alternative is not None:
            seconds = self.measured_s[1] if self.measured_s else self.alternative.estimated_s
            rows.append(self._cost_row(self.alternative, seconds, "not chosen"))
        if self.may_skip:
            rows.append("  time         an upper bound, with every pair computed")
        if self.skipping_disk_bytes:
            rows.append(f"  disk space   includes about {format_bytes(self.skipping_disk_bytes)} for skipping")
        if self.kernel:
            basis = "an estimate from" if self.rate_is_estimate else "measured with"
            rows.append(f"  rate         {basis} {self.rate_source}")
        return rows

    def _cost_row(self, c: Candidate, seconds: float, remark: str) -> str:
        t = c.traffic
        disk = c.scratch_bytes + t.output_written_bytes + self._lane_disk_bytes(c) + self.skipping_disk_bytes
        cells = (
            f"{format_seconds(seconds):>12}", f"{format_bytes(lanes_read_bytes(self.problem, c, self.lanes)):>14}",
            f"{format_bytes(t.state_read_bytes + t.state_written_bytes):>14}",
            f"{format_bytes(t.output_written_bytes):>12}", f"{format_bytes(disk):>12}",
        )  # fmt: skip
        return f"    {c.cover:<14}{''.join(cells)}  {remark}"


def _candidate_dict(candidate: Candidate) -> dict[str, object]:
    """Return the fields of ``candidate``, with the keys that scripts for earlier releases may read."""
    sizes = candidate.residency
    released = {"heads": sizes.query_heads, "state_row_bytes": sizes.state_row_bytes}
    state = sizes.state and {"value_dim": sizes.state.fields[0].width, "dtype": sizes.state.dtype}
    return {**asdict(candidate), "residency": asdict(sizes) | released | {"state": state}}


def _term_line(term: MemoryTerm) -> str:
    return f"    {term.name:<24}{format_bytes(term.size_bytes):>12}"
