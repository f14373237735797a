"""The compiled sort, NumPy's and the one through files all give the order that a plain recursion defines."""

import numpy as np
import pytest

from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.skipping.inputs.file_arrays import Store
from cqsa_arrays.skipping.inputs.reading import Resources, Side
from cqsa_arrays.skipping.sort import file_sort, sorter, spatial_order, split_loops
from cqsa_arrays.skipping.sort.spatial_order import SortTask, sample_places, sort_points
from cqsa_arrays.storage import Layout, describe_argument
from cqsa_arrays.system import llvm_target, machine_code

SHAPES = {
    "normal": lambda rng, shape: rng.normal(size=shape),
    "ascending": lambda rng, shape: np.sort(rng.random(shape), axis=0),
    "duplicates": lambda rng, shape: rng.integers(-2, 3, shape),
    "one point": lambda rng, shape: np.full(shape, -7),
    "line": lambda rng, shape: rng.random((shape[0], 1)) * rng.normal(size=shape[1]),
    "lattice": lambda rng, shape: np.arange(shape[0])[:, None] // 8 ** np.arange(shape[1]) % 8,
    "map coordinates": lambda rng, shape: 4e6 + rng.random(shape),
    "all magnitudes": lambda rng, shape: rng.normal(size=shape) * 10.0 ** rng.integers(-30, 18, shape),
    "fill values": lambda rng, shape: np.where(rng.random(shape) < 0.4, -1e18, rng.random(shape)),
}


def plain_order(points, tokens, start, size, cell, factors):
    """Return the ``tokens`` of the places from ``start`` on, within one node of ``size``."""
    if size == cell or len(tokens) == 0:
        return tokens
    left_count = max(0, size // 2 - start % size)
    sample = points[tokens[sample_places(len(tokens))]].astype(np.float64)
    widths = np.ptp(sample, axis=0) * factors
    if cell == 12 and size > spatial_order.MAX_CUBIC_NODE:
        widths[0] *= 16 if len(factors) <= 3 else 4
    axis = np.argmax(widths)
    ascending = tokens[np.argsort(points[tokens, axis], kind="stable")]
    left = plain_order(points, np.sort(ascending[:left_count]), start, size // 2, cell, factors)
    right = plain_order(points, np.sort(ascending[left_count:]), start + left_count, size // 2, cell, factors)
    return np.append(left, right)


def check_drawn_case(seed, make_sorter):
    """Sort two groups of a tree that begins at any place. The tokens before it and between them keep their places."""
    rng = np.random.default_rng(seed)
    count = int(rng.integers(10, rng.choice([100, 4000])))
    dim = int(rng.integers(1, 6))
    points = list(SHAPES.values())[seed % len(SHAPES)](rng, (count, dim)).astype(rng.choice(["f4", "f8"]))
    factors = rng.uniform(0.5, 2, dim)
    cell = int(rng.choice([8, 12, 12, 256]))
    origin, *borders = np.sort(rng.choice(count, 4, replace=False)).tolist()
    groups = [Range(*borders[:2]), Range(borders[2], count)]
    has_places = bool(rng.integers(2))
    parts = np.searchsorted([origin, *borders], np.arange(count), "right")
    listed = np.argsort(rng.permutation(parts) if has_places else parts, kind="stable")

    expected = listed.copy()
    for group in groups:
        tokens = listed[group.slice]
        expected[group.slice] = plain_order(points, tokens, group.start - origin, cell << 10, cell, factors)

    side = Side({"k": describe_argument(points[None, None], "k").tokens(Layout("bhnd"))}, points.dtype.name)
    order = Store(cache_bytes=0 if rng.integers(2) else None).array((count,), np.int32)
    order[:] = np.argsort(listed)
    sorted_points = []
    resources = Resources(int(rng.integers(1, 4)), int(rng.choice([512, 1 << 16])), sorted_points.append)
    one = make_sorter(SortTask(side, (0, 0), order, factors, cell, resources))
    one.begin(has_places=has_places)
    one.sort_in_space(Range(origin, count), [group.shifted(-origin) for group in groups])
    one.end()
    np.testing.assert_array_equal(order[:], expected)
    assert 0 < sum(sorted_points) <= sum(map(len, groups)) + 1e-6


@pytest.fixture(autouse=True)
def _small_nodes_count_as_large(monkeypatch):
    monkeypatch.setattr(spatial_order, "MIN_SHARED_NODE", 100)
    monkeypatch.setattr(spatial_order, "MAX_CUBIC_NODE", 200)


@pytest.mark.parametrize("seed", range(36))
def test_the_compiled_sort_gives_the_plain_order(seed):
    assert spatial_order.compiled_sort(4) is not None
    assert spatial_order.compiled_sort(8) is not None
    check_drawn_case(seed, sorter._MemorySorter)


@pytest.mark.parametrize("seed", range(36))
def test_numpy_gives_the_plain_order_if_the_compiler_is_refused(seed, monkeypatch):
    monkeypatch.setattr(spatial_order, "has_room_for_compiler", lambda: False)
    monkeypatch.setattr(spatial_order, "compiled_sort", spatial_order.compiled_sort.__wrapped__)
    assert spatial_order.compiled_sort(4) is None
    check_drawn_case(seed, sorter._MemorySorter)


@pytest.mark.parametrize("seed", range(36))
def test_the_sort_through_files_gives_the_plain_order(seed):
    made = []

    def make_sorter(task):
        made.extend([task, Store(cache_bytes=0).array(task.side.points.shape[2:], task.side.dtype)])
        return file_sort.FileSorter(*made, 3000, None)

    check_drawn_case(seed, make_sorter)
    task, sorted_points = made
    np.testing.assert_array_equal(sorted_points[:], task.read(Range(0, task.side.tokens))[task.order[:]])


@pytest.mark.parametrize("hidden", ["avx512", "avx"])
def test_narrower_vectors_give_the_plain_order(hidden, monkeypatch):
    host = llvm_target.target()
    narrower = host._replace(features=host.features.replace(f"+{hidden}", f"-{hidden}"))
    for module in (split_loops, machine_code):
        monkeypatch.setattr(module, "target", lambda: narrower)
    loops = {itemsize: spatial_order.compiled_sort.__wrapped__(itemsize) for itemsize in (4, 8)}
    assert all(loops.values())
    monkeypatch.setattr(spatial_order, "compiled_sort", loops.get)
    for seed in range(36):
        check_drawn_case(seed, sorter._MemorySorter)


@pytest.mark.parametrize("count", [0, 1, 9, 5000])
def test_points_move_with_their_tokens(count):
    points = np.random.default_rng(count).normal(size=(count, 3))
    moved = points.copy()
    tokens = np.arange(count, dtype=np.int32)
    sort_points(moved, tokens, np.ones(3), 8, Resources(2, 1 << 16))
    np.testing.assert_array_equal(tokens, plain_order(points, np.arange(count), 0, 8 << 10, 8, np.ones(3)))
    np.testing.assert_array_equal(moved, points[tokens])


def test_the_cells_of_a_lattice_in_scan_order_are_compact():
    points = np.argwhere(np.ones((192, 192))).astype("f4")
    sort_points(points, np.arange(len(points), dtype=np.int32), np.ones(2), 12, Resources(1, 1 << 16))
    assert np.ptp(points.reshape(-1, 12, 2), axis=1).max() <= 5


@pytest.mark.parametrize("dim", [2, 3, 4, 6, 8])
def test_the_cells_below_slabs_are_as_compact_as_without(dim, monkeypatch):
    monkeypatch.undo()

    def mean_diagonal():
        points = np.random.default_rng(0).random((12 << 15, dim), "f4")
        sort_points(points, np.arange(len(points), dtype=np.int32), np.ones(dim), 12, Resources(1, 1 << 16))
        return np.linalg.norm(np.ptp(points.reshape(-1, 48, dim), axis=1), axis=1).mean()

    with_slabs = mean_diagonal()
    monkeypatch.setattr(spatial_order, "SLAB_STRETCH", 1)
    assert with_slabs < 1.03 * mean_diagonal()
