"""Outside the budget, a mask takes little more than its tables, and its record little more than its text."""

import gc
import tracemalloc
from functools import partial

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.system.caches import clear_plan_caches

pytestmark = pytest.mark.slow
WINDOWS = {
    "both sides": lambda a, b: lambda query, key: abs(a[query] - b[key]) <= 9,
    "two differences": lambda a, b: lambda query, key: (a[query] - b[key] >= 0) & (a[query] - b[key] < 9),
    "beside a comparison": lambda a, b: lambda query, key: (b[key] <= a[query]) & (a[query] - b[key] < 9),
}


def allocated(operation, q, k, mask, out=None, **options):
    """Return the peak of the allocations of a call."""
    arrays = (q, k, k) if operation is cqsa.attention else (q, k, k, q)
    if out is None:
        out = np.empty_like(q) if operation is cqsa.attention else tuple(map(np.empty_like, (q, k, k)))
    options = cqsa.Options(threads=1, overwrite=True, sync=False, progress=False, **options)
    clear_plan_caches()
    tracemalloc.start()
    try:
        operation(*arrays, mask=mask, out=out, memory="2MiB", device="cpu", options=options)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def bytes_each(measure, count):
    """Return by how much ``measure`` grows for each item after the first ``count``."""
    measure(count // 50)  # loads the code
    return (measure(2 * count) - measure(count)) / count


def window(name, query_positions, key_positions):
    return cqsa.visible(WINDOWS[name](cqsa.table(query_positions), cqsa.table(key_positions)))


@pytest.mark.parametrize(
    ("name", "operation", "out", "max_bytes"),
    [
        pytest.param("both sides", cqsa.attention, None, 50, marks=pytest.mark.short_ci),
        ("two differences", cqsa.attention, None, 50),
        ("beside a comparison", cqsa.attention, None, 100),
        ("both sides", cqsa.attention_backward, None, 100),
        ("both sides", cqsa.attention, "out.h5", 90),
    ],
)
def test_a_window_over_positions(name, operation, out, max_bytes, tmp_path):
    def measure(tokens):
        x = np.ones((tokens, 4), "float32")
        positions = np.cumsum(np.random.default_rng(0).integers(1, 10, tokens))
        return allocated(operation, x, x, window(name, positions, positions), out and tmp_path / out)

    assert bytes_each(measure, 140_000) < max_bytes


def short_segments(count):
    """Return tokens in so many segments, and their mask beside a window."""
    ids = np.repeat(np.arange(count), np.random.default_rng(0).integers(5, 9, count))
    return np.ones((len(ids), 1), "float32"), cqsa.segments(ids) & cqsa.window(2, 0)


@pytest.mark.short_ci
def test_a_durable_job_takes_little_for_each_segment(tmp_path):
    def measure(segments):
        x, mask = short_segments(segments)
        return allocated(cqsa.attention, x, x, mask, tmp_path / "out.h5", durable=True)

    assert bytes_each(measure, 30_000) < 150


def test_the_check_of_a_forward_file_lists_no_table(tmp_path):
    def measure(segments):
        x, mask = short_segments(segments)
        forward = tmp_path / f"{segments}.h5"
        cqsa.attention(x, x, x, mask=mask, out=forward, device="cpu")
        return allocated(partial(cqsa.attention_backward, forward=forward), x, x, mask)

    assert bytes_each(measure, 30_000) < 550  # most of it transposes the mask


@pytest.mark.parametrize(("queries", "keys"), [(1, 0), (0, 1)])
def test_a_window_with_few_ranges_takes_nothing_for_each_token(queries, keys):
    def measure(tokens):
        counts = [tokens if is_long else 64 for is_long in (queries, keys)]
        positions = [np.arange(count) * (tokens // count) for count in counts]
        return allocated(
            cqsa.attention, *(np.ones((n, 4), "float32") for n in counts), window("both sides", *positions)
        )

    assert bytes_each(measure, 200_000) < 3


def test_scattered_queries_are_not_transposed_all_at_once():
    def measure(tokens):
        positions = np.random.default_rng(0).integers(0, 100, tokens)
        mask = window("both sides", positions, np.arange(100))
        return allocated(cqsa.attention_backward, np.ones((tokens, 4), "float32"), np.ones((100, 4), "float32"), mask)

    assert bytes_each(measure, 100_000) < 100


def test_the_record_of_a_condition_has_no_object_for_each_entry_of_its_table(tmp_path):
    def measure(tokens):
        position = cqsa.table(np.arange(tokens))
        mask = cqsa.visible(lambda query, key: position[query] * key % 3 == 0)
        q = np.ones((tokens, 4), "float32")
        return allocated(cqsa.attention, q, q[:4], mask, tmp_path / "out.h5")

    assert bytes_each(measure, 100_000) < 45


def test_a_loop_keeps_only_the_last_long_table():
    tokens = 100_000
    x = np.zeros((tokens, 1), "float32")
    held = []
    tracemalloc.start()
    try:
        for step in range(1, 5):
            positions = step * np.arange(tokens)
            cqsa.plan(x, x, x, mask=window("both sides", positions, positions), device="cpu")
            gc.collect()
            held.append(tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
    assert held[-1] - held[0] < 40 * tokens


def batch_mask(kind, batch):
    rng = np.random.default_rng(0)
    counts = rng.integers(8, 17, batch)
    if kind == "segments":
        return cqsa.segments(np.cumsum(rng.random((batch, 16)) < 0.1, axis=1))
    return cqsa.lengths(counts, counts) if kind == "lengths" else cqsa.lengths(counts) & cqsa.window(3, 3)


@pytest.mark.parametrize(
    ("kind", "operation", "out", "is_durable", "max_bytes"),
    [
        pytest.param("lengths", cqsa.attention, "out.h5", False, 1200, marks=pytest.mark.short_ci),
        ("segments", cqsa.attention, "out.npy", False, 1800),
        ("lengths", cqsa.attention, "out.h5", True, 2000),
        ("lengths", cqsa.attention_backward, None, False, 600),
        ("segments", cqsa.attention_backward, None, False, 600),
        ("padded window", cqsa.attention_backward, None, False, 600),
    ],
)
def test_a_large_batch(kind, operation, out, is_durable, max_bytes, tmp_path):
    def measure(batch):
        x = np.ones((batch, 1, 16, 4), "float32")
        return allocated(operation, x, x, batch_mask(kind, batch), out and tmp_path / out, durable=is_durable)

    assert bytes_each(measure, 3000 if is_durable else 16_000) < max_bytes
