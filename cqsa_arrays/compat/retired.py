"""Released functions and classes that the package no longer uses, built on their successors; see ``moved.NAMES``."""
# ruff: noqa: D103

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from operator import methodcaller
from typing import Any

import numpy as np

from ..calls.request import Request
from ..calls.run import run_call
from ..durable import SavedJob, SavedLane, Setup, Stop, run_durable
from ..engine import RunReport
from ..planner import Group, Plan, Problem
from ..planner.memory_table import OUTPUT_PIECE_BYTES
from ..planner.reduction import Reduction
from ..scoring.block_statistics import BlockStatistics
from ..scoring.ranges import Range
from ..storage import Layout, LazyArray, Output, OutputFile, Shape4, TokenSource, as_source

_ARGUMENTS = "q k v causal mask scale softcap score bias layout memory device dtype out options"
run_request_directly = run_call
mask_to_dict = methodcaller("to_dict")


def run_directly(kind: str, *arguments: Any, **named: Any) -> tuple[Any, ...]:
    named |= dict(zip(_ARGUMENTS.split(), arguments, strict=False))
    reduction = Reduction.from_dict({"reduction": {"kind": kind}})
    results = run_call(Request(reduction=reduction, **named))
    return tuple(results.values())


def attend(setup: Setup, stop: Stop) -> RunReport:
    return run_durable(setup, stop).report


def read_saved(out: str, plan_of: Callable[[Any], Plan], stack: ExitStack) -> list[SavedLane]:
    job = SavedJob.of(out, plan_of)
    return [job.lane(number) for number in range(job.plan.lanes)]


def output_piece_rows(problem: Problem, heads: int) -> int:
    return max(1, OUTPUT_PIECE_BYTES // (heads * problem.state.fields[0].row_bytes))


def output_staging_bytes(shape: Shape4, dtype: np.dtype, layout: Layout) -> int:
    return Output("out", shape, dtype, layout).staging_bytes


@dataclass(frozen=True, slots=True)
class NewDataset:
    """An ``Output`` of physical ``shape``."""

    name: str
    shape: tuple[int, ...]
    dtype: np.dtype
    attributes: dict[str, Any] = field(default_factory=dict)
    dimensions: tuple[str, ...] = ()

    @property
    def nbytes(self) -> int:
        return self.output.size_bytes

    @property
    def output(self) -> Output:
        layout = Layout(self.attributes.get("layout", "bhnd"[-len(self.shape) :]))
        name = self.name.removeprefix("/")
        shape = layout.logical_shape(self.shape)
        return Output(name, shape, self.dtype, layout, self.dimensions, attributes=self.attributes)


class PartFile(OutputFile):
    """An ``OutputFile`` of ``NewDataset``s."""

    @classmethod
    def create(cls, path: str, datasets: Any, **named: Any) -> Any:  # type: ignore[override]
        return super().create(path, [dataset.output for dataset in datasets], **named)

    @classmethod
    def reopen(cls, path: str, datasets: Any, *arguments: Any, **named: Any) -> Any:  # type: ignore[override]
        return super().reopen(path, [dataset.output for dataset in datasets], *arguments, **named)


def ComputedPairs(shape: Shape4, shown: Callable[[int, int, Range], np.ndarray], description: str) -> TokenSource:
    def read(key: tuple[slice, ...]) -> np.ndarray:
        batches, heads, rows = (range(length)[part] for length, part in zip(shape[:3], key, strict=False))
        blocks = [[shown(batch, head, Range(rows.start, rows.stop)) for head in heads] for batch in batches]
        return np.array(blocks)[..., key[3]]

    return as_source(LazyArray(shape, np.dtype(bool), read), "mask")


class StatisticsResults:
    """Keeps the statistics of all rows: acc (B, H, Nq, Dv), m and l (B, H, Nq)."""

    def __init__(self, shape: tuple[int, int, int], value_dim: int, dtype: str, xp: Any = np) -> None:
        self.statistics = BlockStatistics.empty(shape, value_dim, np.dtype(dtype), xp)
        self.accumulator = self.statistics.acc

    def take(self, group: Group, rows: Range, state: BlockStatistics, *, in_place: bool) -> None:
        part = (group.batch.slice, group.query_heads.slice, rows.slice)
        self.statistics.acc[part] = state.acc
        self.statistics.m[part] = state.m
        self.statistics.l[part] = state.l
        self.statistics.acc[part][state.saw_no_key] = 0

    def close(self) -> None:
        pass
