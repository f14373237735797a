"""Attention of arrays in memory as one call of the CPU kernel, which needs no plan and no state."""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import Context
from dataclasses import dataclass
from typing import Any

import numpy as np

from ...planner.problem import visible_pairs
from ...scoring.attention import Attention
from ...scoring.masking.base import Mask
from ...scoring.masking.condition import intervals_of
from ...scoring.masking.head_masks import HeadMasks
from ...scoring.masking.intervals import Causal, Full, Layers, Pieces, Window
from ...storage import copy_elements
from ...system.forks import preload

# The kernel's threads keep their scratch after the call. For longer vectors it has many megabytes.
MAX_DIM = 1024
# Other masks take memory for the bounds of each row.
TABULATED_MASKS = frozenset((Full, Causal, Window, Pieces, Layers, HeadMasks))


@dataclass(slots=True)
class HostWhole:
    """The ``WholeKernel`` of attention on the CPU."""

    attention: Attention
    threads: int
    needs_panels: bool
    size_bytes: int

    def run(self, inputs: Mapping[str, Any], outputs: Mapping[str, Any]) -> None:
        q, out, lse, normalizer = inputs["q"], outputs.get("out"), outputs.get("lse"), outputs.get("l")
        given: Any = lse if out is None else out
        if normalizer is not None:
            out, lse = outputs.get("acc"), outputs["m"]
            for name, array in outputs.items():
                array.fill(-np.inf if name == "m" else 0)
        elif given.dtype != q.dtype or not given.flags.aligned:
            self.run(inputs, computed := {name: np.empty(given.shape, q.dtype) for name in outputs})
            Context().run(copy_elements, given, *computed.values())  # as in the engine, without np.errstate
            return
        preload("cqsa_arrays.kernels.cpu.in_memory").attend(
            q, inputs["k"], inputs.get("v"), self.attention, out, lse, threads=self.threads, bias=inputs.get("bias"),
            booleans=inputs.get("mask1"), normalizer=normalizer, needs_panels=self.needs_panels,
        )  # fmt: skip


def shows_pairs(mask: Mask, shape: tuple[int, ...], keys: int) -> bool:
    """Whether queries of ``shape`` see any key. Usually the very first does, which saves counting the pairs."""
    if type(mask) is Full:
        return True
    layer: Any = intervals_of(mask).of(0, 0).layers[0]
    if type(layer) is Pieces:
        _, low, _, high, _ = layer.table[:, layer.table[0].searchsorted(0, "right") - 1].tolist()
    else:
        low, high = layer.low.at, layer.high.at
    return max(low, 0) < min(high, keys) or visible_pairs(mask, *shape[:3], keys) > 0
