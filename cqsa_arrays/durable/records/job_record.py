"""The record of a job: its problem, inputs, request and plan."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from ...planner import DISK, HOST, MAX_LANES, MEMORY, Plan
from ...planner.assignment import BALANCED, CYCLIC
from ...storage import Locking
from ...system.errors import OR_START_OVER, StorageError
from ...system.json_text import tables_in
from ...version import __version__
from .earlier_records import implied_fields, is_unbound, successor_of, upgraded
from .folder import KEY, JobFolder, JobPaths
from .record_file import Fields, fields_of, read_record
from .table_files import attach_files
from .versions import VERSION

# The name of ``JobRecord.held_values_hash``, in the record and among the attributes of the output.
HELD_VALUES_HASH = "held_values_hash"
# The fields of a plan's choice that another machine must adopt to use the same cover, chunks and states.
_COUNTS = ("query_parts", "key_parts", "batches", "heads", "tile_tokens")
_MAX_PARTS = 1 << 50
_DEVICE = r"[a-z]+(:[a-z0-9]+)?"
_ARITHMETIC = r"[\w.-]{0,32}( [\w.-]{1,32})?"
_ABSOLUTE_PATH_OR_EMPTY = r"((/|[A-Za-z]:\\|\\\\)[^\0]*)?"


@dataclass(frozen=True, slots=True)
class JobRecord:
    """The record of a job.

    ``mark`` identifies the job in its output. ``key`` is the name of the job's directory, and part of the names of its
    state files, which are in the directory ``states`` ("": the job's own). ``moves`` counts the moves to another
    device. ``arithmetic`` and ``deal`` are those of the plan. The last ``cpu_lanes`` of the lanes are for processors
    with the instruction set ``cpu_arithmetic``, beside a GPU. A job with full hashes of its inputs also has the
    ``coordinates_hash`` of the coordinates that it has copied from them. A job of ``map_rows`` has the
    ``held_values_hash`` of the function that it began with. A job with ``states`` has the ``first_out``, the output
    that it was begun for, by which a copy of the job finds the original. A job ``has_tables`` if its
    request names tables in files of its directory.
    """

    mark: str
    key: str
    package: str
    identity: str
    device: str
    arithmetic: str
    lanes: int
    chosen: dict[str, Any]
    problem: dict[str, Any]
    inputs: dict[str, Any]
    request: dict[str, Any]
    states: str
    overwrite: bool
    pairs: int
    flops: int
    begun: float
    moves: int = 0
    cpu_lanes: int = 0
    cpu_arithmetic: str = ""
    deal: str = BALANCED
    coordinates_hash: str = ""
    held_values_hash: str = ""
    first_out: str = ""
    has_tables: bool = False

    @property
    def is_of_another_release(self) -> bool:
        """Whether another release began the job. Those that assign tasks cyclically may have the same version."""
        return self.package != __version__ or self.deal == CYCLIC

    @property
    def locking(self) -> Locking:
        """The job's option for locking HDF5 files."""
        return stored_locking(self.request.get("options"))

    def to_dict(self) -> dict[str, Any]:
        """The fields as ``write_record`` takes them."""
        return fields_of(self)

    def paths(self, folder: JobFolder) -> JobPaths:
        """The paths of the job's files."""
        return JobPaths(folder.job_directory(self.key), self.key, self.states or folder.job_directory(self.key))

    def lanes_for(self, plan: Plan) -> range:
        """The lanes for workers with the device and arithmetic of ``plan``.

        The number of a GPU does not matter, because equal GPUs give the same bits.
        """
        main_lanes = self.lanes - self.cpu_lanes
        may_change_kernel = self.device != "cpu" and self.is_of_another_release  # its GPU kernel may have differed
        if may_change_kernel or is_unbound(self.arithmetic):
            # Compare only the first word. The second names the kernel of a GPU, or the target of the Numba kernel.
            same_arithmetic = self.arithmetic.split()[:1] == plan.arithmetic.split()[:1]
        else:
            same_arithmetic = self.arithmetic == plan.arithmetic
        same_device_kind = self.device.partition(":")[0] == plan.device.partition(":")[0]
        if same_device_kind and same_arithmetic:
            return range(main_lanes)
        if self.cpu_lanes and plan.device == "cpu" and self.cpu_arithmetic == plan.arithmetic:
            return range(main_lanes, self.lanes)
        return range(0)

    def uses_device_of(self, plan: Plan) -> bool:
        """Whether there are lanes for the device and arithmetic of ``plan``."""
        return len(self.lanes_for(plan)) > 0

    def moved(self, plan: Plan, request: Mapping[str, Any]) -> JobRecord:
        """The record after a move to the device of ``plan``."""
        return replace(
            self, device=plan.device, arithmetic=plan.arithmetic, identity=plan.identity, chosen=choice(plan),
            request=dict(request), moves=self.moves + 1, cpu_lanes=0, cpu_arithmetic="",
            has_tables=bool(tables_in(request)),
        )  # fmt: skip

    def owns_scratch_states(self, folder: JobFolder) -> bool:
        """Whether the job in ``folder`` has states in a scratch directory, and is no copy of a job that needs them."""
        if self.first_out:
            original = JobFolder(self.first_out).job_directory(self.key)
            with suppress(OSError):  # the job was moved, or the original has ended
                return os.path.samefile(original, folder.job_directory(self.key))
        return bool(self.states)

    def require_scratch(self) -> None:
        """Raise StorageError if the scratch directory with the job's states is gone."""
        if self.states and not os.path.isdir(self.states):
            text = f"{self.states}: the scratch directory with this job's states is gone. Put it back. "
            raise StorageError(text, OR_START_OVER)


def stored_locking(fields: object) -> Locking:
    """The field "locking" of stored options or of an input; None if it is missing or invalid."""
    value = fields.get("locking") if isinstance(fields, dict) else None
    return value if isinstance(value, bool) or value == "best-effort" else None


def choice(plan: Plan) -> dict[str, Any]:
    """The choices of ``plan`` that a resumed run must adopt."""
    choices = {name: getattr(plan.chosen, name) for name in ("cover", "states", "keys_stay", *_COUNTS)}
    if plan.bits_depend_on_scratch:
        choices["lean_scratch"] = plan.chosen.residency.lean_scratch
    if plan.chosen.divides_copied_keys:
        choices["divides_copied_keys"] = True
    if plan.problem.paged_names:
        choices["pages_key_vectors"] = True
    return choices


def read_job_record(folder: JobFolder) -> JobRecord | None:
    """Read the record of a folder's job, including moves to another device; None if there is no job.

    Raises StorageError if the record is invalid.
    """
    try:
        job = parse_job(read_record(folder.record))
    except (FileNotFoundError, NotADirectoryError):
        return None
    paths = job.paths(folder)
    with suppress(FileNotFoundError):  # the job has just ended
        while os.path.exists(path := paths.moved(job.moves + 1)):
            fields = read_record(path)
            fields.text("key", job.key)  # the move must be of this job
            job = replace(job, **_device_fields(fields), moves=job.moves + 1, cpu_lanes=0, cpu_arithmetic="")
    if job.has_tables:
        attach_files([job.problem, job.request], paths.directory)
    problem = upgraded(job.problem, job.inputs)
    request = upgraded(job.request, job.inputs)
    return replace(job, problem=problem, request=request, arithmetic=successor_of(job.arithmetic))


def parse_job(fields: Fields) -> JobRecord:
    """Read the record of a job of any released format. Raises StorageError if it is invalid."""
    fields = Fields({**fields.found, **implied_fields(fields.integer("format"))}, fields.path)
    return JobRecord(
        mark=fields.text("mark", KEY),
        key=fields.text("key", KEY),
        package=fields.text("package", VERSION),
        lanes=fields.integer("lanes", 1, MAX_LANES),
        problem=fields.mapping("problem"),
        inputs=fields.mapping("inputs"),
        states=fields.file_name("states", _ABSOLUTE_PATH_OR_EMPTY),
        overwrite=fields.flag("overwrite"),
        pairs=fields.integer("pairs"),
        flops=fields.integer("flops"),
        begun=fields.number("begun"),
        cpu_lanes=fields.integer("cpu_lanes", 0, fields.integer("lanes") - 1),
        cpu_arithmetic=fields.text("cpu_arithmetic", _ARITHMETIC),
        deal=fields.text("deal", f"{BALANCED}|{CYCLIC}"),
        coordinates_hash=fields.text("coordinates_hash", "[0-9a-f]*") if "coordinates_hash" in fields.found else "",
        held_values_hash=fields.text(HELD_VALUES_HASH, "[0-9a-f]*") if HELD_VALUES_HASH in fields.found else "",
        first_out=fields.file_name("first_out", _ABSOLUTE_PATH_OR_EMPTY) if "first_out" in fields.found else "",
        **_device_fields(fields),
    )


def _device_fields(fields: Fields) -> dict[str, Any]:
    """Validate and return the fields that a move to another device changes."""
    chosen = fields.within("chosen")
    chosen.text("cover", "cqs|rectangular")
    chosen.text("states", f"{MEMORY}|{HOST}|{DISK}")
    chosen.flag("keys_stay")
    for name in ("lean_scratch", "divides_copied_keys", "pages_key_vectors"):
        if name in chosen.found:
            chosen.flag(name)
    for name in _COUNTS:
        chosen.integer(name, 1, _MAX_PARTS)
    return {
        "identity": fields.text("identity", r"[0-9a-f]{1,64}"),
        "device": fields.text("device", _DEVICE),
        "arithmetic": fields.text("arithmetic", _ARITHMETIC),
        "chosen": chosen.found,
        "request": fields.mapping("request"),
        "has_tables": "has_tables" in fields.found and fields.flag("has_tables"),
    }
