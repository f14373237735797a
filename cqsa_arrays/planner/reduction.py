"""The interface between the engine and what it computes. See docs/design/add-operation.md."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from fractions import Fraction
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, ClassVar, Self

import numpy as np

from ..kernels.cuda.variant import Variant
from ..scoring.attention import Attention
from ..scoring.ranges import Range
from ..scoring.scores.score import Score
from ..scoring.state_layout import Field, State
from ..skipping.verdict import Relevance
from ..storage.inputs import Inputs
from ..storage.layout import Layout
from ..system.devices import Gpu
from ..system.forks import preload
from .kernel import GpuCode, HostKernel, Slots
from .sample import Expected, Sample
from .sizes import Buffer, Residency

if TYPE_CHECKING:
    from .problem import Problem

_KINDS: dict[str, type[Reduction]] = {}


@dataclass(frozen=True, slots=True)
class Input:
    """An input of logical shape (batch, heads, tokens, dim), whose tokens lie ``along`` ROWS or COLUMNS, or WHOLE.

    Inputs that are ``promoted`` get one common type. Others are converted to that of the arithmetic. With ``scalars``
    it has no last axis, like a log-sum-exp. If the caller does not give it, an earlier pass computes it: it is the
    output of the same name of ``made_by``. An input that is ``copied`` is also among the results; if it lies along
    None, kernels do not get it. With ``layouts`` it has the one of its rank, whatever layout the call names.

    ``tokens_per_row`` of its tokens belong to each row or column: several if that stands for a chunk of them, a
    fraction if it has one entry for a chunk of rows or columns.

    ``features`` names its last axes. Axes of one name are matched by their labels, to the first that has them. Beside
    q, k and v, an input ``like_result`` is matched as if it were the result of attention.
    """

    name: str
    along: str | None
    promoted: bool = True
    scalars: bool = False
    made_by: Reduction | None = None
    copied: bool = False
    layouts: tuple[str, ...] = ()
    tokens_per_row: int | Fraction = 1
    features: tuple[str, ...] = ()
    like_result: bool = False


class Core(ABC):
    """What every reduction defines. With the defaults, it sums its outputs over the columns."""

    # Names it in records. Up to a dot, it is the name of its folder in ``operations``.
    kind: ClassVar[str]
    # The outputs, computed or copied from inputs, that a call returns.
    returns: ClassVar[tuple[str, ...]] = ("out",)
    # The first field of the state may be accumulated in the memory of the first output.
    accumulates_in_output: ClassVar[bool] = False
    # New results are arrays of the library of the first input, not always of NumPy or CuPy.
    keeps_library: ClassVar[bool] = True

    @property
    @abstractmethod
    def inputs(self) -> tuple[Input, ...]:
        """The first gives the rows, and the first along COLUMNS the columns. Without one, each row has one column."""

    def checked(self, inputs: Inputs) -> Inputs:
        """Return the open ``inputs`` as kernels read them. Raises ArgumentError if they do not fit together."""
        return inputs

    @abstractmethod
    def outputs(self, inputs: Inputs, dtype: str, compute: str, *, in_file: bool) -> tuple[Field, ...]:
        """Return the outputs, if the caller wants floats of ``dtype`` from arithmetic in ``compute``."""

    def labelled_like(self, output: str) -> tuple[str, str]:
        """Return the inputs whose names and labels an output has: for its rows, and for its last axis ("": none)."""
        return self.inputs[0].name, ""

    def state(self, problem: Problem) -> tuple[Field, ...]:
        """Return the fields of a row's state."""
        fields = problem.result.outputs
        return tuple(replace(one, dtype=problem.compute_dtype) if "float" in one.dtype else one for one in fields)

    @abstractmethod
    def flops_per_pair(self, problem: Problem) -> int:
        """Return the floating-point operations of a row and a column."""

    def workspace(self, problem: Problem, sizes: Residency, *, gpu: bool) -> tuple[Buffer, ...]:
        """Return the buffers of the kernel."""
        return ()

    def load(self, problem: Problem, sizes: Residency, *, gpu: bool) -> None:  # noqa: B027 - optional
        """Compile or load the kernel, and test it on the current GPU, before the run takes memory or makes files."""

    @abstractmethod
    def host_kernel(self, problem: Problem, sizes: Residency, slots_of: Slots) -> HostKernel:
        """Return the kernel for the CPU."""

    def merge(self, state: State, other: State) -> State:
        """Return the state of the same rows over the columns of both, on the host. It may overwrite ``state``."""
        return {name: np.add(array, other[name], out=array) for name, array in state.items()}

    def finalize(self, state: State, name: str, *, in_place: bool = False) -> Any:
        """Return the output ``name`` of rows that have seen all columns; ``in_place``: in the first field."""
        return state[name]

    def reference(self, sample: Sample) -> dict[str, Expected]:
        """Return the exact results of some rows of each output, computed in float64 without the kernels."""
        raise NotImplementedError(self.kind)


class _Protocol:
    """A further base class, for the reductions that need it. Its defaults describe all others."""

    @classmethod
    def of(cls, reduction: Reduction) -> Self:
        """Return ``reduction`` if it has this protocol, and else the defaults."""
        return reduction if isinstance(reduction, cls) else cls()


class Scored(_Protocol):
    """Adapts the mask and the score of attention, which a reduction with the inputs "q" and "k" takes."""

    # A mask that hides all pairs is taken for a mistake.
    needs_pairs: ClassVar[bool] = True

    def oriented(self, problem: Problem) -> Attention:
        """Return the attention of rows over columns, by whose mask the work is divided and counted."""
        return problem.definition

    @property
    def relevance(self) -> Relevance | None:
        """Which pairs matter to its results, so that the others may be skipped; None: all."""
        return None

    def needs_float64(self, inputs: Inputs, score: Score, *, is_masked: bool) -> bool:
        """Whether the values of q and k need float64. Raises ArgumentError if even that is too narrow."""
        return False


class Compiled(_Protocol):
    """Has a vector kernel for the CPU, and perhaps a Numba kernel to fall back on."""

    cpu_kernels: ClassVar[tuple[str, ...]] = ()
    uses_numba: ClassVar[bool] = False
    # The rows that keep a thread busy, for estimates of time.
    item_rows: ClassVar[int] = 768
    # Its runs measure the speed of the processor, for the estimates of all reductions.
    calibrates: ClassVar[bool] = False

    def require_vector_kernel(self, problem: Problem) -> None:
        """Raise KernelError unless the vector kernel compiles and passes its self-test."""
        raise NotImplementedError

    def with_numba(self) -> Reduction:
        """Return the same reduction with the Numba kernel."""
        raise NotImplementedError

    def host_step(self, problem: Problem, sizes: Residency, plan_bytes: int) -> Any:
        """Return a ``WholeKernel`` for this plan of one step, or None. One that ``replaces_passes`` runs alone."""
        return None


class OnGpu(_Protocol):
    """Has a kernel for a GPU."""

    def gpu_code(self, problem: Problem, sizes: Residency, gpu: Gpu) -> GpuCode | Variant:
        """Describe the kernel for ``gpu``, without importing CuPy."""
        raise NotImplementedError

    def device_kernel(self, problem: Problem, sizes: Residency, slots_of: Slots) -> Any:
        """Return the ``engine.cuda.kernel.QueuedKernel`` for the current GPU."""
        raise NotImplementedError

    @property
    def uses_cublas(self) -> bool:
        """Whether the kernel multiplies with cuBLAS, which an installation may lack."""
        return False

    def finishes_in_one_launch(self, problem: Problem) -> bool:
        """Whether a launch that has all columns of its rows writes the only output, and needs no state."""
        return False


class StateOutputs(_Protocol):
    """Has outputs that are copied from the state, and need no buffers."""

    # The outputs are the fields of the state as they are. Such a reduction has no output file.
    returns_state: ClassVar[bool] = False
    # A field of the state that the kernel of a GPU may overwrite with the only output.
    finishes_in_field: ClassVar[str | None] = None


class Blocked(_Protocol):
    """Computes fixed blocks of rows, each of which has one column at most."""

    # The blocks in a chunk, unless there are more threads.
    chunk_blocks: ClassVar[int] = 16
    # Whether it has no columns, and its host kernel is a ``QueueingKernel``.
    queues_parts: ClassVar[bool] = False

    def block_rows(self, problem: Problem, *, gpu: bool) -> int | None:
        """Return the rows of a block, of all heads together. Parts are cut only between blocks."""
        return None

    @property
    def tile_rows(self) -> int | None:
        """Chunks and parts begin at multiples of so many rows and columns. None leaves that to the device."""
        return None


class Reshaping(_Protocol):
    """Has outputs with other axes than its first input."""

    # The name of a last axis that no input has.
    new_axis: ClassVar[str] = "rank"

    @property
    def mixed_heads(self) -> int | None:
        """The number of heads of the outputs, if each depends on all heads of the inputs. Blocks then have them all."""
        return None

    def result_layout(self, layout: Layout) -> Layout:
        """Return the layout of the outputs for that of the first input."""
        return layout.of_result


class Fusing(_Protocol):
    """Saves a pass by summing for the columns while it reduces the rows."""

    @property
    def fused(self) -> Reduction | None:
        """A reduction that gives the same results in fewer passes, by ``column_outputs``."""
        return None

    def column_outputs(self, inputs: Inputs, dtype: str) -> tuple[Field, ...]:
        """Return the outputs that are sums for each column. The kernel adds to them in the blocks of the columns.

        They belong to no range of rows, so the run must be on the CPU, in one lane and not durable. Steps are not cut.
        """
        return ()

    def column_dtype(self, problem: Problem) -> str:
        """Return the type in which these sums are accumulated."""
        return problem.compute_dtype


class Verified(_Protocol):
    """Tells ``verify`` and ``compare`` what they need besides the reference."""

    # The common name of several reductions that store the same results, each beside its own statistics.
    operation: ClassVar[str | None] = None
    # Whether a file holds a softmax state as ``out`` and ``lse``. Then saved states can be checked like finished rows.
    stores_softmax: ClassVar[bool] = False

    def row_owners(self) -> tuple[Reduction, ...]:
        """Return the reductions that compute the rows of its outputs again; none if it does so itself."""
        return ()

    def of_rows(self, rows: Range) -> Reduction | None:
        """Return the reduction of only these rows, counted from 0; None if no parameter depends on their position."""
        return None

    def output_heads(self, inputs: Inputs) -> int | None:
        """Return the heads of its outputs, if ``checked`` gives the first of the caller's ``inputs`` more."""
        return None

    def as_stored(self, outputs: State) -> State:
        """Return the ``outputs`` of a row owner and its earlier passes, in the form that its own file has."""
        return outputs

    def row_statistics(self, first_outputs: State, inputs: Inputs, arithmetic: str) -> State:
        """Return the statistics that the reference reads from a file, from the outputs of the first pass alone."""
        return first_outputs


@dataclass(frozen=True)
class Reduction(Core):
    """Reduces the columns that each row sees to a state, and the state to outputs.

    A subclass defines the ``Core``. It is a frozen dataclass whose fields, its parameters, are plain JSON values.
    """

    def __init_subclass__(cls) -> None:
        if "kind" in vars(cls):
            _KINDS[cls.kind] = cls
        for protocol in _Protocol.__subclasses__():  # else its members would be ignored
            names = [name for name in vars(protocol) if name[0] != "_" and name in vars(cls)]
            if names and not issubclass(cls, protocol):
                raise TypeError(f"{cls.__name__} defines {names[0]}, so it needs the base class {protocol.__name__}")

    @property
    def all_inputs(self) -> tuple[Input, ...]:
        """Its inputs, and those of the passes before it."""
        earlier = (other for one in self.inputs if one.made_by for other in one.made_by.all_inputs)
        return tuple({one.name: one for one in (*earlier, *self.inputs)}.values())

    def axis_of(self, name: str) -> str | None:
        """Return the axis along which the input ``name`` lies."""
        axes = {one.name: one.along for one in self.inputs}
        return axes[name if name in axes else "q"]

    @property
    def parameters(self) -> dict[str, Any]:
        """The fields as JSON has them, without those that ``repr`` omits."""
        values = {one.name: getattr(self, one.name) for one in fields(self) if one.repr}
        return {name: list(value) if isinstance(value, tuple) else value for name, value in values.items()}

    def tokens_per_row(self, name: str) -> int | Fraction:
        """Return how many tokens of the input ``name`` belong to each row or column."""
        return next((one.tokens_per_row for one in self.inputs if one.name == name), 1)

    def row_count(self, tokens: int) -> int:
        """Return the number of rows, if the first input has so many ``tokens``."""
        return -(-tokens // self.inputs[0].tokens_per_row)

    def to_dict(self) -> dict[str, Any]:
        """Return the entry of plans, records and outputs that names it. Those of attention have none."""
        return {} if self.kind == "attention" else {"reduction": {"kind": self.kind, **self.parameters}}

    @staticmethod
    def from_dict(stored: Mapping[str, Any]) -> Reduction:
        """Return the reduction that ``to_dict`` described; ``stored`` may have other entries. Raises ValueError."""
        match entry := stored.get("reduction", {"kind": "attention"}):
            case {"kind": str(kind), **parameters} if (folder := kind.partition(".")[0]).isidentifier():
                if kind not in _KINDS and find_spec(package := f"cqsa_arrays.operations.{folder}"):
                    preload(f"{package}.reduction")
                values = {str(name): tuple(one) if isinstance(one, list) else one for name, one in parameters.items()}
                try:
                    return _KINDS[kind](**values)
                except (KeyError, TypeError):
                    pass
        raise ValueError(f"an unknown reduction: {entry!a:.80}")

    def __str__(self) -> str:
        return ", ".join(
            [self.kind, *(f"{name} {value!s:.60}" for name, value in self.parameters.items() if value is not None)]
        )
