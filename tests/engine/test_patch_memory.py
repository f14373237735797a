"""The threads that make patches stay within the memory that their plan states."""

import os

import h5py
import numpy as np
import pytest
from support.fresh_process import in_fresh_process
from support.peak import added_by, cache_kernels

import cqsa_arrays as cqsa


def denoise(function, name, out):
    rows = cqsa.patches(name, 3, dtype="float32")
    values = cqsa.patches(name, 1, dtype="float32")
    call = {"score": cqsa.gaussian(300), "mask": cqsa.grid_window(rows.grid, 1), "device": "cpu"}
    return function(rows, rows, values, out=out, memory="200MiB", options=cqsa.Options(threads=8), **call)


def plan_and_peak(folder):
    os.chdir(folder)
    denoise(cqsa.attention, "scan.h5:/small", "warm-up.h5")
    plan = denoise(cqsa.plan, "scan.h5:/large", "out.h5")
    peak_bytes = added_by(denoise, cqsa.attention, "scan.h5:/large", "out.h5")
    return plan.chosen.residency.patch_threads, plan.memory_bytes, peak_bytes


@pytest.mark.slow
@pytest.mark.parametrize("storage", [{}, {"chunks": (16, 64, 64), "compression": "gzip"}])
def test_the_peak_is_within_the_plan(storage, tmp_path):
    volume = np.random.default_rng(0).integers(0, 1000, (48, 256, 256), "u2")
    with h5py.File(tmp_path / "scan.h5", "w") as file:
        file.create_dataset("large", data=volume, **storage)
        file.create_dataset("small", data=volume[:16, :64, :64], **storage)
    cache_kernels()
    denoise(cqsa.attention, f"{tmp_path / 'scan.h5'}:/small", tmp_path / "compiles.h5")
    threads, planned_bytes, peak_bytes = in_fresh_process(plan_and_peak, tmp_path, steady_heap=False)
    assert threads > 2
    assert peak_bytes <= planned_bytes
