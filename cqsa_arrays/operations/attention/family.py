"""The ``FamilyKernel`` of attention: ``HostWhole``, with its choices and constant fields prepared."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import numpy as np

from ...kernels.cpu import self_test
from ...kernels.cpu.codegen.rows import FEW_KEYS
from ...kernels.cpu.descriptor import Form
from ...kernels.cpu.driver import PreparedLaunch
from ...planner.whole_plan import MAX_PREPARED_LAUNCHES
from ...scoring.attention import Attention
from ...scoring.masking.base import Mask
from .cpu import HostWhole, cleared_state, launch_choices


class AttentionFamily:
    """Computes the members of a family like ``largest``. ``takes_mask`` is that of the reduction."""

    def __init__(self, largest: HostWhole, takes_mask: Callable[[Mask, tuple[int, ...]], bool]) -> None:
        self.takes_mask = takes_mask
        self._threads = largest.threads
        self._needs_panels = largest.needs_panels
        self._empty_value = largest.empty_value
        # By all that ``launch_choices`` and ``Form`` read, and that differs between members.
        self._launches: dict[tuple[int, bool, bool], PreparedLaunch] = {}

    def has_moderate_points(self, inputs: Mapping[str, np.ndarray]) -> bool:
        return True

    def run(self, attention: Attention, inputs: Mapping[str, np.ndarray], outputs: Mapping[str, np.ndarray]) -> bool:
        q = inputs["q"]
        k = inputs["k"]
        v = inputs["v"] if "v" in inputs else k[..., :0]
        bias = inputs.get("bias")
        booleans = inputs.get("mask1")
        kind = q.shape[2], k.shape[2] <= FEW_KEYS, attention.mask.by_head
        launch = self._launches.get(kind)
        if launch is None:
            pairs = bias is not None, booleans is not None
            choices = launch_choices(q, v, attention, *pairs, self._needs_panels)
            launch = PreparedLaunch(Form(q, 0, v, attention, *pairs, *choices), self._threads, self._empty_value)
            if len(self._launches) >= MAX_PREPARED_LAUNCHES:
                self._launches.clear()
            self._launches[kind] = launch
        form = launch.form
        self_test.require_self_test(form.dtype, form.by_rows, form.variant)

        if "out" in outputs:
            launch.run(q, k, v, attention, bias, booleans, (outputs["out"], None, None))
        elif "lse" in outputs:
            launch.run(q, k, v, attention, bias, booleans, (q[..., :0], outputs["lse"][..., 0], None))
        else:
            state = cleared_state({"acc": outputs["acc"], "m": outputs["m"][..., 0], "l": outputs["l"][..., 0]})
            launch.run(q, k, v, attention, bias, booleans, (state["acc"], state["m"], state["l"]))
        return True
