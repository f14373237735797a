"""Random problems on the simulated GPU: any mixture of places, layouts, masks and budgets is exact, within its plan."""

from __future__ import annotations

import re
from dataclasses import dataclass

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.cases.simulated_calls import PLACES, exact
from support.effort import examples
from support.requests import attention_request
from support.simulated_gpu.simulated_cuda import simulated_gpu

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.calls.prepare import prepared
from cqsa_arrays.calls.run import compute
from cqsa_arrays.operations.attention.reduction import SoftmaxAttention, Statistics

RANDOM = examples(80)
TOLERANCE = {"float16": 6e-4, "float32": 1e-6, "float64": 1e-13}


@dataclass(frozen=True)
class RandomProblem:
    """One problem; ``room`` times the least budget is what it gets."""

    shape: tuple[int, int, int, int, int, int]  # batch, key heads, queries, keys, D, Dv
    heads_per_key: int
    dtype: str
    layout: str
    offset: int | None
    places: tuple[str, str, str]
    cover: str
    room: float
    statistics: bool
    seed: int

    def arrays(self) -> list[np.ndarray]:
        batch, heads, queries, keys, dim, value_dim = self.shape
        rng = np.random.default_rng(self.seed)
        shapes = (heads * self.heads_per_key, queries, dim), (heads, keys, dim), (heads, keys, value_dim)
        return [rng.standard_normal((batch, *shape)).astype(self.dtype) for shape in shapes]


@st.composite
def random_problems(draw) -> RandomProblem:
    queries, keys = draw(st.integers(1, 1200)), draw(st.integers(1, 1200))
    sizes = (draw(st.integers(1, 2)), draw(st.integers(1, 4)), queries, keys)
    dims = st.sampled_from([1, 5, 8, 16])
    return RandomProblem(
        (*sizes, draw(dims), draw(dims)),
        draw(st.sampled_from([1, 1, 2, 3])),
        draw(st.sampled_from(["float16", "float32", "float64"])),
        draw(st.sampled_from(["bhnd", "bnhd"])),
        draw(st.one_of(st.none(), st.integers(-queries, keys))),
        tuple(draw(st.sampled_from(sorted(PLACES))) for _ in "qkv"),
        draw(st.sampled_from(["auto", "cqs", "rectangular"])),
        draw(st.sampled_from([1.0, 1.0, 1.3, 2.0, 10.0])),
        draw(st.booleans()),
        draw(st.integers(0, 1 << 20)),
    )


def least_or_any(request: dict) -> int:
    """The smallest budget, or 0 where nothing is taken from the device."""
    try:
        with prepared(attention_request(**request, memory=1)):
            return 0
    except cqsa.BudgetError as error:
        return int(re.search(r"Pass memory=(\d+)", str(error))[1])


@pytest.mark.slow
@given(random_problems())
@RANDOM
def test_any_problem_is_exact_and_within_its_plan(one) -> None:
    arrays = one.arrays()
    with simulated_gpu(one.seed) as gpu:
        physical = [x if one.layout == "bhnd" else np.ascontiguousarray(x.swapaxes(1, 2)) for x in arrays]
        q, k, v = (PLACES[place](x) for place, x in zip(one.places, physical, strict=True))
        request = {
            "q": q, "k": k, "v": v, "layout": one.layout, "device": "cuda", "options": Options(cover=one.cover),
            "mask": None if one.offset is None else cqsa.causal(one.offset),
            "reduction": Statistics() if one.statistics else SoftmaxAttention(),
        }  # fmt: skip
        memory = max(1, int(one.room * least_or_any(request)))
        with prepared(attention_request(**request, memory=memory)) as job:
            assert job.plan.memory_bytes <= memory
            outputs = compute(job)[0]
            # The simulator has no elementwise kernels, so the host finishes a state.
            outputs = {name: np.asarray(array) for name, array in outputs.items()}
            out = cqsa.BlockStatistics(**outputs).output() if one.statistics else outputs["out"]
            assert gpu.peak_bytes == max(job.plan.memory_bytes, 512)  # one unit is the least that is asked for
        found = np.asarray(out)
        if one.layout == "bnhd" and not one.statistics:
            found = found.swapaxes(1, 2)
        expected = exact(arrays[0], *(np.repeat(x, one.heads_per_key, 1) for x in arrays[1:]), one.offset)
        report = cqsa.compare(found.reshape(expected.shape), expected, tolerance=TOLERANCE[one.dtype])
        assert report.passed, report
