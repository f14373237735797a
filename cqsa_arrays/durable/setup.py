"""The description of a job that callers pass to ``run_durable``."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from ..engine import Inputs, Progress
from ..engine.nan_sink import NanNote
from ..planner import Plan
from ..scoring.masking.base import Mask
from ..storage import Layout, Output, OutputFile, check_target
from ..storage.base.dtypes import dtype_name
from ..storage.integrity.coordinate_hash import coordinate_hash
from ..storage.metadata.coordinate_variable import Variable
from ..storage.sources.stacked_heads import unstacked
from ..system.binary_tables import BinaryTable
from ..system.errors import DeviceMemoryError
from .provenance.watch import InputWatch
from .records.call_record import PassesRecord
from .records.folder import JobFolder
from .records.job_record import JobRecord

# The entry of ``Setup.problem`` that says that the job computes stacked heads.
STACKED = "stacked_heads"


@dataclass(frozen=True, slots=True)
class OutputSpec:
    """The arrays and attributes of the output file.

    ``layout`` is that of the call. ``inputs`` are the paths of the input files, which must not be overwritten.
    ``find_coordinates`` opens these files, so it is called only to begin the job, and for a full check. ``tables``
    are those that the attributes and the job's record name. If the plan stacks the heads of the queries, it writes the
    outputs as arrays of ``stacked_heads`` heads.
    """

    outputs: tuple[Output, ...]
    layout: Layout
    attributes: Mapping[str, object]
    inputs: tuple[str, ...]
    find_coordinates: Callable[[], Sequence[Variable]] = tuple
    tables: tuple[BinaryTable, ...] = ()
    stacked_heads: int | None = None

    @property
    def table_bytes(self) -> int:
        """The size of the tables. A job holds them in its output, and again in files of their own."""
        return sum(table.size_bytes for table in self.tables)

    def reopen(self, out: str, mark: str, part: str, *, write: bool = True) -> OutputFile:
        """Open ``part``, the unfinished output of the job with this ``mark``. Raises StorageError for another file."""
        file = OutputFile.reopen(out, self.outputs, marks={"job": mark}, part=part, write=write)
        return file if self.stacked_heads is None else file.with_heads(self.stacked_heads)


@dataclass(frozen=True, slots=True)
class Share:
    """The part of a job that a process computes: at most ``most_lanes`` lanes, or only ``lane``; else all free lanes.

    With ``finishes``, it finishes the output if no lane is left, maybe together with others. With ``has_siblings``,
    other threads of this process work on the same job, and share its progress display.
    """

    most_lanes: int | None = None
    lane: int | None = None
    finishes: bool = True
    has_siblings: bool = False

    @property
    def is_of_worker(self) -> bool:
        """Whether it is a lane or another task of a job that some other call has begun or resumed."""
        return self not in (Share(), BEGIN)


# Begin the job if necessary, and compute nothing.
BEGIN = Share(most_lanes=0, finishes=False)


@dataclass(frozen=True, slots=True)
class Setup:
    """A job to begin or resume.

    Attributes
    ----------
    inputs
        The caller's inputs, with stacked heads if the plan has them.
    watch
        Checks the inputs for changes.
    plan
        The plan for a new job.
    request
        The arguments, as JSON, from which ``resume`` makes this setup again.
    moves
        Whether the job may move to another device.
    resumes
        If true, no new job is begun.
    adopt_plan
        ``adopt_plan(record)`` returns a plan with the choices of an existing job.
    is_other_form
        ``is_other_form(stored)`` returns whether another budget would give the job's mask the form ``stored``.
    smaller
        ``smaller(plan, error)`` returns a plan for the memory that a device has left.
    progress
        ``progress(pairs)`` returns a progress display.
    lanes
        The number of lanes that the caller has asked for. With 1, an existing job may have any number.
    share
        The part of the job that this process computes.
    call
        The call of several passes, if the job is one of them.
    has_fixed_interval
        Whether the caller has chosen the interval between commits.
    hash_limit_s
        The time limit that the default hash of a new job must respect.
    held_values_hash
        The hash of the values that the caller's function holds. A job continues only with the same.
    note
        Receives the rows that this process writes, if the caller looks for NaN.
    """

    out: str
    inputs: Inputs
    watch: InputWatch
    plan: Plan
    output: OutputSpec
    request: Mapping[str, object]
    overwrite: bool
    restart: bool
    moves: bool
    resumes: bool
    scratch: str | None
    adopt_plan: Callable[[JobRecord], Plan]
    is_other_form: Callable[[Mask], bool]
    smaller: Callable[[Plan, DeviceMemoryError], Plan]
    progress: Callable[[int], Progress]
    lanes: int = 1
    share: Share = Share()
    call: PassesRecord | None = None
    has_fixed_interval: bool = False
    hash_limit_s: float | None = None
    held_values_hash: str = ""
    note: NanNote | None = None

    @property
    def name(self) -> str:
        """The output by which users know the job."""
        return self.call.out if self.call else self.out

    @property
    def folder(self) -> JobFolder:
        return JobFolder(self.out)

    @property
    def problem(self) -> dict[str, object]:
        """The properties that must be the same to resume a job, by name."""
        problem = self.plan.problem
        # The caller's inputs count, not those of the plan: sorting replaces the arrays of the mask and the bias.
        named = self.inputs.named
        inputs = {name: unstacked(source) for name, source in named.items() if problem.reduction.axis_of(name)}
        return {
            **{name: [list(source.shape), dtype_name(source.dtype)] for name, source in inputs.items()},
            "dtype": problem.result.dtype,
            **problem.facts_record(),
            "mask": self.request["mask"],  # it may be long, so it is converted only once
            "layout": self.output.layout.name,
            **({"skipping": problem.skipping.to_dict()} if problem.skipping else {}),
            **({STACKED: self.output.stacked_heads} if self.output.stacked_heads else {}),
        }

    def with_default_hashes(self) -> Setup:
        """Return the setup of a job that is about to begin, with the full hashes that it takes by default."""
        if self.call:  # the call has decided that for all its passes
            return self
        self.watch.add_default_hashes([self.plan], self.hash_limit_s)
        described: Any = self.output.attributes["inputs"]
        inputs = {name: fields | self.watch.known[name].attributes for name, fields in described.items()}
        return replace(self, output=replace(self.output, attributes={**self.output.attributes, "inputs": inputs}))

    def coordinates_hash(self) -> str:
        """Return the hash of the coordinates as the inputs have them now; "" unless the inputs are checked in full."""
        is_full = any(known.has_full_check for known in self.watch.known.values())
        return coordinate_hash(self.output.find_coordinates()) if is_full else ""

    def check_target(self, *, overwrite: bool = False) -> None:
        """Raise ArgumentError if the output may not be created. ``overwrite`` allows an existing file in any case."""
        check_target(self.out, self.output.inputs, overwrite=self.overwrite or overwrite, of_job=True)

    def mark_published(self) -> None:
        """Tell the call that this job has published its output, if it is the last pass."""
        if self.call and self.call.out == self.out:
            self.call.mark_published()
