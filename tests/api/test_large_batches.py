"""Large batches of short sequences: right results, and no Python, read or write for each batch entry or head."""

import tracemalloc
from dataclasses import replace
from unittest.mock import patch

import h5py
import numpy as np
import pytest
from support.python_calls import python_calls

import cqsa_arrays as cqsa
from cqsa_arrays.engine import lanes
from cqsa_arrays.storage import ArraySink, RawFile

OPERATIONS = "attention", "attention_backward", "top_k", "column_sums", "log_sum_exp"
COUNT = 2  # of ``top_k``


def arrays_of(rng, batch, heads, key_heads, queries, keys, dtype="float32", dim=8):
    """Return q, k, v and the gradient of the output."""
    shapes = (heads, queries), (key_heads, keys), (key_heads, keys), (heads, queries)
    return [rng.standard_normal((batch, *shape, dim)).astype(dtype) for shape in shapes]


def call(operation, arrays, **arguments):
    q, k, v, grad = arrays
    more = {"attention": [v], "attention_backward": [v, grad], "top_k": [COUNT]}.get(operation, [])
    return getattr(cqsa, operation)(q, k, *more, device="cpu", **arguments)


def formula(operation, arrays, visible):
    """Return the results in float64, for the ``visible`` pairs. Each query must see a key."""
    q, k, v, grad = (array.astype("float64") for array in arrays)
    batch, key_heads, keys, dim = k.shape
    k, v = (array.repeat(q.shape[1] // key_heads, axis=1) for array in (k, v))
    scores = np.where(visible, q @ k.mT / dim**0.5, -np.inf)
    lse = np.log(np.exp(scores).sum(-1))
    weights = np.exp(scores - lse[..., None])
    weight_grads = grad @ v.mT
    score_grads = weights * (weight_grads - (weights * weight_grads).sum(-1, keepdims=True)) / dim**0.5
    dk, dv = (x.reshape(batch, key_heads, -1, keys, dim).sum(2) for x in (score_grads.mT @ q, weights.mT @ grad))
    return {
        "attention": [weights @ v],
        "attention_backward": [score_grads @ k, dk, dv],
        "top_k": [-np.sort(-scores)[..., :COUNT]],
        "column_sums": [weights.sum(2)],
        "log_sum_exp": [lse],
    }[operation]


def assert_close(results, expected, dtype):
    results = results if isinstance(results, tuple) else [results]
    tolerance = {"float16": 4e-3, "float32": 2e-5, "float64": 1e-12}[dtype]
    for result, wanted in zip(results, expected, strict=False):  # ``top_k`` also returns indices
        np.testing.assert_allclose(result, wanted, rtol=tolerance, atol=tolerance)


def random_mask(rng, kind, batch, queries, keys):
    """Return a mask that differs by batch entry, and its visible pairs."""
    query = np.arange(queries)[:, None]
    key = np.arange(keys)
    lengths = rng.integers(1, keys + 1, batch)
    offsets = rng.integers(0, keys, batch)
    unpadded = key < lengths[:, None, None, None]
    earlier = key <= query + offsets[:, None, None, None]
    if kind == "lengths":
        return cqsa.lengths(lengths), unpadded
    if kind == "offsets":
        return cqsa.causal(offsets), earlier
    if kind == "both":
        return cqsa.lengths(lengths) & cqsa.causal(offsets), unpadded & earlier
    if kind == "layers":
        return cqsa.lengths(lengths) | cqsa.window(0, 0), unpadded | (key == query)
    array = (rng.random((batch, 1, queries, keys)) < 0.7) | (key == 0)
    return cqsa.lengths(lengths) & array, unpadded & array


@pytest.mark.parametrize("kind", ["lengths", "offsets", "both", "layers", "array"])
@pytest.mark.parametrize("operation", OPERATIONS)
def test_random_batches_agree_with_the_formula(operation, kind):
    rng = np.random.default_rng([OPERATIONS.index(operation), len(kind)])
    for options in (cqsa.Options(), cqsa.Options(cover="rectangular"), cqsa.Options(chunks=3)):
        batch, key_heads, group, queries, keys = (int(n) for n in rng.integers([2, 1, 1, 1, 2], [30, 3, 4, 110, 110]))
        dtype = str(rng.choice(["float16", "float32"]))
        arrays = arrays_of(rng, batch, key_heads * group, key_heads, queries, keys, dtype)
        mask, visible = random_mask(rng, kind, batch, queries, keys)
        expected = formula(operation, arrays, visible)
        is_padding = ~visible.any(axis=2)[..., None]
        arrays[1:3] = [np.where(is_padding, np.nan, array) for array in arrays[1:3]]  # other entries see these keys
        assert_close(call(operation, arrays, mask=mask, options=options), expected, dtype)


@pytest.mark.parametrize("operation", OPERATIONS)
def test_several_groups_of_entries_agree_with_the_formula(operation):
    rng = np.random.default_rng(1)
    arrays = arrays_of(rng, 4500, 2, 1, 3, 5, "float16")
    mask, visible = random_mask(rng, "both", 4500, 3, 5)
    assert_close(call(operation, arrays, mask=mask, memory="12MiB"), formula(operation, arrays, visible), "float16")


def test_few_queries_read_the_keys_of_entries_of_different_lengths():
    """These blocks are so large that the kernel reads them itself."""
    rng = np.random.default_rng(2)
    arrays = arrays_of(rng, 20, 2, 2, 1, 300, "float16", dim=32)
    mask, visible = random_mask(rng, "lengths", 20, 1, 300)
    result = call("attention", arrays, mask=mask, options=cqsa.Options(cover="rectangular"))
    assert_close(result, formula("attention", arrays, visible), "float16")


@pytest.mark.parametrize("kind", ["both", "array"])
@pytest.mark.parametrize("cover", ["auto", "rectangular"], ids=["whole", "executor"])
@pytest.mark.parametrize("operation", OPERATIONS)
def test_python_does_not_run_for_each_entry(operation, cover, kind):
    rng = np.random.default_rng(3)

    def counts(batch):
        arrays = arrays_of(rng, batch, 2, 2, 8, 8, "float16")
        mask, _ = random_mask(rng, kind, batch, 8, 8)
        options = cqsa.Options(cover=cover, threads=1)
        call(operation, arrays, mask=mask, options=options)  # plans are cached
        with patch.object(ArraySink, "write", autospec=True, side_effect=ArraySink.write) as write:
            calls = python_calls(lambda: call(operation, arrays, mask=mask, options=options))
        return calls, write.call_count

    few_calls, few_writes = counts(10)
    many_calls, many_writes = counts(400)
    assert many_calls < few_calls + 390
    assert many_writes == few_writes


@pytest.mark.parametrize("operation", OPERATIONS)
def test_progress_counts_each_visible_pair_once(operation, monkeypatch):
    monkeypatch.setattr("cqsa_arrays.kernels.cpu.thread_pool.SLICE_NS", 0)  # heads report at different times
    rng = np.random.default_rng(4)
    arrays = arrays_of(rng, 7, 3, 3, 500, 40)
    mask, visible = random_mask(rng, "both", 7, 500, 40)
    reports = []
    usual_run = lanes.run

    def run(*arguments, **keywords):
        reports.append(usual_run(*arguments, **keywords))
        return reports[-1]

    monkeypatch.setattr(lanes, "run", run)
    call(operation, arrays, mask=mask, options=cqsa.Options(cover="rectangular", threads=2))
    assert {report.computed_pairs for report in reports} == {3 * visible.sum()}


def in_file(path, arrays, layout):
    with h5py.File(path, "w") as file:
        for name, array in zip("qkvg", arrays, strict=True):
            file[name] = array.swapaxes(1, 2) if layout == "bnhd" else array
    return [f"{path}:/{name}" for name in "qkvg"]


@pytest.mark.parametrize("dtype", ["float16", "float32"])
@pytest.mark.parametrize("layout", ["bhnd", "bnhd"])
def test_files_are_not_read_or_written_head_by_head(layout, dtype, tmp_path, monkeypatch):
    rng = np.random.default_rng(5)
    arrays = arrays_of(rng, 2000, 2, 2, 4, 4, dtype)
    mask, visible = random_mask(rng, "lengths", 2000, 4, 4)
    inputs = in_file(tmp_path / "in.h5", arrays, layout)
    sizes = {"read_into": [], "write_from": []}

    def record(method):
        usual = getattr(RawFile, method)

        def recorded(self, array, position):
            sizes[method].append(array.nbytes)
            usual(self, array, position)

        monkeypatch.setattr(RawFile, method, recorded)

    record("read_into")
    record("write_from")
    options = cqsa.Options(reads="positioned")
    call("attention", inputs, mask=mask, layout=layout, out=tmp_path / "out.h5", options=options)
    # Checks of the inputs read a limited number of short samples. Long reads must have all the elements.
    assert sum(size for size in sizes["read_into"] if size > 4096) >= 3 * arrays[0].nbytes
    assert len(sizes["write_from"]) < 20
    with h5py.File(tmp_path / "out.h5") as file:
        out = file["out"][...]
    assert_close(out.swapaxes(1, 2) if layout == "bnhd" else out, formula("attention", arrays, visible), dtype)


@pytest.mark.parametrize("operation", ["attention", pytest.param("attention_backward", marks=pytest.mark.slow)])
def test_a_resumed_batch_has_the_bits_of_an_unbroken_one(operation, tmp_path):
    """The resumed job has its mask from a record, as one mask for each entry."""
    rng = np.random.default_rng(6)
    arrays = arrays_of(rng, 9, 4, 2, 100, 100)
    mask, visible = random_mask(rng, "both", 9, 100, 100)
    inputs = in_file(tmp_path / "in.h5", arrays, "bhnd")
    options = cqsa.Options(durable=True, chunks=3)
    call(operation, inputs, mask=mask, out=tmp_path / "unbroken.h5", options=options)
    with pytest.raises(cqsa.JobStopped):
        call(operation, inputs, mask=mask, out=tmp_path / "out.h5", options=replace(options, max_time=1e-6))
    cqsa.resume(tmp_path / "out.h5")
    names = ["out"] if operation == "attention" else ["dq", "dk", "dv"]
    with h5py.File(tmp_path / "out.h5") as resumed, h5py.File(tmp_path / "unbroken.h5") as unbroken:
        assert all(np.array_equal(resumed[name], unbroken[name]) for name in names)
        assert_close(tuple(resumed[name][...] for name in names), formula(operation, arrays, visible), "float32")


@pytest.mark.parametrize("planned_for", ["cpu", "gpu"])
def test_one_entry_of_many_layers_does_not_exceed_the_budget(planned_for, monkeypatch):
    """A launch pads the layers of all its batch entries to the same number. The CPU may resume the job of a GPU."""
    batch, queries, keys, memory = 1500, 64, 128, 3 << 20
    if planned_for == "gpu":
        batch = 600
        monkeypatch.setattr("cqsa_arrays.planner.enumeration.head_groups", lambda problem, gpu: [(batch, 1)])
    query_ids = np.tile(np.arange(queries) * 2 // queries, (batch, 1))
    key_ids = np.tile(np.arange(keys) * 2 // keys, (batch, 1))
    key_ids[5] = np.arange(keys) % 2
    arrays = arrays_of(np.random.default_rng(7), batch, 1, 1, queries, keys, dim=2)
    arguments = {"mask": cqsa.segments(query_ids, key_ids), "memory": memory, "out": np.empty_like(arrays[0])}
    if planned_for == "gpu":  # not a whole call
        arguments["options"] = cqsa.Options(cover="rectangular")
    call("attention", arrays, **arguments)  # loads the kernel
    tracemalloc.start()
    try:
        call("attention", arrays, **arguments)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 1 << 20  # the buffers of the plan are not traced
    visible = query_ids[:8, None, :, None] == key_ids[:8, None, None]
    assert_close(arguments["out"][:8], formula("attention", [array[:8] for array in arrays], visible), "float32")
