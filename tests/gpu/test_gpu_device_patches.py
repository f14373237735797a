"""Patches that a GPU makes from boxes of cells have the bits of those that the host makes."""

import numpy as np
import pytest
from support.cases.device_patch_cases import (
    check_job,
    check_random_slots,
    check_resumed_job,
    check_sliding_job,
    random_job,
)
from support.cases.gpu_cases import sized

pytestmark = pytest.mark.usefixtures("gpu", "no_race", "folder", "no_thread_is_left")


@pytest.mark.parametrize("seed", range(3))
def test_slots_have_the_bytes_of_the_host(seed):
    reached = check_random_slots(seed, sized(100, 15))
    assert min(reached.values()) >= 1, reached


@pytest.mark.mock_ci  # CuPy compiles its copy for each rank and size of elements
def test_slots_of_images_have_the_bytes_of_the_host():
    reached = check_random_slots(0, 15, max_rank=2, row_types=["float32"])
    assert min(reached.values()) >= 1, reached


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.mock_ci(cases="1")
def test_resumed_jobs_keep_their_bits(seed):
    grid = [(1000,), (30, 33), (9, 10, 11), (31, 32)][seed]
    row_type = ["float64", "float32", "float32", "float16"][seed]
    job = random_job(np.random.default_rng(seed), grid, lanes=1 + seed % 2, row_type=row_type)
    check_resumed_job(job, 4096)


def test_a_sliding_job_keeps_its_bits():
    check_sliding_job(0, 4096)


@pytest.mark.usefixtures("two_gpus")
def test_each_gpu_has_its_own_box():
    check_job(random_job(np.random.default_rng(0), (30, 33), lanes=2, device=["cuda:0", "cuda:1"]), 2048)
