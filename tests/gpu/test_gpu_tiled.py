"""Gradients, column sums and top-k on a GPU, against dense float64."""

import os
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count

import h5py
import numpy as np
import pytest
from support.cases.gpu_cases import (
    GRANULARITY,
    assert_lse_close,
    by_cover,
    device_peak,
    host,
    normal,
    require_free_bytes,
    sized,
)
from support.nan_keys import allow_nan_keys

import cqsa_arrays as cqsa
from cqsa_arrays.durable import Stop
from cqsa_arrays.engine.pace import Pace

cupy = pytest.importorskip("cupy")
pytestmark = pytest.mark.usefixtures("gpu", "no_thread_is_left")
TOLERANCE = {"float16": 5e-4, "bfloat16": 4e-3, "float32": 2e-6, "float64": 1e-13}
OPERATIONS = {"backward": cqsa.attention_backward, "sums": cqsa.column_sums, "top": cqsa.top_k}
by_operation = pytest.mark.parametrize("operation", OPERATIONS)
QUERIES, KEYS, COUNT = 150, 203, 40
HEAD, QUERY, KEY = np.ogrid[:4, :QUERIES, :KEYS]


@dataclass
class Case:
    """The ``keywords`` of a call, which mean a ``score`` of products, or with ``widths`` of squared distances."""

    keywords: dict = field(default_factory=dict)
    visible: object = True
    score: object = lambda x: x
    widths: object = None


def inputs(dtype, dim=24, value_dim=24, *, batch=1, heads=(4, 2), tokens=(QUERIES, KEYS)):
    """Return q, k, v and grad_output."""
    shapes = [(batch, heads[side], tokens[side], d) for side, d in ((0, dim), (1, dim), (1, value_dim), (0, value_dim))]
    return [normal(*shape, dtype=dtype, seed=seed) for seed, shape in enumerate(shapes)]


def arguments(operation, arrays):
    return {"backward": arrays, "sums": arrays[:2], "top": [*arrays[:2], COUNT]}[operation]


def run(operation, arrays, **keywords):
    results = OPERATIONS[operation](*arguments(operation, arrays), **{"device": "cuda:0", **keywords})
    return [host(result[...]) for result in (results if isinstance(results, tuple) else [results])]


@np.errstate(all="ignore")
def dense(arrays, case):
    """Return scores, weights and gradients. The slope of a score comes from a complex step."""
    q, k, v, grad = (np.repeat(a.astype("f8"), arrays[0].shape[1] // a.shape[1], 1) for a in arrays)
    scale = q.shape[3] ** -0.5
    steps = None if case.widths is None else (q[:, :, :, None] - k[:, :, None]) / case.widths
    stepped = case.score((scale * q @ k.swapaxes(2, 3) if steps is None else (steps**2).sum(4)) + 1e-30j)
    scores = np.where(case.visible, stepped.real, -np.inf)
    p = np.exp(scores - scores.max(3, keepdims=True))
    p = np.nan_to_num(p / p.sum(3, keepdims=True))
    w = grad @ v.swapaxes(2, 3)
    w = p * (w - (p * w).sum(3, keepdims=True)) * stepped.imag * 1e30
    if steps is None:
        dq, dk = scale * w @ k, scale * w.swapaxes(2, 3) @ q
    else:
        terms = 2 * w[..., None] * steps / case.widths
        dq, dk = terms.sum(3), -terms.sum(2)
    of_keys = (x.reshape(*arrays[1].shape[:2], -1, *x.shape[2:]).sum(2) for x in (dk, p.swapaxes(2, 3) @ grad))
    return scores, p, [dq, *of_keys]


def assert_right(operation, results, arrays, case):
    (scores, p, gradients), tolerance = dense(arrays, case), TOLERANCE[arrays[0].dtype.name]
    if operation != "top":
        for result, exact in zip(results, gradients if operation == "backward" else [p.sum(2)], strict=True):
            assert np.linalg.norm(result.astype("f8") - exact) <= tolerance * np.linalg.norm(exact)
        return
    (listed, indices), tolerance = results, TOLERANCE[results[0].dtype.name]
    best = -np.sort(-scores)[..., :COUNT]
    for own in (listed, np.where(indices < 0, -np.inf, np.take_along_axis(scores, indices, 3))):
        np.testing.assert_allclose(own, best, rtol=tolerance, atol=2 * tolerance)
    assert (np.diff(np.sort(indices)) > 0)[np.sort(indices)[..., 1:] >= 0].all()


def same_bits(one, other):
    return [a.tobytes() for a in one] == [a.tobytes() for a in other]


SHOWN = normal(2, 4, QUERIES, KEYS) > -0.5
SHOWN[:, 1, :128, 64:] = SHOWN[:, 2, 64:] = SHOWN[:, :, 7] = False
BIAS, SLOPES = np.where(SHOWN[::-1], normal(*SHOWN.shape, seed=1), -np.inf), np.array([0.1, 0.05, 0.02, 0.01])
IDS = np.arange(KEYS) // np.array([[40], [70]])
HUGE = np.where((QUERY < 9) | (KEY < 70), -(2.0**30), 0).astype("f4")  # it absorbs the product
TABLE, WIDTHS = cqsa.table(np.linspace(0.5, 1.5, KEYS)), np.linspace(1.5, 3, 24)


def formula(product, query=QUERY, key=KEY, head=HEAD):
    return product * TABLE[key] + np.log(2 + product * product * head) + product * query / 300


def by_head(query=QUERY, key=KEY, head=HEAD):
    return (key <= query + 9 * head) & (key > query - 50)


def layered(query=QUERY, key=KEY):
    return (key < 5) | (abs(key - query) < 20)


def computed(query=QUERY, key=KEY, head=HEAD):
    return (query * 3 + key * key + head) % 7 < 3


CASES = {
    "full": Case(),
    "by head": Case({"mask": by_head}, by_head()),
    "layers": Case({"mask": layered}, layered()),
    "segments": Case({"mask": cqsa.segments(IDS[:, :QUERIES], IDS)}, IDS[:, QUERY] == IDS[:, KEY]),
    "scattered rows": Case({"mask": lambda query, key: key < 9 + query % 2 * 150}, KEY < 9 + QUERY % 2 * 150),
    "huge bias": Case({"bias": HUGE}, score=lambda x: np.where(HUGE, 1j * x.imag + HUGE, x)),
    "array": Case({"mask": SHOWN}, SHOWN),
    "array of keys": Case({"mask": SHOWN[:, :1, :1]}, SHOWN[:, :1, :1]),
    "array of queries": Case({"mask": SHOWN[:1, :, :, :1]}, SHOWN[:1, :, :, :1]),
    "computed": Case({"mask": computed}, computed()),
    "computed of array": Case({"mask": cqsa.window(3, 0) | SHOWN}, SHOWN | ((KEY <= QUERY) & (KEY >= QUERY - 3))),
    "bias": Case({"bias": BIAS}, score=lambda x: x + BIAS),
    "bias of keys": Case({"bias": BIAS[:1, :, :1]}, score=lambda x: x + BIAS[:1, :, :1]),
    "all hooks": Case(
        {"softcap": 2.0, "bias": cqsa.alibi(SLOPES, offset=3) + BIAS, "mask": SHOWN}, SHOWN,
        lambda x: 2 * np.tanh(x / 2) - SLOPES[HEAD] * abs(KEY - QUERY - 3) + BIAS,
    ),
    "formula": Case({"score": formula}, score=formula),
    "gaussian": Case({"score": cqsa.gaussian(WIDTHS)}, score=lambda x: -x / 2, widths=WIDTHS),
    "laplacian": Case({"score": cqsa.laplacian(2.0)}, score=lambda x: -np.sqrt(x), widths=2.0),
}  # fmt: skip


@by_operation
@pytest.mark.parametrize(
    ("name", "dtype"),
    [
        *((name, "f2") for name in CASES if name not in ("formula", "laplacian")),
        *((name, "f4") for name in ("layers", "all hooks", "laplacian")),
        ("formula", "f8"),
        ("full", "bfloat16"),
    ],
)
@pytest.mark.mock_ci(cases="layers-f2-.*|computed of array-f2-sums")
@pytest.mark.mock_ci(86, cases="layers-f4-backward")
def test_masks_and_scores(operation, name, dtype):
    arrays, case = inputs(dtype, batch=2), CASES[name]
    results = run(operation, arrays, **case.keywords, options=cqsa.Options(cover="cqs", chunks=3))
    assert_right(operation, results, arrays, case)
    assert_right(operation, run(operation, list(map(cupy.asarray, arrays)), **case.keywords), arrays, case)


@by_operation
@pytest.mark.parametrize(
    ("dtype", "dim", "value_dim", "name"),
    [
        ("f2", 1, 5, "full"), ("f2", 192, 80, "full"), ("bfloat16", 40, 264, "full"), ("f4", 128, 128, "full"),
        ("f4", 301, 7, "laplacian"), ("f8", 3, 10, "laplacian"), ("f8", 64, 64, "full"),
    ],
)  # fmt: skip
def test_dimensions(operation, dtype, dim, value_dim, name):
    arrays = inputs(dtype, dim, value_dim, heads=(1, 1), tokens=(70, 90))
    assert_right(operation, run(operation, arrays, **CASES[name].keywords), arrays, CASES[name])


@by_operation
@pytest.mark.parametrize(("dtype", "name"), [("f2", "full"), ("f4", "full"), ("f4", "laplacian")])
@pytest.mark.mock_ci(cases="f2-full-backward")
def test_hidden_nan_changes_no_bit(operation, dtype, name):
    arrays = inputs(dtype)
    call = {**CASES[name].keywords, "mask": lambda query, key: (query < 100) & (key > 8)}
    if operation == "backward":  # the forward kernels take another path for such values
        call["forward"] = cqsa.statistics(*arrays[:3], **call)
    expected = run(operation, arrays, **call)
    for array, at in zip(arrays, (100, 5, 7, 102), strict=True):
        array[:, :, at, 3], array[:, :, at + 1, 4] = np.nan, np.inf
    results = run(operation, arrays, **call)
    assert (
        np.allclose(results, expected, TOLERANCE[arrays[0].dtype.name])
        if operation == "sums"
        else same_bits(results, expected)
    )


@pytest.mark.parametrize("dtype", ["f2", "f4"])
def test_a_visible_nan_reaches_only_its_pairs(dtype):
    arrays = inputs(dtype, heads=(1, 1))
    arrays[3][0, 0, 40, 2] = np.nan
    dq, dk, dv = (np.isnan(one[0, 0]).any(1) for one in run("backward", arrays, mask=layered))
    assert np.flatnonzero(dq).tolist() == [40]
    assert dk.tolist() == dv.tolist() == layered()[0, 40].tolist()


@pytest.mark.parametrize("dtype", ["f2", "f4"])
@pytest.mark.parametrize(
    "tokens", [(1, sized(1 << 24, 1 << 16)), (sized(1 << 24, 1 << 16), 2)], ids=["keys", "queries"]
)
@pytest.mark.whole_gpu  # its plans take up to 6 GiB
def test_long_sums_of_small_equal_terms(dtype, tokens):
    """Equal terms round alike, and these are far below the range of float16."""
    short = inputs(dtype, heads=(1, 1), tokens=(1, 2))
    short[2:] = (x / 1024 for x in short[2:])
    arrays = [np.tile(x, (tokens[side] // x.shape[2], 1)) for x, side in zip(short, (0, 1, 1, 0), strict=True)]
    weights = np.tile(np.exp(dense(short, Case())[0]) * tokens[1] / 2, (tokens[0], 1))
    forward = cqsa.BlockStatistics(*(x.astype("f4") for x in (weights @ short[2], 0 * weights[..., 0], weights.sum(3))))
    results, share = run("backward", arrays, forward=forward, dtype="f4"), 2 * tokens[0] / tokens[1]
    for result, exact, factor in zip(results, dense(short, Case())[2], (1, share, share), strict=True):
        assert abs(result[:, :, -2:] / factor - exact).max() <= {"f2": 1e-3, "f4": 5e-6}[dtype] * abs(exact).max()


@pytest.mark.parametrize("dtype", ["f2", "f4"])
@pytest.mark.mock_ci(cases="f2")
def test_the_order_of_top_k(dtype, monkeypatch):
    allow_nan_keys(monkeypatch)
    q, k = (x.round() for x in inputs(dtype, heads=(1, 1), tokens=(20, 700))[:2])
    k[..., 0], k[0, 0, [650, 30], 1] = np.arange(700) // 9, np.nan  # rising, falling and equal scores
    q[0, 0, 0] = 0
    scores = (q.astype("f4") @ k.astype("f4").swapaxes(2, 3))[0, 0]
    order = np.argsort(-np.nan_to_num(scores, nan=np.inf), kind="stable")
    for wanted, chunks in ((1, 1), (3, 7), (33, 1), (300, 7), (710, 1)):
        listed, indices = cqsa.top_k(
            q, k, wanted, scale=1.0, device="cuda:0", options=cqsa.Options(cover="cqs", chunks=chunks)
        )
        assert np.array_equal(indices[0, 0, :, :700], order[:, :wanted])
        assert np.array_equal(listed[0, 0, :, :700], np.take_along_axis(scores, order[:, :wanted], 1), equal_nan=True)
        assert (indices[..., 700:] == -1).all()


@by_operation
@pytest.mark.parametrize("dtype", ["f2", "f4"])
def test_bits_do_not_depend_on_where_a_step_is_cut(monkeypatch, operation, dtype):
    arrays, call = inputs(dtype, heads=(1, 1), tokens=(700, 700)), {"mask": cqsa.window(300, 20)}
    cuts = []
    monkeypatch.setattr(Pace, "rows", lambda *_: cuts.append(1) or (384 if operation == "sums" else 53))
    if operation == "backward":  # the forward kernels are cut only between their tiles
        call["forward"] = cqsa.statistics(*arrays[:3], **call)
    results = run(operation, arrays, **call)
    monkeypatch.undo()
    assert len(cuts) > 2
    assert same_bits(results, run(operation, arrays, **call))


@by_operation
@by_cover
@pytest.mark.mock_ci(cases="cqs-sums")
def test_a_job_of_files_resumes_with_the_same_bits(monkeypatch, folder, operation, cover):
    arrays, names = inputs("f2", heads=(2, 1), tokens=(400, 400)), [f"in.h5:/{name}" for name in "qkvg"]
    with h5py.File("in.h5", "w") as file:
        file.update(zip("qkvg", arrays, strict=True))
    options = cqsa.Options(cover=cover, chunks=3 if cover == "cqs" else None, durable=True, checkpoint=0.0, lanes=2)
    monkeypatch.setattr(Pace, "rows", lambda *_: 128)
    expected = run(operation, names, causal=True, out="whole.h5", options=options)
    assert_right(operation, expected, arrays, Case(visible=np.tri(400, dtype=bool)))
    places, attempts = count(1), 0
    monkeypatch.setattr(Stop, "reason_within", lambda *_: None if next(places) % 5 else "enough")
    while not os.path.exists("out.h5"):
        attempts += 1
        with suppress(cqsa.JobStopped):
            results = run(operation, names, causal=True, out="out.h5", options=options)
    assert attempts > 1
    assert same_bits(results, expected)
    assert cqsa.verify("out.h5").passed


@by_operation
@by_cover
@pytest.mark.whole_gpu
def test_a_small_budget(monkeypatch, operation, cover):
    from cqsa_arrays.engine.cuda import arena

    arrays, case = inputs("f2", heads=(2, 1), tokens=(1500, 1500)), Case(visible=layered(*np.ogrid[:1500, :1500]))
    call = {"mask": layered, "options": cqsa.Options(cover=cover), "device": "cuda:0"}
    plans = OPERATIONS[operation].plan(*arguments(operation, arrays), **call)
    budget = max(plan.memory_bytes for plan in plans) * 2 // 3
    run(operation, inputs("f2"))  # the self-test
    # A real driver may place such small allocations in a page that it has already, and then counts nothing.
    sizes, allocate = [], arena.allocate_device
    monkeypatch.setattr(arena, "allocate_device", lambda size, purpose: sizes.append(size) or allocate(size, purpose))
    with device_peak() as peak:
        results = run(operation, arrays, memory=budget, **call)
    assert 0 < max(sizes) <= budget
    assert peak() <= budget + GRANULARITY
    assert_right(operation, results, arrays, case)


@by_operation
@pytest.mark.usefixtures("two_gpus")
def test_two_gpus(operation):
    arrays = inputs("f2")
    assert_right(operation, run(operation, arrays, mask=layered, device=["cuda:0", "cuda:1"]), arrays, CASES["layers"])


@by_operation
@pytest.mark.whole_gpu
@pytest.mark.usefixtures("large_device")
def test_offsets_beyond_32_bits(operation):
    arrays = inputs("f2", heads=(1, 1), tokens=(70, 70))
    require_free_bytes(70 * (1 << 26) * 2)
    memory = cupy.empty((1, 1, 70, 1 << 26), "f2")
    views = [memory[..., 32 * i : 32 * i + 24] for i in range(4)]
    for view, array in zip(views, arrays, strict=True):
        view[...] = cupy.asarray(array)
    assert_right(operation, run(operation, views), arrays, Case())
    del memory, views, view
    cupy.get_default_memory_pool().free_all_blocks()


def test_a_forward_file_and_token_major_device_arrays(folder, caplog):
    arrays = inputs("f4", batch=2)
    given = [cupy.asarray(np.ascontiguousarray(x.swapaxes(1, 2))) for x in arrays]
    forward = cqsa.attention(*given[:3], layout="bnhd", out="out.h5", options=cqsa.Options(check_inputs="full"))
    out = tuple(map(cupy.ones_like, given[:3]))
    cqsa.attention_backward(*given, forward=forward, layout="bnhd", out=out)
    assert "runs again" not in caplog.text
    assert_right("backward", [x.get().swapaxes(1, 2) for x in out], arrays, Case())


@pytest.mark.parametrize(
    ("dtype", "dim", "queries", "name"),
    [
        ("f2", 24, 70, "full"), ("f2", 136, 70, "full"), ("f4", 24, 70, "full"), ("f4", 136, 70, "full"),
        ("f8", 24, 70, "full"), ("f2", 24, 3, "full"), ("f4", 24, 3, "full"), ("f4", 3, 70, "laplacian"),
        ("f4", 40, 70, "laplacian"), ("f8", 20, 9, "laplacian"),
    ],
)  # fmt: skip
@pytest.mark.mock_ci(cases="f2-24-70-full")
def test_log_sum_exp_by_every_kernel(folder, dtype, dim, queries, name):
    keys = 1600 if queries == 3 else 90
    arrays, case = inputs(dtype, dim, heads=(2, 1), tokens=(queries, keys)), CASES[name]
    expected = np.logaddexp.reduce(dense(arrays, case)[0], axis=3)
    expected[..., 0] = -np.inf
    for xp, out in ((np, None), (cupy, None), (np, "out.h5")):
        call = {**case.keywords, "mask": lambda query: query > 0, "device": "cuda:0", "out": out}
        assert_lse_close(cqsa.log_sum_exp(*map(xp.asarray, arrays[:2]), **call)[...], expected)


@pytest.mark.mock_ci
def test_out_arrays_are_filled_in_slices_and_complete_for_every_stream(monkeypatch):
    monkeypatch.setattr("cqsa_arrays.calls.outputs.out_arrays.STAGING_BYTES", 1024)
    arrays, pool = inputs("f2", heads=(2, 1), tokens=(50, 40)), cupy.cuda.MemoryPool()
    with cupy.cuda.Stream(non_blocking=True) as stream:
        out = tuple(cupy.zeros(x.shape, x.dtype) for x in arrays[:3])
    with stream, cupy.cuda.using_allocator(pool.malloc):
        cqsa.attention_backward(*arrays, out=out, device="cuda:0")
    assert_right("backward", [x.get() for x in out], arrays, Case())
    assert pool.total_bytes() <= 1024
