"""The device that "auto" chooses for large calls whose data are on the host."""

import numpy as np
import pytest

import cqsa_arrays as cqsa

pytestmark = [pytest.mark.usefixtures("gpu"), pytest.mark.mock_ci]

OPTIONS = cqsa.Options(threads=16)


@pytest.fixture
def small_calls_on_the_gpu():
    """Replace the fixture of this folder, so that the real limits apply."""


def zeros(*shape, dtype="float32"):
    return np.broadcast_to(np.zeros((), dtype), shape)


@pytest.mark.parametrize(("queries", "dim", "device"), [(48, 3, "cuda:0"), (48, 64, "cpu"), (4, 3, "cpu")])
def test_pairs_of_short_vectors_count_for_more_than_their_products(queries, dim, device):
    keys = zeros(1 << 26, dim)
    assert cqsa.plan(zeros(queries, dim), keys, keys, options=OPTIONS).device == device


@pytest.mark.parametrize(("shape", "radius"), [((2896, 2896), 2), ((2896, 2896), 3), ((203, 203, 203), 2)])
def test_patches_that_the_gpu_makes_count_as_their_cells(shape, radius):
    image = zeros(*shape)
    patches = cqsa.patches(image, 3)
    mask = cqsa.grid_window(shape, radius)
    plan = cqsa.plan(patches, patches, cqsa.patches(image, 1), mask=mask, score=cqsa.gaussian(3.0), options=OPTIONS)
    assert plan.device == "cuda:0"


def test_a_wide_result_of_short_16_bit_vectors_keeps_the_accuracy_of_the_cpu():
    keys = zeros(1 << 26, 3, dtype="float16")
    queries = keys[:24]
    assert cqsa.plan(queries, keys, keys, options=OPTIONS).device == "cuda:0"
    plan = cqsa.plan(queries, keys, keys, dtype="float32", options=OPTIONS)
    assert (plan.device, plan.device_reason) == ("cpu", "a GPU would give this result the accuracy of 16 bits")


def test_short_vectors_return_to_the_cpu_if_only_it_can_keep_the_budget():
    keys = zeros(1 << 26, 3)
    queries = keys[:48]
    options = cqsa.Options(threads=1, host_memory="4MiB")
    with pytest.raises(cqsa.BudgetError):
        cqsa.plan(queries, keys, keys, device="cuda:0", options=options)
    plan = cqsa.plan(queries, keys, keys, options=options)
    assert (plan.device, plan.device_reason) == ("cpu", "no plan for the GPU fits the budget")
