"""window.cu, which walks the window of each cell in a grid, and the planes that stay on the GPU for it."""

import os
from collections import Counter, defaultdict
from dataclasses import replace
from queue import LifoQueue

import h5py
import ml_dtypes
import numpy as np
import pytest
from support import mock_cuda
from support.call_sequences import empty_caches
from support.cases import patch_cases
from support.cases.gpu_cases import TOLERANCE, by_dtype, host, least_bytes, normal, qkv
from support.cases.grid_windows import Grid, random_grid
from support.cases.random_attention import pick

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.base import KeyBlock
from cqsa_arrays.kernels.cuda.call import MAX_PIECES, Finish
from cqsa_arrays.kernels.cuda.window import WalkedWindow
from cqsa_arrays.planner import buffers, streaming

cupy = pytest.importorskip("cupy")
from test_gpu_durable import StopAt, data, run  # noqa: E402

from cqsa_arrays.engine.cuda.pages import DevicePages  # noqa: E402 - these import CuPy
from cqsa_arrays.engine.cuda.window_self_test import checked_window_kernel  # noqa: E402
from cqsa_arrays.kernels.cuda.score_memory import ScoreMemory  # noqa: E402

pytestmark = [pytest.mark.usefixtures("gpu", "no_race"), pytest.mark.mock_ci]
IMAGE = Grid((9, 15), [(1, 1), (2, 1)], ["clip", "wrap"])


def walked(q, k, v, **keywords):
    """Return attention on the GPU, after checking that window.cu computes it."""
    assert cqsa.plan(q, k, v, device="cuda", **keywords).kernel.startswith("window.cu")
    return host(cqsa.attention(q, k, v, device="cuda", **keywords))


def weighted_means(scores, shown, v):
    """Return attention in float64. Rows without a key are 0, and hidden values are not read."""
    scores = np.where(shown, scores, -np.inf)
    sees_keys = (scores > -np.inf).any(-1, keepdims=True)
    weights = np.exp(scores - np.where(sees_keys, scores.max(-1, keepdims=True), 0))
    return weights / np.where(sees_keys, weights.sum(-1, keepdims=True), 1) @ v.astype("f8")


def products(q, k):
    return q.astype("f8") @ k.astype("f8").mT / q.shape[-1] ** 0.5


def assert_accurate(actual, expected):
    error = np.linalg.norm(actual.astype("f8") - expected)
    assert error <= TOLERANCE[actual.dtype.name] * np.linalg.norm(expected)


@pytest.fixture
def short_tiles(monkeypatch):
    """Windows slide through small grids, too."""
    monkeypatch.setattr(streaming, "DEVICE_SLIDING_TOKENS", (128,))
    monkeypatch.setattr(streaming, "MIN_DEVICE_SLIDING_TILES", 3)


@pytest.fixture
def uploaded_rows(monkeypatch):
    """The rows that are copied to the GPU, by their length."""
    counts = Counter()
    fill = DevicePages._fill

    def counted(pages, slot, place):
        counts[pages._source.shape[3]] += len(place[2])
        fill(pages, slot, place)

    monkeypatch.setattr(DevicePages, "_fill", counted)
    return counts


@pytest.mark.mock_ci(90, 80, 86, 75, cases="bfloat16|float64")
@by_dtype
def test_every_element_type(dtype):
    q, k, v = qkv(1, 2, IMAGE.cells, 5, value_dim=3, dtype=dtype)
    assert_accurate(walked(q, k, v, mask=IMAGE.mask), weighted_means(products(q, k), IMAGE.shown, v))


@pytest.mark.parametrize(
    ("dtype", "dim", "value_dim"), [("f4", 33, 32), ("f2", 160, 33), ("f8", 125, 1), ("f4", 2, 160)], ids=str
)
def test_long_rows_are_read_in_slices(dtype, dim, value_dim):
    q, k, v = qkv(1, 1, IMAGE.cells, dim, value_dim=value_dim, dtype=dtype)
    assert_accurate(walked(q, k, v, mask=IMAGE.mask), weighted_means(products(q, k), IMAGE.shown, v))


@pytest.mark.mock_ci(90, 80, 86, 75, cases="float16")
@by_dtype
def test_a_kernel_without_values_passes_its_self_test(dtype):
    q, k, _ = qkv(1, 2, IMAGE.cells, 5, dtype=dtype)
    call = {"mask": IMAGE.mask, "device": "cuda"}
    assert cqsa.log_sum_exp.plan(q, k, **call)[0].kernel.startswith("window.cu")
    expected = np.logaddexp.reduce(np.where(IMAGE.shown, products(q, k), -np.inf), axis=3)
    np.testing.assert_allclose(host(cqsa.log_sum_exp(q, k, **call)).astype("f8"), expected, atol=0.02)


SLOPES = np.array([0.5, 0.25])
KEY_BIAS = normal(IMAGE.cells)
DISTANCES = abs(np.arange(IMAGE.cells)[:, None] - np.arange(IMAGE.cells))
# The arguments of a call, and its scores from the scaled products and the squared distances of the vectors.
SCORES = {
    "gaussian": ({"score": cqsa.gaussian(2.0)}, lambda product, squares: -squares / 8),
    "laplacian": ({"score": cqsa.laplacian(2.0)}, lambda product, squares: -np.sqrt(squares) / 2),
    "negative scale": ({"scale": -0.5}, lambda product, squares: -product),
    "scale 0": ({"scale": 0.0}, lambda product, squares: 0 * product),
    "softcap and ALiBi": (
        {"softcap": 3.0, "bias": cqsa.alibi(SLOPES)},
        lambda product, squares: 3 * np.tanh(product / 3) - SLOPES[:, None, None] * DISTANCES,
    ),
    "formula": (
        {"score": lambda product, query, key: np.tanh(product) - abs(query - key) / 9},
        lambda product, squares: np.tanh(product) - DISTANCES / 9,
    ),
    "bias of the keys": ({"bias": KEY_BIAS}, lambda product, squares: product + KEY_BIAS),
}


@pytest.mark.parametrize("name", SCORES)
def test_every_score(name):
    q, k, v = qkv(1, 2, IMAGE.cells, 4, value_dim=2)
    keywords, scores_of = SCORES[name]
    squares = ((q[:, :, :, None].astype("f8") - k[:, :, None]) ** 2).sum(4)
    expected = weighted_means(scores_of(products(q, k), squares), IMAGE.shown, v)
    assert_accurate(walked(q, k, v, mask=IMAGE.mask, **keywords), expected)


def random_restrictions(rng, batch, heads, grid):
    """Return masks that window.cu joins with a window, by name, each with the pairs that it shows."""
    cells = grid.cells
    query, key = np.ogrid[:cells, :cells]
    of_keys = rng.random((pick(rng, [1, batch]), pick(rng, [1, heads]), 1, cells)) < 0.7
    hidden = rng.random(cells) < 0.2
    of_queries = rng.random((cells, 1)) < 0.7
    return {
        "causal": (cqsa.causal(), key <= query),
        "band": (cqsa.window(7, 20), (key >= query - 7) & (key <= query + 20)),
        "no centre": (~cqsa.window(0, 0), key != query),
        "keys": (of_keys, of_keys),
        "hidden keys": (~cqsa.patches(hidden.reshape(grid.shape), 1), ~hidden),
        "queries": (of_queries, of_queries),
    }


def test_random_grids_agree_with_float64(short_tiles):
    rng = np.random.default_rng(0)
    reached = Counter()
    for _ in range(200):
        grid = random_grid(rng, max_cells=700)
        if grid.cells < 10:
            continue
        batch, key_heads, group = (int(pick(rng, [1, 1, 2])) for _ in range(3))
        q = normal(batch, key_heads * group, grid.cells, 3, seed=int(rng.integers(99)))
        _, k, v = qkv(batch, key_heads, grid.cells, 3, value_dim=2)
        mask, shown, names = grid.mask, grid.shown, []
        for name, (other, other_shown) in random_restrictions(rng, batch, key_heads * group, grid).items():
            if rng.random() < 0.25 and (shown & other_shown).any():
                mask, shown = mask & other, shown & other_shown
                names.append(name)
        place = pick(rng, ["host", "host", "GPU"])
        arrays = [cupy.asarray(array) if place == "GPU" else array for array in (q, k, v)]
        keywords = {"mask": mask, "device": "cuda", "options": cqsa.Options(chunks=pick(rng, [None, None, 3]))}
        plan = cqsa.plan(*arrays, **keywords)
        if not plan.kernel.startswith("window.cu") or shown.mean() * grid.cells > 100:  # the mock would take long
            continue
        expected = weighted_means(products(q, k.repeat(group, 1)), shown, v.repeat(group, 1))
        actual = host(cqsa.attention(*arrays, **keywords))
        np.testing.assert_allclose(actual, expected, atol=2e-6, err_msg=f"{grid}, {names}, {place}")
        reached.update([*names, *grid.edges, place, plan.cover_name, f"{len(grid.mask.axes)} axes"])
        reached["sliding"] += plan.chosen.residency.slides
    wanted = [
        *random_restrictions(rng, 1, 1, IMAGE),
        "wrap",
        "clip",
        "host",
        "GPU",
        "cqs",
        "sliding",
        "1 axes",
        "3 axes",
    ]
    assert all(reached[name] for name in wanted), reached


def test_six_axes_are_walked():
    grid = Grid((2, 3, 2, 3, 2, 3), [(1, 0), (1, 1)] * 3, ["clip"] * 6)
    q, k, v = qkv(1, 1, grid.cells, 3, value_dim=2)
    assert len(grid.mask.axes) == 6
    assert_accurate(walked(q, k, v, mask=grid.mask), weighted_means(products(q, k), grid.shown, v))


def test_hidden_nan_stays_hidden_and_visible_nan_reaches_its_rows():
    q, k, v = qkv(1, 1, IMAGE.cells, 3, value_dim=2)
    is_sea = np.arange(IMAGE.cells) % 7 > 0
    expected = weighted_means(products(q, k), IMAGE.shown & is_sea, v)
    k[0, 0, ~is_sea] = np.nan
    v[0, 0, ~is_sea] = np.inf
    k[0, 0, 20] = np.nan
    v[0, 0, 80] = np.nan, -np.inf
    expected[0, 0, IMAGE.shown[:, 20]] = np.nan
    expected[0, 0, IMAGE.shown[:, 80]] = np.nan, -np.inf
    np.testing.assert_allclose(walked(q, k, v, mask=IMAGE.mask & is_sea), expected, atol=2e-6)


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_huge_scores_and_values_stay_finite(dtype):
    largest = float(ml_dtypes.finfo(dtype).max)
    q, k, v = qkv(1, 1, IMAGE.cells, 3, value_dim=2, dtype=dtype)
    bias = np.where(np.arange(IMAGE.cells) % 40 == 0, 1e30, -largest).astype(dtype)  # many rows see only the lowest
    expected = weighted_means(products(q, k) + bias, IMAGE.shown, v)
    np.testing.assert_allclose(walked(q, k, v, mask=IMAGE.mask, bias=bias), expected, rtol=1e-6, atol=1e-6)
    v[:] = 0.9 * largest
    np.testing.assert_allclose(walked(q, k, v, mask=IMAGE.mask), v, rtol=1e-6)


def test_tiny_values_keep_their_digits():
    """Physical units can make values this small. A GPU flushes their products with small weights to 0."""
    q, k, v = qkv(1, 1, IMAGE.cells, 3, value_dim=2)
    v *= 1e-28
    assert_accurate(walked(q, k, v, mask=IMAGE.mask), weighted_means(products(q, k), IMAGE.shown, v))


def test_slowly_rising_scores_lose_no_digits():
    """A kernel that rescaled its sums at each new largest score would round them a thousand times."""
    grid = Grid((9, 120), [(8, 8), (119, 0)], ["clip", "clip"])
    q = np.ones((grid.cells, 1), "f4")
    k = np.linspace(0, 2, grid.cells, dtype="f4")[:, None]
    rows = np.arange(grid.cells)[:, None] == grid.cells - 1
    out = walked(q, k, k, mask=grid.mask & rows)
    np.testing.assert_allclose(out, weighted_means(products(q, k), grid.shown & rows, k), rtol=2e-7)


def test_a_step_with_more_blocks_than_a_launch_holds(short_tiles):
    lines, length = 2 * MAX_PIECES, 128
    q, k, v = qkv(1, 1, lines * length, 1)
    out = walked(q, k, v, mask=cqsa.grid_window((lines, length), [(MAX_PIECES, 0), (0, 0)]))
    q, k, v, out = (array.reshape(lines, length).T[..., None] for array in (q, k, v, out))  # each column by itself
    distances = np.arange(lines)[:, None] - np.arange(lines)
    assert_accurate(out, weighted_means(products(q, k), (distances >= 0) & (distances <= MAX_PIECES), v))


def one_launch(mask, q, query_start, blocks, **keywords):
    """Return the result of a launch for a few rows of a grid. ``blocks`` are tuples (start, k, v)."""
    _, k, v = blocks[0]
    problem = cqsa.plan(q, k, v, mask=cqsa.grid_window((2, 64), 1), device="cuda", **keywords).problem
    numbers = ScoreMemory.of(problem.attention.score, [cupy.empty(64, "f4")], slot_count=1)
    kernel = checked_window_kernel(problem, WalkedWindow(mask), numbers)
    on_gpu = [KeyBlock(start, cupy.asarray(k), cupy.asarray(v)) for start, k, v in blocks]
    out = cupy.empty(v.shape, "f4")
    _copied = kernel.accumulate(
        cupy.asarray(q), query_start, on_gpu, None, attention=problem.attention, fresh=True, finish=Finish(out, None)
    )
    return host(out)


def test_cells_beyond_32_bits():
    """The last two lines of a grid of 2^36 cells have the results of a grid that consists of them."""
    grid = Grid((2, 64), [(0, 1), (2, 1)], ["clip", "wrap"])
    q, k, v = qkv(1, 1, grid.cells, 3, value_dim=2)
    mask = replace(grid.mask, shape=(1 << 30, 64))
    start = mask.cells - grid.cells
    out = one_launch(mask, q, start, [(start, k, v)], bias=cqsa.alibi([0.5]))
    distances = DISTANCES[: grid.cells, : grid.cells]
    assert_accurate(out, weighted_means(products(q, k) - 0.5 * distances, grid.shown, v))


def test_a_launch_skips_the_planes_between_its_blocks():
    """A thread that visited each of the 10^8 cells between the two blocks would not end in time."""
    mask = cqsa.grid_window((64,) * 5, 40)
    q, k, v = qkv(1, 1, 128, 3, value_dim=2)
    out = one_launch(mask, q, 0, [(0, k, v), (40 * 64**4, k, 3 * v)])
    shown = Grid((2, 64), [(1, 1), (40, 40)], ["clip", "clip"]).shown
    assert_accurate(out, weighted_means(products(q, k), shown, 2 * v))


VOLUME = np.random.default_rng(0).random((16, 9, 14), "f4")


def denoising(edges="clip"):
    rows = cqsa.patches(VOLUME, 3)
    mask = cqsa.grid_window(VOLUME.shape, 1, edges=edges)
    return {"q": rows, "k": rows, "v": cqsa.patches(VOLUME, 1), "score": cqsa.gaussian(1.5), "mask": mask}


def denoised(wraps=False):
    shown = patch_cases.near_pairs(VOLUME.shape, 1, wraps)
    scores = patch_cases.gaussian_scores(patch_cases.rows_by_numpy(VOLUME, 3), 1.5, shown)
    return patch_cases.weighted_means(scores, VOLUME.reshape(-1, 1)).reshape(VOLUME.shape)


@pytest.mark.parametrize(("edges", "max_uploads"), [("clip", 1), ("wrap", 1.3)])
def test_planes_stay_while_the_window_needs_them(short_tiles, uploaded_rows, edges, max_uploads):
    call = denoising(edges) | {"device": "cuda"}
    plan = cqsa.plan(**call).chosen
    assert plan.residency.key_slots < plan.key_parts
    np.testing.assert_allclose(cqsa.attention(**call), denoised(edges == "wrap"), rtol=2e-6)
    assert VOLUME.size <= uploaded_rows[27] <= max_uploads * VOLUME.size


@pytest.mark.parametrize("as_patches", [True, False])
def test_a_mask_longer_than_a_staging_buffer_is_uploaded_once(short_tiles, uploaded_rows, monkeypatch, as_patches):
    monkeypatch.setattr(buffers, "STAGING_BYTES", 512)
    monkeypatch.setattr("cqsa_arrays.engine.cuda.arena.STAGING_BYTES", 512)
    monkeypatch.setattr("cqsa_arrays.engine.cuda.arena._SPARE", defaultdict(LifoQueue))  # these are longer
    is_sea = VOLUME > 0.3
    call = denoising() | {"device": "cuda"}
    call["mask"] &= cqsa.patches(is_sea, 1) if as_patches else is_sea.ravel()
    shown = patch_cases.near_pairs(VOLUME.shape, 1, False) & is_sea.ravel()
    scores = patch_cases.gaussian_scores(patch_cases.rows_by_numpy(VOLUME, 3), 1.5, shown)
    expected = patch_cases.weighted_means(scores, VOLUME.reshape(-1, 1), empty=np.nan)
    with empty_caches():
        assert cqsa.plan(**call).chosen.buffer("pieces").slot_bytes < is_sea.nbytes
        np.testing.assert_allclose(cqsa.attention(**call).ravel(), expected.ravel(), rtol=2e-6)
    assert uploaded_rows[VOLUME.size] == 1


def test_a_budget_without_room_for_the_planes_runs_and_counts_its_uploads(short_tiles, uploaded_rows):
    call = denoising() | {"device": "cuda", "options": cqsa.Options(cover="rectangular")}
    call["memory"] = least_bytes(**call)
    plan = cqsa.plan(**call).chosen
    assert not plan.keys_stay
    np.testing.assert_allclose(cqsa.attention(**call), denoised(), rtol=2e-6)
    uploaded_bytes = 4 * sum(length * rows for length, rows in uploaded_rows.items())
    assert uploaded_bytes <= plan.traffic.input_read_bytes <= 2.5 * uploaded_bytes


@pytest.mark.skipif(not mock_cuda.enabled(), reason="a real GPU may win the race")
def test_the_mock_shows_a_slot_that_is_overwritten_too_early(monkeypatch, no_race):
    call = denoising() | {"device": "cuda"}
    call["memory"] = least_bytes(**call)
    monkeypatch.setattr(DevicePages, "release", lambda pages, stream, used: pages._loaded.clear())
    assert not np.allclose(cqsa.attention(**call), denoised(), rtol=1e-5)
    assert no_race
    no_race.clear()


@pytest.mark.parametrize("chunks", [None, 7])
def test_a_stopped_job_ends_with_the_same_bits(short_tiles, folder, chunks):
    options = cqsa.Options(chunks=chunks, durable=True, checkpoint=0.0)
    call = denoising() | {"device": "cuda", "out": "out.h5", "options": options}
    cqsa.attention(**call)
    expected = data()
    os.remove("out.h5")
    stops = 0
    while not os.path.exists("out.h5"):
        try:
            run(call, StopAt(4 + stops % 3))
        except cqsa.JobStopped:
            stops += 1
    assert stops > 1
    assert data() == expected


def test_two_gpus_give_the_bits_of_one(two_gpus, folder):
    with h5py.File("scan.h5", "w") as file:
        file["volume"] = VOLUME
    rows = cqsa.patches("scan.h5:/volume", 3)
    call = denoising() | {"q": rows, "k": rows, "options": cqsa.Options(lanes=2)}
    on_two = cqsa.attention(**call, device="cuda:0,cuda:1")
    np.testing.assert_allclose(on_two, denoised(), rtol=2e-6)
    np.testing.assert_array_equal(on_two, cqsa.attention(**call, device="cuda:0"))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("coordinate -= axis.length", "coordinate = 0"),
        ("distance < window.bands[n].high", "distance <= window.bands[n].high"),
        ("bool(flags.is_inverted)", "false"),
        ("start + call.pieces[piece].tokens", "start + call.pieces[piece].tokens + (piece + 1 < call.piece_count)"),
        ("column.scale(factor)", "column.scale(1)"),
        ("window, call.query_start + row)", "window, row)"),
        ("key - (call.query_start + row)", "key - row"),
        ("sums.weights.value(), exists", "sums.weights.value() * (call.out && call.m ? 2 : 1), exists"),
        ("sums.weights.value(), exists", "sums.weights.value() * (call.m ? 1 : 2), exists"),
        ("coordinates[AXIS] + offset", "coordinates[AXIS] + (AXIS == 2 ? 0 : offset)"),
        ("coordinates[AXIS] + offset", "coordinates[AXIS] + (AXIS == 0 ? 0 : offset)"),
    ],
    ids=[
        *("wrap", "band", "flags", "gap", "rescaling"),
        *("later rows", "later bands", "last launch", "only launch", "fourth axis", "sixth axis"),
    ],
)
def test_a_broken_kernel_fails_its_self_test_and_the_tiled_one_computes(sabotage, caplog, old, new):
    sabotage(old, new, "window.cu")
    q, k, v = qkv(1, 1, IMAGE.cells, 3, value_dim=2)
    out = cqsa.attention(q, k, v, mask=IMAGE.mask, device="cuda")
    assert "window.cu for float32 fails its self-test" in caplog.text
    assert "differ from float64" in caplog.text  # after a crash, a real GPU would compute nothing more
    assert_accurate(out, weighted_means(products(q, k), IMAGE.shown, v))


def test_a_mask_of_the_queries_is_walked_and_lengths_and_segments_are_tiled():
    rng = np.random.default_rng(0)
    x = rng.standard_normal((2, 1, IMAGE.cells, 3), "f4")
    inside = rng.random((IMAGE.cells, 1)) < 0.7
    expected = weighted_means(products(x, x), IMAGE.shown & inside, x)
    assert_accurate(walked(x, x, x, mask=IMAGE.mask & inside), expected)
    ids = np.arange(2 * IMAGE.cells).reshape(2, -1) % 14 // 8
    for other, shown in (
        (cqsa.lengths(100), np.arange(IMAGE.cells) < 100),
        (cqsa.segments(ids), ids[:, None, :, None] == ids[:, None, None]),
    ):
        mask = IMAGE.mask & inside & other
        assert "runs without the window kernel" in str(cqsa.plan(x, x, x, mask=mask, device="cuda"))
        out = host(cqsa.attention(x, x, x, mask=mask, device="cuda"))
        assert_accurate(out, weighted_means(products(x, x), IMAGE.shown & inside & shown, x))
