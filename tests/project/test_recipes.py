"""The guide's recipe for periodic boxes is right in other boxes than the one that it shows."""

import itertools
import re
from pathlib import Path

import numpy as np
import pytest
from scipy.spatial import cKDTree

import cqsa_arrays as cqsa

PAGE = Path(__file__).parents[2] / "docs/guide/kernel-regression.md"
REACH = 0.45


def epanechnikov(squared_distance):
    return np.log(np.maximum(1 - squared_distance / REACH**2, 0))


@pytest.mark.parametrize("dimensions", [1, 2, 3, 4])
def test_periodic_copies_fill_faces_edges_and_corners(dimensions: int) -> None:
    [source] = re.findall(r"^def with_copies.*?(?=^```)", PAGE.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)
    recipe = {"np": np}
    exec(source, recipe)
    box = np.array([1.5, 1.0, 2.0, 1.25])[:dimensions]
    corners = np.array(list(itertools.product([0, 0.99], repeat=dimensions)))
    points = box * np.concatenate([corners, np.random.default_rng(0).random((300, dimensions))])

    keys, _ = recipe["with_copies"](points, box, REACH)
    sums = np.exp(cqsa.log_sum_exp(points, keys, score=epanechnikov))

    tree = cKDTree(points, boxsize=box)
    pairs = tree.sparse_distance_matrix(tree, REACH, output_type="ndarray")
    np.testing.assert_allclose(sums, np.bincount(pairs["i"], 1 - (pairs["v"] / REACH) ** 2), rtol=1e-12)
