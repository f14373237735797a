"""The budget is kept: measured resident memory of whole jobs in fresh processes, against the budget and the plan."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy
from support.fresh_process import in_fresh_process
from support.peak import cache_kernels, measure

from cqsa_arrays.storage import InputSpec, make_inputs

THREADS = 2
MIB = 1 << 20
# How far below the bound a peak may stay: 5 %, or this where a budget is small beside the process's own pages.
SLACK_BYTES = 12 * MIB

pytestmark = pytest.mark.skipif(not Path("/proc/self/clear_refs").exists(), reason="needs /proc to measure peaks")


@dataclass(frozen=True, slots=True)
class Job:
    """An input file, a budget and a cover; ``budget`` "1/5" is a share of the file."""

    name: str
    inputs: InputSpec
    budget: str
    cover: str = "auto"

    @property
    def file_bytes(self) -> int:
        itemsize = {"float16": 2, "bfloat16": 2, "float32": 4, "float64": 8}[self.inputs.dtype]
        return itemsize * sum(b * h * n * d for b, h, n, d in self.inputs.shapes.values())

    @property
    def budget_bytes(self) -> int:
        share, _, of = self.budget.partition("/")
        return self.file_bytes * int(share) // int(of) if of else int(share) * MIB


def job(name: str, budget: str, cover: str = "auto", **inputs: object) -> Job:
    return Job(name, InputSpec(**inputs), budget, cover)


def _zarr(path: Path, array: np.ndarray) -> None:
    """Write ``array`` in compressed chunks that are large beside the budget."""
    import zarr

    zarr.create_array(path, shape=array.shape, chunks=(2, 8192, 64), dtype=array.dtype)[:] = array


# How a file is written, and the budget in MiB: the libraries of some formats need memory of their own.
FORMATS = {
    "in.npy": (np.save, 12),
    "in.safetensors": (lambda path, array: safetensors.numpy.save_file(dict.fromkeys("qkv", array), path), 12),
    "in.zarr": (_zarr, 64),
}
# Every dtype, layout and kind of storage; each cover with and without conversion; budgets that bind and that do not.
JOBS = [
    job("float32, a fifth, cqs", "1/5", "cqs", tokens=5_000, heads=12),
    job("float32, a fifth, rectangular", "1/5", "rectangular", tokens=5_000, heads=12),
    job("float32, states on disk", "8", "cqs", tokens=45_000, key_tokens=1500, head_dim=32, value_dim=64),
    job("float32, room for everything", "256", tokens=6_000, heads=4),
    job("float32, many keys at once", "256", "cqs", tokens=200, key_tokens=130_000, head_dim=128),
    job("float32, nd layout", "2/3", tokens=12_000, head_dim=96, layout="nd"),
    job("float16 bnhd, two fifths", "2/5", tokens=2_000, heads=32, dtype="float16", layout="bnhd"),
    job("bfloat16", "10", "rectangular", tokens=8_000, heads=4, dtype="bfloat16"),
    job("bfloat16 nhd, cqs", "24", "cqs", tokens=6_000, heads=4, dtype="bfloat16", layout="nhd"),
    job("float64, D 128, states on disk", "13", "cqs", tokens=6_000, head_dim=128, dtype="float64"),
    job("float32 gzip", "14", "cqs", tokens=5_000, heads=4, chunk_tokens=1000, compression="gzip"),
    job("float16 gzip bnhd", "20", tokens=5_000, heads=8, dtype="float16", layout="bnhd", chunk_tokens=500,
        compression="gzip"),
    job("float32, one token a chunk", "8", tokens=4_000, head_dim=16, chunk_tokens=1),
]  # fmt: skip


def _peak(folder: Path, source: str, budget_bytes: int, cover: str) -> dict[str, int]:
    """Run a job in a fresh process; return its plan, budget and peak in bytes, which must be in that order."""
    cache_kernels()
    paths = str(folder / source), str(folder / "out.h5")
    found = in_fresh_process(measure, *paths, budget_bytes, cover, THREADS, steady_heap=False)
    assert found["peak"] <= found["plan"] <= found["budget"] == budget_bytes
    return found


@pytest.mark.parametrize(
    "one", [JOBS[0], *(pytest.param(one, marks=pytest.mark.slow) for one in JOBS[1:])], ids=lambda one: one.name
)
def test_peak_stays_in_the_budget_and_near_the_plan(one, tmp_path):
    make_inputs(tmp_path / "in.h5", one.inputs)
    found = _peak(tmp_path, "in.h5", one.budget_bytes, one.cover)
    print(json.dumps({"name": one.name, "file": one.file_bytes, **found}))
    assert found["states_on_disk"] == ("on disk" in one.name)
    assert found["plan"] - found["peak"] <= max(0.05 * found["peak"], SLACK_BYTES)


@pytest.mark.slow
@pytest.mark.parametrize("name", FORMATS)
def test_peaks_of_other_formats_stay_in_the_budget(name, tmp_path):
    write, budget = FORMATS[name]
    write(tmp_path / name, np.random.default_rng(0).standard_normal((4, 12_000, 64), "f4"))
    _peak(tmp_path, name, budget * MIB, "auto")
