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
from ..storage.sources.inputs import Inputs
from ..system.arithmetic import ceil_div
from ..system.lazy_loading import preload
from .kernel import HostKernel, Slots
from .protocols import Ability
from .sample import Expected, Sample
from .sizes import Buffer, Residency

if TYPE_CHECKING:
    from .problem import Problem

_KINDS: dict[str, type[Reduction]] = {}


@dataclass(frozen=True, slots=True)
class Input:
    """An input of logical shape (batch, heads, tokens, dim).

    - ``along``: its tokens lie along ROWS or COLUMNS, or it is WHOLE. With None, kernels do not get it.
    - ``promoted``: it gets one common type with the other promoted inputs. Otherwise it is converted to the type of the
      arithmetic.
    - ``scalars``: it has no last axis, like a log-sum-exp.
    - ``made_by``: if the caller does not give the input, an earlier pass computes it with this reduction, as the output
      of the same name.
    - ``copied``: it is also among the results.
    - ``layouts``: it has the one of these that matches its rank, whatever layout the call names.
    - ``tokens_per_row``: how many of its tokens belong to each row or column. That is several if a row stands for a
      chunk of tokens, and a fraction if the input has one entry for a chunk of rows or columns.
    - ``features``: the names of its last axes. Axes of one name are matched by their labels to the first that has them.
    - ``like_result``: beside q, k and v, it is matched as if it were the result of attention.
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
    """What every reduction defines. With the defaults, it sums its outputs over the columns.

    Each operation has a subclass. ``SoftmaxAttention`` is the one to read first.
    """

    # Names the reduction in records. The part before a dot is the name of its folder in ``operations``.
    kind: ClassVar[str]
    # The outputs, computed or copied from inputs, that a call returns.
    returns: ClassVar[tuple[str, ...]] = ("out",)
    # The other outputs that a file gets.
    also_in_file: ClassVar[tuple[str, ...]] = ()
    # The first field of the state may be accumulated in the memory of the first output.
    accumulates_in_output: ClassVar[bool] = False
    # New results are arrays of the library of the first input, not always of NumPy or CuPy.
    keeps_library: ClassVar[bool] = True
    # Inputs may be patches. If the rows are, the outputs have their grid.
    takes_patches: ClassVar[bool] = False

    @property
    @abstractmethod
    def inputs(self) -> tuple[Input, ...]:
        """The first input gives the rows, and the first along COLUMNS the columns. If none is, a row has one column."""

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
        return tuple(
            replace(output, dtype=problem.compute_dtype) if "float" in output.dtype else output
            for output in problem.result.outputs
        )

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
        for protocol in Ability.__subclasses__():  # without the base class, its members would be ignored
            names = [name for name in vars(protocol) if not name.startswith("_") and name in vars(cls)]
            if names and not issubclass(cls, protocol):
                raise TypeError(f"{cls.__name__} defines {names[0]}, so it needs the base class {protocol.__name__}")

    @property
    def all_inputs(self) -> tuple[Input, ...]:
        """Its inputs, and those of the passes before it."""
        specs: list[Input] = []
        for spec in self.inputs:
            if spec.made_by is not None:
                specs += spec.made_by.all_inputs
        specs += self.inputs
        return tuple({spec.name: spec for spec in specs}.values())

    @property
    def derived_names(self) -> set[str]:
        """The names of the inputs that earlier passes compute."""
        return {spec.name for spec in self.inputs if spec.made_by}

    @property
    def file_arrays(self) -> set[str]:
        """The names of the arrays in its output file, without the coordinates."""
        copied = [spec.name for spec in self.inputs if spec.copied]
        return {*self.returns, *self.also_in_file, *copied}

    def axis_of(self, name: str) -> str | None:
        """Return the axis along which the input ``name`` lies. Undeclared inputs, such as masks, lie like "q"."""
        axes = {spec.name: spec.along for spec in self.inputs}
        return axes[name if name in axes else "q"]

    def without_offset(self) -> Reduction:
        """Return the reduction without the position of its first token, if only its kernels read that parameter.

        Calls that differ only in it, as the steps of a decoder do, then share their checks and their plan.
        """
        return self

    @property
    def parameters(self) -> dict[str, Any]:
        """The fields as JSON has them, without those that ``repr`` omits."""
        values = {field.name: getattr(self, field.name) for field in fields(self) if field.repr}
        return {name: list(value) if isinstance(value, tuple) else value for name, value in values.items()}

    def tokens_per_row(self, name: str) -> int | Fraction:
        """Return how many tokens of the input ``name`` belong to each row or column."""
        return next((spec.tokens_per_row for spec in self.inputs if spec.name == name), 1)

    def row_count(self, tokens: int) -> int:
        """Return the number of rows, if the first input has this many ``tokens``."""
        return ceil_div(tokens, self.inputs[0].tokens_per_row)

    def to_dict(self) -> dict[str, Any]:
        """Return the entry that names the reduction in plans, records and outputs. Attention has no such entry."""
        return {} if self.kind == "attention" else {"reduction": {"kind": self.kind, **self.parameters}}

    @staticmethod
    def from_dict(stored: Mapping[str, Any]) -> Reduction:
        """Return the reduction that ``to_dict`` described; ``stored`` may have other entries. Raises ValueError."""
        entry = stored.get("reduction", {"kind": "attention"})
        match entry:
            case {"kind": str(kind), **parameters}:
                folder = kind.partition(".")[0]
                if folder.isidentifier():
                    package = f"cqsa_arrays.operations.{folder}"
                    if kind not in _KINDS and find_spec(package):
                        preload(f"{package}.reduction")  # registers its kinds
                    values = {
                        str(name): tuple(value) if isinstance(value, list) else value
                        for name, value in parameters.items()
                    }
                    try:
                        return _KINDS[kind](**values)
                    except (KeyError, TypeError):
                        pass
        raise ValueError(f"an unknown reduction: {entry!a:.80}")

    def __str__(self) -> str:
        parameters = [f"{name} {value!s:.60}" for name, value in self.parameters.items() if value is not None]
        return ", ".join([self.kind, *parameters])
