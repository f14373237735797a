"""The records of a call at each stage: its ``Request``, each checked ``Pass``, and each planned ``Job``."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from ..durable import JobFolder, JobRecord
from ..durable.opening import read_job
from ..durable.records.call_record import PassesRecord, unfinished_passes
from ..engine import Inputs
from ..engine.empty_rows import EmptyRowCount
from ..planner import MASKS, Plan
from ..planner.reduction import Reduction
from ..scoring.attention import Attention
from ..scoring.scores.bias import BiasSum, DistanceBias
from ..skipping.inputs.value_ranges import Values
from ..storage import (
    Argument,
    HostSource,
    Locking,
    Output,
    TokenSource,
    describe_argument,
    target_of,
)
from ..storage.sources.inputs import PAIRS, NamedShapes
from ..system.devices import Gpu
from .options import DEFAULTS, Options


class Pending(HostSource):
    """The ``output`` of a pass that has not run. Later passes are checked and planned with it, and read zeros."""

    content_key = None

    def __init__(self, output: Output, in_file: bool, device_index: int | None) -> None:
        # All tokens share one vector of zeros: only the last axis has a stride.
        zeros = np.zeros(output.shape[3], output.dtype)
        strides = [zeros.itemsize if axis == "d" else 0 for axis in output.layout.name]
        array = np.ndarray(output.physical_shape, output.dtype, buffer=zeros, strides=strides)
        super().__init__(array, output.layout, output.name)
        self.name = output.name
        self.description = "the result of an earlier pass"
        self.in_place = not in_file
        self.device_index = None if in_file else device_index
        self._staging_bytes = output.staging_bytes if in_file else 0

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        return int(self._staging_bytes)


@dataclass(slots=True)
class LongCall:
    """What the passes of a call, or the searches of a kernel matrix, share for their one warning about skipping."""

    expected_s: float | None = None  # of all passes without skipping; None if each goes by its own plan
    later_bytes: int = 0  # at most the memory of the arrays that another pass holds
    budget_share: float = 1.0  # the part of the host's budget that a pass gets
    has_warned: bool = False


@dataclass(frozen=True, slots=True)
class CallState:
    """What the checks and plans of a call have found out, as opposed to what its caller has asked for."""

    device_reason: str = ""  # why "auto" has become "cpu"
    has_checked_units: bool = False
    has_implied_dtype: bool = False  # the caller has not named the request's dtype, so it does not set the arithmetic
    keeps_float32_results: bool = False  # only a large bias or distant points have made the arithmetic float64
    computes_differences: bool = False  # windows over sorted positions stay conditions, to fit a small budget
    expected_runs: int = 1  # how often the plan will run with new values; these runs share the cost of one first pass
    keeps_points: bool = False  # the pass is checked for a kernel matrix, which cannot sort through files
    long_call: LongCall | None = None  # shared by the passes of a call that may skip
    # The bytes of the host's budget that the results of earlier passes take.
    earlier_bytes: int = 0
    # The same for the GPU's budget. It includes the results of this pass, unless it is the last.
    earlier_device_bytes: int = 0
    # Where the passes before the last leave their results, if the rows are on a GPU.
    earlier_place: Literal["gpu", "host", "beside the budget"] = "gpu"
    is_earlier_pass: bool = False  # its outputs are only read by the later passes of its call
    call_out: str | None = None  # the output file of that call, if it has one
    # An input may be read in the order of another input's labels, and its outputs are then computed in that order.
    # This gives, for an output and an axis, the position at which each computed element belongs.
    result_positions: Mapping[tuple[str, str], np.ndarray] = field(default_factory=dict)


NO_STATE = CallState()


class Scoring(NamedTuple):
    """How a call scores its pairs. ``key_elements`` is the size of k."""

    attention: Attention
    has_bias_array: bool
    key_elements: int

    @classmethod
    def of(cls, attention: Attention, inputs: Inputs) -> Scoring:
        return cls(attention, "bias" in inputs.named, math.prod(inputs.k.shape))


# Errors name the first argument at fault, so new arguments take their place in this order. Any other name has 0.
_RANKS = {"q": -3, "k": -2, "v": -1} | {name: number for number, name in enumerate(PAIRS, 1)}


def describe_arguments(**arrays: Any) -> dict[str, Argument]:
    """Return the record of each of the ``arrays`` that is not None."""
    return {
        name: describe_argument(array, "mask" if name in MASKS else name)
        for name, array in arrays.items()
        if array is not None
    }


# A request is never changed. It is not frozen, because making a frozen one would take a tenth of a small call.
@dataclass(slots=True, kw_only=True)
class Request:
    """The arguments of a call, unchecked, and its ``state``."""

    reduction: Reduction = field(default_factory=lambda: Reduction.from_dict({}))  # attention
    # The arrays that are given, by the names of their inputs. Those of the mask join them once the inputs are open.
    arguments: Mapping[str, Argument] = field(default_factory=dict)
    causal: bool = False
    mask: Any = None
    scale: ArrayLike | None = None
    softcap: float | None = None
    score: Any = None
    distance_bias: DistanceBias | None = None  # it is taken from the argument "bias", which keeps only an array
    # A stored attention replaces the mask and score arguments above, except for a bias array.
    attention: Attention | None = None
    layout: str | None = None
    memory: float | str | None = None
    device: str | Sequence[str] = "auto"
    dtype: Any = None
    out: Any = None
    options: Options = DEFAULTS
    moves: bool = False  # an unfinished job may continue on another device
    resumes: bool = False  # continue an existing job; never start a new one
    inputs_are_matched: bool = False  # an earlier call has matched their dimensions, labels and units
    dry_run: bool = False  # only the plan is wanted
    falls_back: bool = True  # another kernel may take over from one that does not work on a GPU
    batch_axes: tuple[int, ...] = ()  # those of the caller's arrays, if several were merged into one; for messages
    given_shapes: NamedShapes = ()  # those of the inputs before that; for messages
    keeps_alive: object = None  # plans are cached, so their reductions refer to the caller's objects only weakly
    held_values_hash: str = ""  # of the values that the caller's function holds, if the call is durable
    files_read_earlier: tuple[str, ...] = ()  # read to make this request; like inputs, ``out`` may not replace them
    scoring_note: list[Scoring] | None = None  # the call appends to it, for a caller that keeps that with the result
    state: CallState = NO_STATE

    def __post_init__(self) -> None:
        if "bias" not in self.arguments:
            return
        bias = self.arguments["bias"].given
        if isinstance(bias, DistanceBias):
            self.distance_bias = bias
            array = None
        elif isinstance(bias, BiasSum):
            self.distance_bias = bias.by_distance
            array = bias.array
        else:
            return
        others = {name: argument for name, argument in self.arguments.items() if name != "bias"}
        self.arguments = others | describe_arguments(bias=array)

    def with_state(self, **changes: Any) -> Request:
        """Return the request with these fields of its ``state``."""
        return replace(self, state=replace(self.state, **changes))

    def argument(self, name: str) -> Argument:
        """Return the argument that is the input ``name``. If there is none, its record has None as ``given``."""
        return self.arguments.get(name) or Argument(None, name)

    def opened(self, name: str) -> Argument:
        """Return that ``argument``, or the array that it names. Raises ArgumentError or StorageError."""
        return self.argument(name).opened(self.layout, self.options)

    def opened_qkv(self) -> dict[str, Argument]:
        return {name: self.opened(name) for name in "qkv"}

    @property
    def arrays(self) -> dict[str, Any]:
        """The arguments as they were given, without what matching has found out."""
        return {name: argument.given for name, argument in self.arguments.items()}

    def with_arrays(self, arrays: Mapping[str, Any]) -> Request:
        """Return the request with these arrays or records as inputs. None removes one."""
        arguments = describe_arguments(**{**self.arguments, **arrays})
        names = sorted(arguments, key=lambda name: _RANKS.get(name, 0))
        return replace(self, arguments={name: arguments[name] for name in names})

    @property
    def has_gpu_argument(self) -> bool:
        return any(argument.is_on_gpu for argument in self.arguments.values())

    @property
    def has_mask_or_bias(self) -> bool:
        """Whether it has a ``mask``, or an array as its bias."""
        return self.mask is not None or "bias" in self.arguments

    @property
    def needs_matching(self) -> bool:
        """Whether dimensions, labels and units of the inputs are still to be matched. A job did so when it began."""
        return not (self.inputs_are_matched or self.resumes)

    @property
    def row_argument(self) -> Argument:
        """The argument that gives the rows. New results are arrays of its library."""
        return self.argument(self.reduction.inputs[0].name)

    @property
    def locking(self) -> Locking:
        """How files are locked: as in the options, or else as for the first input that says so."""
        if self.options.locking is not None:
            return self.options.locking
        for name, argument in self.arguments.items():
            is_earlier_result = argument.is_matched  # its temporary file is never locked
            if name not in PAIRS and not is_earlier_result and argument.locking is not None:
                return argument.locking
        return None


def is_begun(request: Request) -> bool:
    """Whether a durable job of this output is unfinished."""
    return request.options.durable and JobFolder(os.path.realpath(request.out)).exists


def unfinished_job(request: Request) -> JobRecord | None:
    """Return the record of the job that the request continues. Raises StorageError if it is damaged."""
    if not is_begun(request) or request.options.restart:
        return None
    return read_job(JobFolder(target_of(os.fspath(request.out))))


def unfinished_call(request: Request) -> PassesRecord | JobRecord | None:
    """Return the record of the call of several passes that the request continues, or else ``unfinished_job``."""
    if not request.options.durable or request.options.restart:
        return None
    return unfinished_passes(request.state.call_out or os.fspath(request.out)) or unfinished_job(request)


def is_new(request: Request) -> bool:
    """Whether the request begins its work, instead of continuing a job."""
    return not request.resumes and unfinished_call(request) is None


def earlier_job(request: Request) -> JobRecord | None:
    """Return the record of the unfinished job, if another release began it."""
    record = unfinished_job(request)
    return record if record is not None and record.is_of_another_release else None


@dataclass(slots=True)
class Pass:
    """A checked request of one reduction, with its open inputs. ``rows`` is the first of these."""

    request: Request
    inputs: Inputs
    rows: TokenSource
    attention: Attention
    outputs: list[Output]
    began: float  # time.monotonic() at the start of its check
    # Set by ``placement.place``: the GPUs that compute (none for the CPU), and the fields of the ``Placement``.
    gpus: tuple[Gpu, ...] = ()
    device: Any = None
    device_reason: str = ""
    gpu_would_not_pay: bool = False
    cpu_may_take_over: bool = False
    # Set by ``skipping``, if the pairs that matter depend on the values. It keeps them from being measured twice.
    values: Values | None = None
    advance: Callable[[float], None] | None = None  # set by ``skipping``, for the ``Resources`` of the first pass
    empty_rows: EmptyRowCount | None = None  # its run counts them, if the result will be searched for NaN

    @property
    def gpu(self) -> Gpu | None:
        """The first GPU (any others are of the same kind); None if the CPU computes."""
        return self.gpus[0] if self.gpus else None


@dataclass(slots=True, kw_only=True)
class Job(Pass):
    """A pass with its plan."""

    plan: Plan
    began_cpu_s: float = field(default_factory=time.process_time)

    @property
    def cpu_s(self) -> float:
        """The processor time of this process since the job was planned."""
        return time.process_time() - self.began_cpu_s
