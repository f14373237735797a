"""The interface between the engine and what it computes. See docs/design/add-operation.md."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from fractions import Fraction
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from ..scoring.state_layout import Field, State
from ..storage.inputs import Inputs
from ..system.forks import preload
from .kernel import HostKernel, Slots
from .protocols import Ability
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


@dataclass(frozen=True)
class Reduction(Core):
    """Reduces the columns that each row sees to a state, and the state to outputs.

    A subclass defines the ``Core``. It is a frozen dataclass whose fields, its parameters, are plain JSON values.
    """

    def __init_subclass__(cls) -> None:
        if "kind" in vars(cls):
            _KINDS[cls.kind] = cls
        for protocol in Ability.__subclasses__():  # else its members would be ignored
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
