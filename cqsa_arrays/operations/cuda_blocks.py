"""The kernel of a ``BlockReduction`` on a GPU."""

from __future__ import annotations

from typing import Any

import cupy

from ..engine.cuda.kernel import CupyKernel
from ..planner import Problem
from ..planner.reduction import Part, Slots
from ..planner.sizes import Residency
from ..scoring.state_layout import State, rows_of_state
from .blocks import BlockReduction
from .scratch import Scratch


class DeviceBlocks(CupyKernel):
    """Computes one block after the other."""

    def __init__(self, reduction: BlockReduction, problem: Problem, sizes: Residency, slots_of: Slots) -> None:
        super().__init__(problem)
        self._reduction, self._tokens = reduction, sizes.block_tokens(reduction.block_rows(problem, gpu=True))
        self._memory, self._kept = (
            slots_of("scratch")[0],
            Scratch(cupy, slots_of("constants")[0], problem.compute_dtype),
        )
        self._whole: dict[str, Any] = {}

    def launch(self, part: Part, state: State) -> None:
        dtype = self.problem.compute_dtype
        if not self._whole:
            self._whole = {name: a if a.dtype == dtype else self._kept.contiguous(a) for name, a in part.whole.items()}
            for name, table in self._reduction.constants(self.problem).items():
                self._whole[name] = self._kept.empty(*table.shape, dtype=table.dtype.name)
                self._whole[name].set(table)
        for tokens in part.rows.tokens.split(self._tokens):
            own = rows_of_state(state, tokens.within(part.rows.tokens))
            self._reduction.compute(part.rows.part(tokens), self._whole, own, Scratch(cupy, self._memory, dtype))
