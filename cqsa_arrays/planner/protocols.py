"""Further base classes of reductions, each for one ability. See docs/design/add-operation.md."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Self

from ..kernels.cuda.variant import Variant
from ..kernels.cuda.window import WalkedWindow
from ..scoring.attention import Attention
from ..scoring.masking.diagonals import Diagonals
from ..scoring.ranges import Range
from ..scoring.scores.score import Score
from ..scoring.state_layout import Field, State
from ..skipping.tree_pass import TreePass
from ..skipping.verdict import Relevance
from ..storage.base.layout import Layout
from ..storage.sources.inputs import Inputs
from ..system.devices import Gpu
from .kernel import GpuCode, Slots
from .sizes import Residency

if TYPE_CHECKING:
    from .problem import Problem
    from .reduction import Reduction


class Ability:
    """An optional base class of reductions. Its defaults describe the reductions that do not inherit from it."""

    @classmethod
    def of(cls, reduction: Reduction) -> Self:
        """Return ``reduction`` if it has this protocol, and else the defaults."""
        return reduction if isinstance(reduction, cls) else cls()


class Scored(Ability):
    """Adapts the mask and the score of attention, which a reduction with the inputs "q" and "k" takes."""

    # Whether a mask that hides all pairs is treated as a mistake.
    needs_pairs: ClassVar[bool] = True
    # Whether outputs in the type of the arithmetic may stay float32 beside a large bias. Statistics may not.
    may_round_results: ClassVar[bool] = False
    # Whether the outputs are the "scores" and "indices" of keys, among which a key with NaN would come first.
    ranks_keys: ClassVar[bool] = False
    # Whether its CPU kernel can compute sorted points strip by strip, so that these may lie in files.
    takes_strips: ClassVar[bool] = False
    # Whether its first output is a weighted mean, which is undefined for an *empty* row: one without any weight.
    is_mean: ClassVar[bool] = False
    # Whether kernels write NaN for such a row, instead of 0.
    empty_is_nan: ClassVar[bool] = False
    # Whether a GPU keeps the states by which a run counts such rows. The CPU always has them.
    counts_empty_rows: ClassVar[bool] = False

    @property
    def empty_value(self) -> float:
        """The first output of an empty row."""
        return float("nan") if self.empty_is_nan else 0.0

    def with_nan_for_empty_rows(self, *, counts_them: bool = False) -> Reduction:
        """Return the same mean with ``empty_is_nan``. If the run ``counts_them``, its rows get states on a GPU too."""
        raise NotImplementedError

    def oriented(self, problem: Problem) -> Attention:
        """Return the attention of rows over columns. The planner divides and counts the work by its mask."""
        return problem.definition

    @property
    def relevance(self) -> Relevance | None:
        """Which pairs matter to its results, so that the others may be skipped; None: all."""
        return None

    @property
    def has_window_kernels(self) -> bool:
        """Whether the operation has special kernels for windows in a grid."""
        return False

    def window_obstacle(self, problem: Problem, *, gpu: bool) -> str:
        """Say why such a kernel does not compute a mask that has a window in a grid; "" if it does."""
        return "this operation has no kernel for windows"

    def needs_float64(self, inputs: Inputs, score: Score, *, is_masked: bool) -> bool:
        """Whether the values of q and k need float64. Raises ArgumentError if even that is too narrow."""
        return False


class Compiled(Ability):
    """Has a vector kernel for the CPU, and perhaps a Numba kernel to fall back on."""

    cpu_kernels: ClassVar[tuple[str, ...]] = ()
    uses_numba: ClassVar[bool] = False
    # The rows that keep a thread busy, for estimates of time.
    item_rows: ClassVar[int] = 768
    # Whether its runs measure the speed of the processor, for the estimates of all reductions.
    calibrates: ClassVar[bool] = False

    def require_vector_kernel(self, problem: Problem) -> None:
        """Raise KernelError unless the vector kernel compiles and passes its self-test."""
        raise NotImplementedError

    def diagonals(self, problem: Problem) -> Diagonals | None:
        """Return the diagonals of the mask, if the kernel runs along them."""
        return None

    def with_numba(self) -> Reduction:
        """Return the same reduction with the Numba kernel."""
        raise NotImplementedError

    def host_step(self, problem: Problem, sizes: Residency, plan_bytes: int) -> Any:
        """Return a ``WholeKernel`` for this plan of one step, or None. One that ``replaces_passes`` runs alone."""
        return None

    def tree_step(self, first: TreePass, problem: Problem) -> Any:
        """Return the ``WholeKernel`` that searches trees in memory, for a reduction that ``ranks_keys``."""
        raise NotImplementedError


class OnGpu(Ability):
    """Has a kernel for a GPU."""

    # Whether the CPU needs longer for each element than a copy to a GPU does, however few the operations are.
    is_slow_on_cpu: ClassVar[bool] = False

    def gpu_code(self, problem: Problem, sizes: Residency, gpu: Gpu) -> GpuCode | Variant:
        """Describe the kernel for ``gpu``, without importing CuPy."""
        raise NotImplementedError

    def device_kernel(self, problem: Problem, sizes: Residency, slots_of: Slots) -> Any:
        """Return the ``engine.cuda.kernel.QueuedKernel`` for the current GPU."""
        raise NotImplementedError

    def walked_window(self, problem: Problem) -> WalkedWindow | None:
        """Return the mask, if the kernel walks a window in a grid for each row. It then needs no bounds or tiles."""
        return None

    def table_bytes(self, problem: Problem, sizes: Residency) -> int:
        """Estimate the tables that the host lists and uploads for a group of heads, if one step has all its rows."""
        return 0

    @property
    def uses_cublas(self) -> bool:
        """Whether the kernel multiplies with cuBLAS, which an installation may lack."""
        return False

    def finishes_in_one_launch(self, problem: Problem) -> bool:
        """Whether a launch that has all columns of its rows writes the only output, and needs no state."""
        return False


class StateOutputs(Ability):
    """Has outputs that are copied from the state, and need no buffers."""

    # The outputs are the fields of the state as they are. Such a reduction has no output file.
    returns_state: ClassVar[bool] = False
    # A field of the state that the kernel of a GPU may overwrite with the only output.
    finishes_in_field: ClassVar[str | None] = None


class Blocked(Ability):
    """Computes fixed blocks of rows, each of which has one column at most.

    The layers and linear attention work this way.
    """

    # The blocks in a chunk, unless there are more threads.
    chunk_blocks: ClassVar[int] = 16
    # Whether it has no columns, and its host kernel is a ``QueueingKernel``.
    queues_parts: ClassVar[bool] = False
    # Whether it calls a function of the user, so that even one part may take long.
    has_unknown_cost: ClassVar[bool] = False

    def block_rows(self, problem: Problem, *, gpu: bool) -> int | None:
        """Return the rows of a block, of all heads together. Parts are cut only between blocks."""
        return None

    def resident_scratch_bytes(self, problem: Problem) -> int:
        """Return the scratch for rows that are already on a GPU. A whole call adds it to its workspace limit."""
        return 0

    @property
    def tile_rows(self) -> int | None:
        """Chunks and parts begin at multiples of this many rows and columns. None leaves that to the device."""
        return None


class Reshaping(Ability):
    """Has outputs with other axes than its first input, as a layer that splits heads does."""

    # The name of a last axis that no input has.
    new_axis: ClassVar[str] = "rank"

    @property
    def mixed_heads(self) -> int | None:
        """The number of heads of the outputs, if each depends on all heads of the inputs. Blocks then have them all."""
        return None

    def result_layout(self, layout: Layout) -> Layout:
        """Return the layout of the outputs for that of the first input."""
        return layout.of_result


class Fusing(Ability):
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


class Verified(Ability):
    """Tells ``verify`` and ``compare`` what they need besides the reference."""

    # The common name of several reductions that store the same results, each beside its own statistics.
    operation: ClassVar[str | None] = None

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
