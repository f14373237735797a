"""The device that "auto" chooses for large calls whose data are on the host."""

import numpy as np
import pytest

import cqsa_arrays as cqsa

pytestmark = [pytest.mark.usefixtures("gpu"), pytest.mark.mock_ci]

OPTIONS = cqsa.Options(threads=16)


@pytest.fixture
def small_calls_on_the_gpu():
    """Replace the fixture of this folder, so that the real limits apply."""


def zeros(*shape):
    return np.broadcast_to(np.float32(0), shape)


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
