"""Every operation under ``grid_window``, against plain NumPy in float64."""

import re
from contextlib import nullcontext

import h5py
import numpy as np
import pytest
from support.cases.dense import assert_close, assert_job, dense
from support.cases.grid_windows import Grid, random_grid
from support.simulated_gpu.simulated_cuda import simulated_gpu

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.planner import streaming, whole_plan
from cqsa_arrays.storage.grids.source import PatchSource
from cqsa_arrays.system import devices
from cqsa_arrays.system.caches import clear_plan_caches
from cqsa_arrays.verification.reading.patches import ReferencePatches

VOLUME = Grid((5, 9, 21), [(1, 0), (2, 2), (1, 3)], ["clip", "wrap", "wrap"])


def arrays(rng, grid, count=3, dtype="f4"):
    return rng.standard_normal((count, 2, grid.cells, 4)).astype(dtype)


def least_memory(function, *arguments, **more):
    with pytest.raises(cqsa.BudgetError) as caught:
        function(*arguments, memory=1, **more)
    return int(re.search(r"Pass memory=(\d+)", str(caught.value))[1])


@pytest.mark.parametrize(("device", "kernel"), [("cpu", "auto"), ("cpu", "numba"), ("cuda", "auto")])
def test_attention_on_random_grids(device, kernel):
    rng = np.random.default_rng(1)
    for _ in range(12 if device == "cpu" else 4):
        grid = random_grid(rng)
        q, k, v = arrays(rng, grid)
        with simulated_gpu(1) if device == "cuda" else nullcontext():
            out = cqsa.attention(q, k, v, mask=grid.mask, device=device, options=Options(kernel=kernel))
        assert_close(out, dense(q, k, v, grid.shown))


@pytest.mark.parametrize("cover", ["cqs", "rectangular"])
def test_the_smallest_budget(cover, tmp_path):
    q, k, v = arrays(np.random.default_rng(2), VOLUME)
    np.save(tmp_path / "k.npy", k)
    arguments = q, tmp_path / "k.npy", v
    how = {"mask": VOLUME.mask, "options": Options(cover=cover)}
    memory = least_memory(cqsa.attention, *arguments, **how)
    assert cqsa.plan(*arguments, memory=memory, **how).chosen.key_parts > 1
    assert_close(cqsa.attention(*arguments, memory=memory, **how), dense(q, k, v, VOLUME.shown))


def test_the_other_operations_equal_those_under_an_array():
    rng = np.random.default_rng(3)
    for grid in (VOLUME, *(random_grid(rng) for _ in range(6))):
        q, k, v, gradient = arrays(rng, grid, 4, "f8")
        results = [
            (
                *cqsa.attention_backward(q, k, v, gradient, mask=mask),
                cqsa.column_sums(q, k, mask=mask),
                cqsa.log_sum_exp(q, k, mask=mask),
                *cqsa.top_k(q, k, min(3, grid.cells), mask=mask, score=cqsa.gaussian(1)),
            )
            for mask in (grid.mask, grid.shown)
        ]
        for result, expected in zip(*results, strict=True):
            assert_close(result, np.asarray(expected, "f8"), 1e-12)


def combinations(grid, rng):
    """Yield masks with a grid in them, and their booleans."""
    mask, shown = grid.mask, grid.shown
    query, key = np.ogrid[: grid.cells, : grid.cells]
    land = rng.random(grid.cells) < 0.7
    other = Grid(grid.shape[::-1], grid.radius, grid.edges)
    lengths = np.array([grid.cells // 2, grid.cells])
    yield mask & land, shown & land
    yield land & mask & cqsa.causal(), shown & land & (key <= query)
    yield mask & ~cqsa.window(0, 0), shown & (key != query)
    yield mask | cqsa.global_tokens(2), shown | (query < 2) | (key < 2)
    yield cqsa.lengths(lengths) & mask, shown & (key < lengths[:, None, None, None])
    yield cqsa.lengths(lengths // 9) | mask, shown | (key < lengths[:, None, None, None] // 9)
    yield mask & (lambda query, key: (query + key) % 3 > 0), shown & ((query + key) % 3 > 0)
    yield mask & other.mask, shown & other.shown
    yield mask | other.mask, shown | other.shown
    yield (mask & land) | (mask & cqsa.causal()), shown & (land | (key <= query))
    yield ~mask, ~shown
    yield ~(~mask | (lambda batch, key: key % 2 == batch)), shown & (key % 2 != np.arange(2)[:, None, None, None])


@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.slow)])
def test_combinations_with_other_masks(device):
    rng = np.random.default_rng(4)
    grid = Grid((4, 6, 11), [(1, 0), (1, 1), (1, 3)], ["clip", "clip", "wrap"])
    q, k, v, gradient = arrays(rng, grid, 4)[:, :, None]
    for mask, shown in combinations(grid, rng):
        with simulated_gpu(1) if device == "cuda" else nullcontext():
            assert_close(cqsa.attention(q, k, v, mask=mask, device=device), dense(q, k, v, shown))
        if device == "cpu":
            gradients, expected = (cqsa.attention_backward(q, k, v, gradient, mask=each) for each in (mask, shown))
            assert_close(gradients, np.array(expected, "f8"))


@pytest.mark.parametrize("combination", [None, 2, 3])
def test_a_job_is_resumed_from_its_record_and_verified(combination, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(5)
    mask, shown = VOLUME.mask, VOLUME.shown
    if combination is not None:
        mask, shown = list(combinations(VOLUME, rng))[combination]
    q, k, v = arrays(rng, VOLUME)
    for name, array in zip("qkv", (q, k, v), strict=True):
        np.save(f"{name}.npy", array)
    assert_job(dense(q, k, v, shown), "q.npy", "k.npy", "v.npy", mask=mask)


def test_the_numba_kernel_takes_masks_and_biases_and_has_the_same_bits_for_any_threads():
    rng = np.random.default_rng(6)
    q, k, v = arrays(rng, VOLUME)
    query, key = np.ogrid[: VOLUME.cells, : VOLUME.cells]
    sea = rng.random(VOLUME.cells) < 0.7
    bias = rng.standard_normal((VOLUME.cells, VOLUME.cells), "f4")
    expected = dense(q, k, v, VOLUME.shown & sea & (key != query), bias)
    k[:, ~sea] = v[:, ~sea] = np.nan
    mask = VOLUME.mask & sea & ~cqsa.window(0, 0)
    one, two = (
        cqsa.attention(q, k, v, mask=mask, bias=bias, options=Options(kernel="numba", threads=threads, chunks=3))
        for threads in (1, 2)
    )
    assert_close(one, expected, 1e-6)
    assert np.array_equal(one, two)


def test_the_reference_reads_one_box_around_each_cell(monkeypatch):
    rng = np.random.default_rng(7)
    volume = rng.standard_normal((30, 40, 50))
    rows, values = cqsa.patches(volume, 3), cqsa.patches(volume, 1)
    how = {"mask": cqsa.grid_window(volume.shape, 2, edges=["clip", "clip", "wrap"]), "score": cqsa.gaussian(4)}
    out = cqsa.attention(rows, rows, values, **how)
    boxes = []
    rows_in_box = ReferencePatches.rows_in_box
    monkeypatch.setattr(ReferencePatches, "rows_in_box", lambda *call: boxes.append(call[1]) or rows_in_box(*call))
    assert cqsa.verify(out, rows, rows, values, rows=10, **how).passed
    assert len(boxes) == 3 * 10  # a query, its keys for both sweeps, and its values
    assert max(map(len, boxes)) == 5**3
    wrong = how | {"mask": cqsa.grid_window(volume.shape, 2)}
    assert not cqsa.verify(out, rows, rows, values, rows=10, **wrong).passed


def test_the_other_operations_are_verified_by_boxes():
    rng = np.random.default_rng(8)
    q, k, v, gradient = arrays(rng, VOLUME, 4)
    narrower = VOLUME._replace(radius=[(1, 0), (2, 2), (0, 3)])
    for function, inputs in (
        (cqsa.attention_backward, (q, k, v, gradient)),
        (cqsa.column_sums, (q, k)),
        (cqsa.log_sum_exp, (q, k)),
        (cqsa.top_k, (q, k, 20)),
    ):
        for grid in (VOLUME, narrower):
            result = function(*inputs, mask=grid.mask)
            assert cqsa.verify(result, function, *inputs, mask=VOLUME.mask, rows=6).passed == (grid is VOLUME)


def test_a_billion_cells_are_planned_without_needless_reads(tmp_path):
    with h5py.File(tmp_path / "rows.h5", "w") as file:
        file.create_dataset("x", (1024**3, 27), "f4", chunks=(4096, 27))
    x = f"{tmp_path}/rows.h5:/x"
    how = {"mask": cqsa.grid_window((1024,) * 3, 3), "memory": "1GiB", "out": tmp_path / "out.h5", "device": "cpu"}
    values = cqsa.patches(np.broadcast_to(np.float32(0), (1024,) * 3), 1)
    plan = cqsa.plan(x, x, values, **how)
    assert plan.chosen.cover == "rectangular"
    assert plan.chosen.traffic.input_read_bytes < 1.1 * plan.problem.q.file_bytes  # seven planes stay resident
    # Lanes have their own tiles, of about five planes. Each needs the keys of six more.
    plan = cqsa.plan(x, x, values, **how, options=Options(durable=True, lanes=8))
    assert plan.lanes == 8
    assert plan.chosen.traffic.input_read_bytes < 3.4 * plan.problem.q.file_bytes


@pytest.fixture
def small_tiles(monkeypatch):
    monkeypatch.setattr(streaming, "MIN_TILE_TOKENS", 96)
    monkeypatch.setattr(streaming, "TILE_BYTES", 1)
    monkeypatch.setattr(whole_plan, "MAX_COPIED_ELEMENTS", 0)
    yield
    clear_plan_caches()


@pytest.mark.slow
@pytest.mark.parametrize("kernel", ["auto", "numba"])
def test_a_sliding_window_makes_each_row_once(kernel, small_tiles, monkeypatch):
    made = []
    read = PatchSource.read

    def counted(source, batch, heads, tokens, out):
        if source.geometry.row_length > 1:
            made.append(len(tokens))
        read(source, batch, heads, tokens, out)

    monkeypatch.setattr(PatchSource, "read", counted)
    rng = np.random.default_rng(9)
    grids = [Grid((8, 45, 40), [(1, 1)] * 3, ["clip"] * 3)]  # a tile sees a small part of each plane
    for _ in range(11 if kernel == "auto" else 2):
        shape = (int(rng.integers(20, 40)), *rng.integers(3, 28, rng.integers(1, 3)).tolist())
        edges = rng.choice(["clip", "wrap"], len(shape)).tolist()
        grids.append(Grid(shape, rng.integers(0, 4, (len(shape), 2)), edges))
    evicting = 0
    for grid in grids:
        array = rng.standard_normal(grid.shape)
        rows, values = cqsa.patches(array, 3), cqsa.patches(array, 1)
        how = {"mask": grid.mask, "score": cqsa.gaussian(5), "device": "cpu"}
        chosen = cqsa.plan(rows, rows, values, **how).chosen
        evicting += chosen.keys_stay and chosen.residency.key_slots < chosen.key_parts
        expected = cqsa.attention(rows, rows, values, **how, options=Options(chunks=1))
        made.clear()
        assert_close(cqsa.attention(rows, rows, values, **how, options=Options(kernel=kernel)), expected, 1e-13)
        # A first axis that wraps sees up to three slices at its other end.
        again = (6 * array[0].size + 4 * chosen.residency.key_chunk) * (grid.edges[0] == "wrap")
        assert not chosen.keys_stay or array.size <= sum(made) <= array.size + again
    assert evicting >= (8 if kernel == "auto" else 2)


def test_a_sliding_job_resumes_with_the_same_bits(small_tiles, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.save("volume.npy", np.random.default_rng(10).standard_normal((16, 9, 11), "f4"))
    arguments = cqsa.patches("volume.npy", 3), cqsa.patches("volume.npy", 3), cqsa.patches("volume.npy", 1)
    how = {"mask": cqsa.grid_window((16, 9, 11), 1, edges="wrap"), "score": cqsa.gaussian(5), "device": "cpu"}
    expected = cqsa.attention(*arguments, **how, out="whole.h5", options=Options(durable=True, threads=1))
    assert "of which the last" in str(cqsa.plan(*arguments, **how, out="out.h5", options=Options(durable=True)))
    for _ in range(3):
        with pytest.raises(cqsa.JobStopped):
            cqsa.attention(*arguments, **how, out="out.h5", options=Options(durable=True, max_time=1e-6))
    assert np.array_equal(cqsa.resume("out.h5"), expected)


@pytest.mark.parametrize("seed", range(8))
def test_sliding_planes_are_right_in_any_order_of_the_streams(seed, monkeypatch):
    monkeypatch.setattr(streaming, "DEVICE_SLIDING_TOKENS", (128,))
    volume = np.random.default_rng(0).random((20, 7, 13), "f4")
    rows = cqsa.patches(volume, 3)
    arguments = rows, rows, cqsa.patches(volume, 1)
    mask = cqsa.grid_window(volume.shape, 1, edges="wrap") & cqsa.patches(volume < 0.8, 1)
    with simulated_gpu(seed):
        assert "of which the last" in str(cqsa.plan(*arguments, mask=mask, device="cuda"))
        out = cqsa.attention(*arguments, mask=mask, device="cuda")
    np.testing.assert_allclose(out, cqsa.attention(*arguments, mask=mask, device="cpu"), rtol=1e-5)


@pytest.mark.parametrize(
    ("radius", "dim", "device"), [(3, 27, "cuda:0"), ((30, 0), 170, "cpu"), ((3, 500), 256, "cuda:0")]
)
def test_auto_takes_the_gpu_only_if_its_plan_is_faster(radius, dim, device, monkeypatch):
    x = np.broadcast_to(np.float32(0), (2048 * 2048, dim))
    mask = cqsa.grid_window((2048, 2048), radius)
    monkeypatch.setattr(devices, "gpu_pays", lambda flops, copied_bytes: True)
    with simulated_gpu(1):
        plans = {name: cqsa.plan(x, x, x[:, :1], mask=mask, device=name) for name in ("auto", "cpu", "cuda:0")}
    assert plans["auto"].device == device == min(("cpu", "cuda:0"), key=lambda name: plans[name].expected_s)
    assert ("on cuda:0 this call would take" in str(plans["auto"])) == (device == "cpu")


def test_the_other_operations_slide_too(small_tiles, tmp_path):
    grid = Grid((30, 6, 7), [(1, 2), (1, 1), (2, 0)], ["wrap", "clip", "wrap"])
    q, k, v, gradient = arrays(np.random.default_rng(11), grid, 4, "f8")
    for name, array in (("q", q), ("k", k)):
        np.save(tmp_path / f"{name}.npy", array)
    stored = tmp_path / "q.npy", tmp_path / "k.npy"
    for function, more in ((cqsa.top_k, (3,)), (cqsa.attention_backward, (v, gradient)), (cqsa.column_sums, ())):
        assert any("of which the last" in str(plan) for plan in function.plan(*stored, *more, mask=grid.mask))
        results = function(*stored, *more, mask=grid.mask)
        assert_close(results, np.array(function(q, k, *more, mask=grid.shown), "f8"), 1e-12)
