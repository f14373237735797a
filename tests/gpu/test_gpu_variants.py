"""The public functions reach every kernel, with tiles that fit the GPU's shared memory."""

import numpy as np
import pytest
from support.cases.gpu_cases import assert_close, by_dtype, exact, qkv

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cuda.source import CSRC

cupy = pytest.importorskip("cupy", reason="CuPy is not installed")
pytestmark = [pytest.mark.usefixtures("gpu"), pytest.mark.mock_ci]
# Relative Frobenius error.
MAX_ERROR = {"float16": 6e-4, "float32": 2e-6, "float64": 2e-14}


def formula(q, k, v, score):
    """Attention in float64. ``score`` takes scaled products, squared distances of vectors, and distances of tokens."""
    q, k, v = (array.astype("f8") for array in (q, k, v))
    squares = ((q[:, :, :, None] - k[:, :, None]) ** 2).sum(4)
    distance = abs(np.arange(q.shape[2])[:, None] - np.arange(k.shape[2]))
    weights = np.exp(score(q @ k.swapaxes(2, 3) / q.shape[3] ** 0.5, squares, distance))
    return weights @ v / weights.sum(3, keepdims=True)


@pytest.mark.slow
@pytest.mark.mock_ci(80, 86, cases="(64|128|256)-float.*|64-bfloat16")
@by_dtype
@pytest.mark.parametrize("dim", [64, 128, 256])
def test_tiles_fit_shared_memory(dim, dtype) -> None:
    arrays = qkv(1, 1, 270, dim, dtype=dtype)
    assert_close(cqsa.attention(*arrays, causal=True, device="cuda"), exact(*arrays, offset=0)[0])


@pytest.mark.parametrize("cover", ["cqs", "rectangular"])
def test_parts_of_the_keys_in_several_chunks(cover) -> None:
    """Tiles of 256 keys begin with their chunk, and no part may end within one: its keys would count twice."""
    rng, score = np.random.default_rng(0), cqsa.gaussian(1.0)
    q, k, v = (rng.standard_normal((1, 1, rows, dim)).astype("f4") for rows, dim in ((384, 2), (2688, 2), (2688, 1)))
    expected = formula(q, k, v, lambda product, squares, distance: -squares / 2)
    options = cqsa.Options(cover=cover, chunks=3 if cover == "cqs" else None)
    found = cqsa.attention(*map(cupy.asarray, (q, k, v)), score=score, options=options).get()
    np.testing.assert_allclose(found, expected, atol=1e-5)


# Slices are addressed by the sizes of values, states and output. These differ only for float16, which goes both ways.
@pytest.mark.parametrize(
    ("dtype", "dims", "chunks"),
    [
        ("float16", (260, 260), None),
        ("float16", (260, 260), 3),
        ("float32", (260, 130), None),
        ("float32", (260, 260), None),
        ("float64", (40, 260), None),
    ],
    ids=str,
)
def test_long_vectors(dtype, dims, chunks) -> None:
    """Queries and keys in longer tiles, and values slice by slice, whose states are merged."""
    rng, tokens = np.random.default_rng(0), 260 if chunks else 70
    q, k, v = (rng.standard_normal((1, 1, tokens, dim)).astype(dtype) for dim in (dims[0], dims[0], dims[1]))
    expected = exact(q, k, v, offset=0)[0]
    found = cqsa.attention(q, k, v, causal=True, device="cuda", options=cqsa.Options(chunks=chunks))
    error = np.linalg.norm(found.astype("f8") - expected) / np.linalg.norm(expected)
    assert error <= MAX_ERROR[dtype]


@pytest.mark.slow
@pytest.mark.mock_ci(90, cases="float16")
@pytest.mark.parametrize("dtype", ["float16", "float32"])
def test_softcap_has_the_same_bits_if_it_skips_the_large_branch(sabotage, dtype) -> None:
    """Only some tiles of keys have a large score, and one row is NaN."""
    q, k, v = qkv(1, 1, 70, 32, keys=400, dtype=dtype)
    k[0, 0, 150] *= 16
    q[0, 0, 60] = np.nan
    call = {"softcap": 12.0, "device": "cuda"}
    found = cqsa.attention(q, k, v, **call)
    expected = formula(q, k, v, lambda product, squares, distance: 12 * np.tanh(product / 12))
    np.testing.assert_allclose(found.astype("f8"), expected, atol=10 * MAX_ERROR[dtype])
    sabotage("largest >= SMALL_TANH_LIMIT", "true")
    np.testing.assert_array_equal(cqsa.attention(q, k, v, **call).astype("f8"), found.astype("f8"))


SLOPES, VISIBLE = np.array([0.5, 0.25]), np.random.default_rng(1).random((70, 60)) < 0.7
# The arguments of the call, and the score for ``formula``.
SCORES = {
    "softcap and ALiBi": (
        {"softcap": 3.0, "bias": cqsa.alibi(SLOPES)},
        lambda product, squares, distance: 3 * np.tanh(product / 3) - SLOPES[:, None, None] * distance,
    ),
    "formula": (
        {"score": lambda product, query, key: np.tanh(product) - abs(query - key) / 9},
        lambda product, squares, distance: np.tanh(product) - distance / 9,
    ),
    "mask for each pair": ({"mask": VISIBLE}, lambda product, squares, distance: np.where(VISIBLE, product, -np.inf)),
    "negative scale": ({"scale": -(8**-0.5)}, lambda product, squares, distance: -product),
    "distances": ({"score": cqsa.gaussian(4.0)}, lambda product, squares, distance: -squares / 32),
}
# Kernel, score, and the type, rows and dimension that select the kernel. Each kernel applies hooks in code of its own,
# and each hook is compiled for float32 and float64.
SCORED = [
    ("hopper.cu", "softcap and ALiBi", "float16", 70, 32),
    ("half.cu", "mask for each pair", "float16", 70, 20),
    ("few.cu", "formula", "float16", 9, 32),
    ("split.cu", "formula", "float32", 70, 32),
    ("split_wide.cu", "mask for each pair", "float32", 70, 136),
    ("forward.cu", "distances", "float32", 70, 40),
    ("double.cu", "mask for each pair", "float64", 70, 32),
    ("few_plain.cu", "softcap and ALiBi", "float64", 3, 32),
    ("few_plain.cu", "formula", "float64", 2, 32),
    ("rows.cu", "distances", "float16", 70, 8),
    ("forward.cu", "distances", "float64", 9, 20),
    ("forward.cu", "negative scale", "float16", 9, 8),
]


@pytest.mark.parametrize(("source", "name", "dtype", "rows", "dim"), SCORED)
def test_scores(gpu, source, name, dtype, rows, dim, monkeypatch) -> None:
    """By the public function: kernels with a hook, and what the launch tells them."""
    from cqsa_arrays.kernels.cuda.kernel import Launch

    rng, loaded = np.random.default_rng(0), set()
    q, k, v = (rng.standard_normal((1, 2, tokens, dim)).astype(dtype) for tokens in (rows, 60, 60))
    arguments, score = SCORES[name]
    expected = formula(q, k, v, score)
    launch_of = Launch.of
    monkeypatch.setattr(Launch, "of", lambda variant, *rest: loaded.add(variant.source) or launch_of(variant, *rest))
    given = {key: cupy.asarray(one) if isinstance(one, np.ndarray) else one for key, one in arguments.items()}
    found = cqsa.attention(*map(cupy.asarray, (q, k, v)), **given).get()
    if gpu.capability < (8, 0) and not source.startswith(("few", "rows")):
        source = "forward.cu"
    assert loaded == {"half.cu" if source == "hopper.cu" and gpu.capability != (9, 0) else source}
    error = np.linalg.norm(found.astype("f8") - expected) / np.linalg.norm(expected)
    assert error <= MAX_ERROR[dtype]


def test_no_kernel_is_left_out() -> None:
    without_scores = {"merge.cu", "fill_mask.cu"}
    tested_elsewhere = {"window.cu"}  # by test_gpu_window_kernel.py
    assert {source for source, *_ in SCORED} | tested_elsewhere == {
        path.name for path in CSRC.glob("*.cu")
    } - without_scores
