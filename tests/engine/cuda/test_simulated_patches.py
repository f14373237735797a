"""Patches that the simulated GPU makes are those of the host, in whatever order its streams run."""

import numpy as np
import pytest
from support.cases.device_patch_cases import (
    check_job,
    check_random_slots,
    check_resumed_job,
    check_sliding_job,
    random_job,
)
from support.simulated_gpu.simulated_cuda import simulated_gpu


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("seed", range(3))
def test_slots_have_the_bytes_of_the_host(seed):
    with simulated_gpu(seed):
        reached = check_random_slots(seed, 60)
    assert min(reached.values()) >= 5, reached


@pytest.mark.parametrize(("seed", "grid"), [(0, (900,)), (1, (30, 31)), (2, (9, 10, 10))])
def test_resumed_jobs_keep_their_bits(seed, grid):
    with simulated_gpu(seed):
        check_resumed_job(random_job(np.random.default_rng(seed), grid, lanes=1 + seed % 2), 4096)


@pytest.mark.parametrize("seed", range(2))
def test_sliding_jobs_keep_their_bits(seed):
    with simulated_gpu(seed):
        check_sliding_job(seed, 4096)


@pytest.mark.parametrize("seed", range(2))
def test_each_gpu_has_its_own_box(seed):
    with simulated_gpu(seed) as simulator:
        simulator.devices = 2
        check_job(random_job(np.random.default_rng(seed), (30, 31), lanes=2, device=["cuda:0", "cuda:1"]), 2048)
