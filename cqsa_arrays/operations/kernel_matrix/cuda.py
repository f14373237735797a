"""Products of a kernel matrix by the CUDA kernels of attention."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import cupy

from ...engine.cuda.kernel import DeviceState
from ..attention.cuda import DeviceAttention


class DeviceProduct(DeviceAttention):
    """The device kernel of attention, whose rows end as ``acc * exp(m)``."""

    def finalize(self, state: DeviceState, outputs: Mapping[str, Any]) -> None:
        out = outputs["out"]
        if state.fresh:  # the rows have seen no key
            out[...] = 0
            return
        # Both steps write to ``out``, because the plan has no room for a temporary array.
        cupy.exp(state.fields["m"][..., None], out=out)
        out *= state.fields["acc"]
