"""The kernel of a ``BlockReduction`` on a GPU."""

from __future__ import annotations

import cupy

from ..engine.cuda.kernel import QueuedKernel
from ..planner import Problem
from ..planner.reduction import Part, Slots
from ..planner.sizes import Residency
from ..scoring.state_layout import State, rows_of_state
from ..system.cupy_internals import without_tf32
from .blocks import BlockReduction
from .scratch import Scratch


class DeviceBlocks(QueuedKernel):
    """Computes one block after the other."""

    is_serial = True

    def __init__(self, reduction: BlockReduction, problem: Problem, sizes: Residency, slots_of: Slots) -> None:
        super().__init__(problem)
        self._reduction, self._tokens = reduction, sizes.block_tokens(reduction.block_rows(problem, gpu=True))
        self._memory = slots_of("scratch")[0]

    def launch(self, part: Part, state: State) -> None:
        with without_tf32():
            for tokens in part.rows.tokens.split(self._tokens):
                own = rows_of_state(state, tokens.within(part.rows.tokens))
                scratch = Scratch(cupy, self._memory, self.problem.compute_dtype)
                self._reduction.compute(part.rows.part(tokens), part.whole, own, scratch)
