"""What the engine passes to the kernel of a reduction, and what a plan knows of that kernel."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from typing import Any, Protocol, runtime_checkable

from ..kernels.base import KeyBlock, RowsDone, StoredBlock
from ..scoring.attention import Attention
from ..scoring.ranges import Range
from ..scoring.state_layout import State
from ..storage.sources.inputs import MASKS
from .groups import Group

# Returns the slots of a buffer of ``Reduction.workspace``, by its name.
Slots = Callable[[str], Sequence[Any]]
# The kernels of the CPU.
VECTOR = "vector"
NUMBA = "numba"
# In the ``arithmetic`` of a plan, this marks the kernel that a GPU uses because the specialised one does not work.
GENERAL = "general-"


@dataclass(frozen=True, slots=True)
class InputBlock:
    """Some tokens of the inputs along one axis. Arrays are (batch, heads, tokens, dim), with contiguous vectors.

    Masks and biases come with the queries. Their last axis begins at ``first_key``, unless it is broadcast.
    """

    tokens: Range
    arrays: Mapping[str, Any]
    first_key: int = 0

    def __getitem__(self, name: str) -> Any:
        return self.arrays[name]

    @property
    def masks(self) -> list[Any]:
        """The boolean arrays of the mask in the order of their numbers, if the queries lie along this axis."""
        return [self.arrays[name] for name in MASKS if name in self.arrays]

    @property
    def key_block(self) -> KeyBlock:
        """The block's keys and values. If there are no values, their vectors have no elements."""
        return KeyBlock(self.tokens.start, self["k"], self.arrays.get("v", self["k"][..., :0]))

    def part(self, tokens: Range, tokens_per_row: Callable[[str], int | Fraction] = lambda name: 1) -> InputBlock:
        """Return the block of some of its ``tokens``. An axis of length 1 is broadcast, and stays."""
        if tokens == self.tokens:
            return self
        arrays = {}
        for name, array in self.arrays.items():
            factor = tokens_per_row(name)
            index = tokens.scaled(factor).within(self.tokens.scaled(factor))
            arrays[name] = array[:, :, index] if array.shape[2] > 1 else array
        return InputBlock(tokens, arrays, self.first_key)

    def of_heads(self, batch: slice, heads: slice) -> InputBlock:
        """Return the block of some batch entries and heads. An axis of length 1 is broadcast, and stays."""
        arrays = {}
        for name, array in self.arrays.items():
            entries = array[batch] if len(array) > 1 else array
            arrays[name] = entries[:, heads] if entries.shape[1] > 1 else entries
        return InputBlock(self.tokens, arrays, self.first_key)


@dataclass(frozen=True, slots=True)
class Part:
    """The work of one call of a kernel: some ``rows`` of a group of heads against blocks of ``columns``.

    ``attention`` is that of the group. The kernel calls ``done(rows, heads)``, from any thread, when that many heads
    have finished some rows. On the CPU, floats have the type of the arithmetic; on a GPU they are as stored.
    """

    group: Group
    rows: InputBlock
    columns: Sequence[InputBlock]  # in token order
    whole: Mapping[str, Any]
    attention: Attention
    done: RowsDone

    def report(self, rows: Range) -> None:
        """Say that all heads have finished some ``rows``."""
        self.done(rows, len(self.group.batch) * len(self.group.query_heads))


class PartCutShort(Exception):
    """A kernel on the CPU has finished and reported only the first ``rows`` of a part, which took too long.

    It will overwrite the states of the others when they come again.
    """

    def __init__(self, rows: int) -> None:
        super().__init__(rows)
        self.rows = rows


class HostKernel(Protocol):
    """Computes a reduction on the CPU. For a GPU see ``engine.cuda.kernel.QueuedKernel``.

    A reduction's ``host_kernel`` returns it.
    """

    def accumulate(self, part: Part, state: State) -> None:
        """Merge ``part`` into the ``state`` of its rows. The bits of a row must not depend on where parts are cut."""

    def close(self) -> None:
        """Stop the threads."""


class QueueingKernel(HostKernel, Protocol):
    """A ``HostKernel`` whose threads go from one part to the next without the caller."""

    def submit(self, part: Part, state: State) -> Callable[[], None]:
        """Start what ``accumulate`` does. Return a function that waits for its end, and raises its error."""


@runtime_checkable
class StreamingKernel(Protocol):
    """A ``HostKernel`` that can read the columns of few rows itself."""

    def accumulate_stored(self, part: Part, stored: Mapping[str, StoredBlock], state: State) -> bool:
        """Do what ``accumulate`` does, with the same bits, or change nothing and return False.

        The only block of columns was not read. ``stored`` has a run for each of its heads.
        """


@dataclass(frozen=True, slots=True)
class GpuCode:
    """What plans know of a CUDA kernel that was never timed. It counts as the ``similar`` kernel of attention."""

    source: str
    description: str
    similar: str
    block_rows: int
    work: float = 1.0  # operations of the kernel for each operation of the problem
    key_parts: int = 1  # thread blocks that may share the keys of a row
    pair_bytes: float = 0  # GPU memory that a pair reads and writes, if that may take longer than its arithmetic
    resident_blocks: int = 1  # thread blocks that keep one multiprocessor busy

    def __str__(self) -> str:
        return self.description
