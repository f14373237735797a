"""The interface between the engine and what it computes. See docs/design/add-operation.md.

A ``Problem`` is a ``Reduction`` of some operands, and asks it for its sizes, so each is defined in terms of the other.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields, replace
from fractions import Fraction
from importlib.util import find_spec
from itertools import product
from typing import Any, ClassVar, Self

import numpy as np

from ..compat.deprecation import deprecated_property
from ..kernels.cuda.variant import Variant
from ..scoring.attention import Attention
from ..scoring.masking.base import Mask
from ..scoring.masking.condition import intervals_of
from ..scoring.ranges import Range
from ..scoring.scores.score import Score
from ..scoring.state_layout import Field, State, StateLayout
from ..skipping.order import Order
from ..skipping.verdict import Relevance, Verdict
from ..storage.inputs import MASKS, PAIRS, Inputs
from ..storage.layout import Layout
from ..system.devices import Gpu
from ..system.forks import preload
from ..system.lazy import lazy_attribute, plan_cache
from .groups import COLUMNS, WHOLE
from .kernel import GpuCode, HostKernel, Slots
from .operands import Operand, Result
from .sample import Expected, Sample
from .sizes import Buffer, Residency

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


@dataclass(frozen=True)
class Problem:
    """A ``reduction`` of named ``inputs``, with the mask, score and bias by distance of its ``definition``.

    For attention these are q (B, Hq, Nq, D), k (B, Hk, Nk, D) and v (B, Hk, Nk, Dv), and query head h uses key head
    ``h // heads_per_key``. For other reductions, "query" and "key" in the names below mean row and column.
    """

    reduction: Reduction
    inputs: tuple[tuple[str, Operand], ...]
    result: Result
    compute_dtype: str
    definition: Attention
    # If pairs are skipped, the mask of the definition shows only the others.
    skipping: Verdict | None = None
    q_is_k: bool = False  # known to have the same elements
    general_kernel: bool = False  # a GPU takes it in place of the specialised one
    # Limits that keep the launches of a GPU short: on the columns of a step, and on the rows of a ``Blocked`` block.
    max_step_keys: int | None = None
    max_block_rows: int | None = None

    @lazy_attribute
    def named(self) -> dict[str, Operand]:
        """All inputs by name."""
        return dict(self.inputs)

    @lazy_attribute
    def axes(self) -> dict[str, str | None]:
        """The axis of each input."""
        return {name: self.reduction.axis_of(name) for name in self.named}

    @lazy_attribute
    def tokens_per_row(self) -> dict[str, int | Fraction]:
        """How many tokens of each input belong to a row or column."""
        return {name: self.reduction.tokens_per_row(name) for name in self.named}

    @lazy_attribute
    def attention(self) -> Attention:
        """The attention of rows over columns."""
        return Scored.of(self.reduction).oriented(self)

    def along(self, axis: str) -> dict[str, Operand]:
        """The inputs along ``ROWS``, ``COLUMNS`` or ``WHOLE``, by name."""
        return {name: operand for name, operand in self.inputs if self.axes[name] == axis}

    def shared_inputs(self, *, across_axes: bool) -> list[list[str]]:
        """The names of the inputs, grouped by their elements, and by their axis unless ``across_axes``."""
        shared: dict[tuple[str, str | None], list[str]] = {}
        for name, operand in self.inputs:
            axis = None if across_axes and self.axes[name] != WHOLE else self.axes[name]
            shared.setdefault((operand.same_as or name, axis), []).append(name)
        return list(shared.values())

    def distinct_bytes(self, *axes: str) -> int:
        """Bytes to read for one pass over the inputs along ``axes``, if those with the same elements are read once."""
        sizes = {one.same_as or name: one.file_bytes for name, one in self.inputs if self.axes[name] in axes}
        return sum(sizes.values())

    def with_operands(self, **operands: Operand) -> Problem:
        """Return the problem with these inputs."""
        return replace(self, inputs=tuple((self.named | operands).items()))

    @lazy_attribute
    def rows(self) -> Operand:
        """The input that gives the rows."""
        return self.named[self.reduction.inputs[0].name]

    @lazy_attribute
    def column_shape(self) -> tuple[int, int]:
        """The numbers of heads and tokens of the columns."""
        return next((operand.shape[1:3] for operand in self.along(COLUMNS).values()), (self.query_heads, 1))

    @lazy_attribute
    def column_dim(self) -> int:
        """Number of elements in all vectors of a column."""
        names = self.along(COLUMNS).keys() - PAIRS
        return int(sum(self.named[name].shape[3] * self.tokens_per_row[name] for name in names))

    @property
    def q(self) -> Operand:
        return self.named["q"]

    @property
    def k(self) -> Operand:
        return self.named["k"]

    @property
    def v(self) -> Operand:
        return self.named["v"]

    @property
    def bias(self) -> Operand | None:
        return self.named.get("bias")

    @property
    def masks(self) -> tuple[Operand, ...]:
        return tuple(operand for name, operand in self.inputs if name in MASKS)

    @property
    def operands(self) -> tuple[Operand, ...]:
        return tuple(self.named.values())

    @property
    def keys_in_place(self) -> bool:
        """Whether keys and values are used in place, so that key blocks of any length take no memory."""
        return self.columns_in_result and all(operand.in_place for operand in self.along(COLUMNS).values())

    @lazy_attribute
    def column_state(self) -> StateLayout:
        """Layout of the running sums of the column outputs."""
        dtype = Fusing.of(self.reduction).column_dtype(self)
        return StateLayout(tuple(replace(field, dtype=dtype) for field in self.result.column_outputs), dtype)

    @lazy_attribute
    def columns_in_result(self) -> bool:
        """Whether these sums take no memory: there are none, or the result holds them."""
        result = self.result
        return not result.column_outputs or (result.holds_states and self.column_state.dtype == result.dtype)

    @property
    def batch(self) -> int:
        return self.rows.shape[0]

    heads = deprecated_property("Problem", "heads", "query_heads")
    mask = deprecated_property("Problem", "mask", "attention.mask")
    scale = deprecated_property("Problem", "scale", "attention.score.scale")

    @lazy_attribute
    def query_heads(self) -> int:
        return Reshaping.of(self.reduction).mixed_heads or self.rows.shape[1]

    @property
    def key_heads(self) -> int:
        return self.column_shape[0]

    @property
    def heads_per_key(self) -> int:
        """Number of query heads that use each key head."""
        return max(1, self.query_heads // self.key_heads)

    @lazy_attribute
    def heads_per_row(self) -> int:
        """Number of heads of columns that each head of rows sums: several if the rows are grouped keys."""
        return max(1, self.key_heads // self.query_heads)

    @lazy_attribute
    def query_tokens(self) -> int:
        return self.reduction.row_count(self.rows.shape[2])

    @lazy_attribute
    def key_tokens(self) -> int:
        return self.column_shape[1]

    @lazy_attribute
    def head_dim(self) -> int:
        return self.rows.shape[3]

    @lazy_attribute
    def value_dim(self) -> int:
        return self.v.shape[3] if "v" in self.named else 0

    @lazy_attribute
    def compute_itemsize(self) -> int:
        return np.dtype(self.compute_dtype).itemsize

    @property
    def bias_dtype(self) -> str | None:
        """The type of the elements of ``bias``, or None if there is none."""
        return None if self.bias is None else self.bias.dtype

    @lazy_attribute
    def state(self) -> StateLayout:
        """Layout of the row states in memory and in files."""
        return StateLayout(self.reduction.state(self), self.compute_dtype)

    @property
    def state_beside_result(self) -> StateLayout:
        """Layout of the states without the first field if the result holds it, else the same as ``state``."""
        return self.state.without_first if self.result.holds_states else self.state

    @property
    def token_major(self) -> bool:
        """Whether any input stores all heads of a token together, so that reading all heads at once is cheapest."""
        return any(operand.token_major for operand in self.operands)

    @property
    def pairs(self) -> int:
        """Number of visible (query, key) pairs of all query heads."""
        return visible_pairs(self.attention.mask, self.batch, self.query_heads, self.query_tokens, self.key_tokens)

    @property
    def flops_per_pair(self) -> int:
        """Operations of a (query, key) pair by which its time is estimated: those of the score, too."""
        return self.reduction.flops_per_pair(self) + self.attention.score.extra_flops(self.head_dim)

    @property
    def flops(self) -> int:
        """Floating-point operations of all visible pairs: in attention 2 (D + Dv) each."""
        return self.reduction.flops_per_pair(self) * self.pairs

    @property
    def file_bytes(self) -> int:
        """Bytes to read for one pass over all inputs."""
        return sum(operand.file_bytes for operand in self.operands)

    @property
    def on_disk_bytes(self) -> int:
        """The part of ``file_bytes`` that comes from files and memory maps."""
        return sum(operand.file_bytes for operand in self.operands if operand.on_disk)

    @property
    def output_bytes(self) -> int:
        """Size of the result."""
        rows = self.batch * self.query_heads * self.query_tokens
        column_bytes = sum(output.row_bytes for output in self.result.column_outputs)
        return rows * self.result.row_bytes + self.batch * self.key_heads * self.key_tokens * column_bytes

    @property
    def facts(self) -> dict[str, Any]:
        """What is computed from the inputs, as JSON-compatible values."""
        return self.asked.to_dict() | self.reduction.to_dict()

    @property
    def asked(self) -> Attention:
        """The definition with the caller's mask."""
        return self.definition if self.skipping is None else replace(self.definition, mask=self.skipping.asked)

    @property
    def order(self) -> Order | None:
        """The order of the tokens, if they are sorted in space."""
        return None if self.skipping is None else self.skipping.order

    def to_dict(self) -> dict[str, object]:
        """Return the problem as JSON-compatible values."""
        operands = {name: asdict(operand) for name, operand in self.named.items()}
        for entry in operands.values():  # outputs store this, and must not depend on the file system of an input
            del entry["window_bytes"], entry["map_obstacle"]
        names = [output.name for output in (*self.result.outputs, *self.result.column_outputs)]
        result = {name: value for name, value in asdict(self.result).items() if name != "column_outputs"}
        return {
            **operands,
            "result": result | {"outputs": names, "row_scalars": self.result.row_scalars},
            "compute_dtype": self.compute_dtype,
            **self.facts,
        }


@plan_cache(maxsize=64)  # needed by every estimate of a problem
def visible_pairs(mask: Mask, batch: int, heads: int, queries: int, keys: int) -> int:
    """Return the number of pairs in the intervals of ``mask``, of all heads."""
    masks = batch if mask.by_batch else 1, heads if mask.by_head else 1
    distinct = Counter(intervals_of(mask).of(*each) for each in product(*map(range, masks)))
    visible = sum(count * one.work(Range(0, queries), Range(0, keys)) for one, count in distinct.items())
    return batch * heads // (masks[0] * masks[1]) * visible
