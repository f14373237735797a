"""Repeats the launches of a whole call with new addresses, instead of choosing kernels and packing their arguments."""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple

from ...kernels.cuda.recording import Recording, record
from ...kernels.cuda.uploads import keep_until_copied
from ...planner.whole_plan import WholeKernel
from .self_test import are_still_cleared, cleared_kernels

# Recordings keep their arguments and tables on the host. The large ones share a limit, and the oldest give way.
MAX_SMALL_BYTES = 16 << 10
MAX_LARGE_BYTES = 64 << 20
_LARGE: list[weakref.ref[Replayer]] = []


class _Kept(NamedTuple):
    recording: Recording
    cleared_kernels: frozenset[object]  # those that had passed their self-tests


class Replayer:
    """Runs a ``kernel`` on the current GPU. It records the second run: many kernels, as in decoding, have only one.

    The recording may take ``max_bytes`` on the host.
    """

    def __init__(self, kernel: WholeKernel, max_bytes: int) -> None:
        self._kernel = kernel
        self._max_bytes = min(max_bytes, MAX_LARGE_BYTES)
        self._has_run = False
        self._kept: _Kept | None = None

    def run(self, inputs: Mapping[str, Any], outputs: Mapping[str, Any]) -> None:
        arrays = [*inputs.values(), *outputs.values()]
        kept = self._kept  # read once, because another thread may replace it
        if kept is not None and kept.recording.suits(arrays) and are_still_cleared(kept.cleared_kernels):
            try:
                kept.recording.replay(arrays)
            finally:
                if kept.recording.has_uploads:
                    keep_until_copied(kept.recording, kept.recording.size_bytes)
        elif self._has_run:
            self._keep(record(partial(self._kernel.run, inputs, outputs), arrays))
        else:
            self._kernel.run(inputs, outputs)
            self._has_run = True

    def _keep(self, recording: Recording | None) -> None:
        if recording is not None:
            recording = recording.with_staged_uploads(self._max_bytes)
        if recording is None:
            return
        self._kept = _Kept(recording, cleared_kernels())
        if recording.size_bytes <= MAX_SMALL_BYTES:
            return
        others = [reference() for reference in reversed(_LARGE)]
        newest_first = [self, *(other for other in others if other is not None and other is not self)]
        keeping = []
        total_bytes = 0
        for replayer in newest_first:
            kept = replayer._kept
            total_bytes += 0 if kept is None else kept.recording.size_bytes
            if total_bytes <= MAX_LARGE_BYTES:
                keeping.append(weakref.ref(replayer))
            else:
                replayer._kept = None
        _LARGE[:] = reversed(keeping)
