"""Drawn calls with masks and biases of the keys, small enough for their formulas in float64."""

from dataclasses import dataclass, field, replace

import h5py
import numpy as np

import cqsa_arrays as cqsa
from cqsa_arrays.engine import executor
from cqsa_arrays.engine.allocation import allocate
from cqsa_arrays.planner import enumeration
from cqsa_arrays.storage.libraries import key_vectors

OPERATIONS = ("attention", "statistics", "log_sum_exp", "top_k", "column_sums", "attention_backward")
OTHER_MASKS = ("none", "causal", "window", "segments", "lengths", "pairs", "column", "function", "either", "grid")
PLACES = ("numpy", "npy", "fortran", "hdf5", "chunked", "gzip", "memmap")
BIAS_DTYPES = ("float32", "float64", "float16", ">f4", "int16", "int64")
MASK_DTYPES = ("bool", "uint8", "int32")
PIECE_KEYS = 100
TOP = 3


def choose_paging(monkeypatch, *, is_paged):
    """Let short vectors have several pieces, and choose how to hold them. Return the list of the plans that run."""
    plans = []

    def recorded(plan, *arguments):
        plans.append(plan)
        return allocate(plan, *arguments)

    def plan_as_chosen(problem, budget, plan_of):
        return plan_of(replace(problem, pages_key_vectors=is_paged))

    monkeypatch.setattr(executor, "allocate", recorded)
    monkeypatch.setattr(key_vectors, "PIECE_KEYS", PIECE_KEYS)
    monkeypatch.setattr(enumeration, "KEY_BLOCK_TOKENS", 384)
    monkeypatch.setattr("cqsa_arrays.calls.plans.plan_whole_or_paged", plan_as_chosen)
    return plans


def stored(array, place, name):
    """Return ``array`` as a user passes it from this ``place``."""
    if place == "numpy":
        return array
    if place in ("npy", "fortran", "memmap"):
        np.save(f"{name}.npy", np.asfortranarray(array) if place == "fortran" else array)
        return np.load(f"{name}.npy", mmap_mode="r") if place == "memmap" else cqsa.open(f"{name}.npy")
    chunks = None if place == "hdf5" else (*[1] * (array.ndim - 1), min(150, array.shape[-1]))
    with h5py.File(f"{name}.h5", "w") as file:
        file.create_dataset("x", data=array, chunks=chunks, compression="gzip" if place == "gzip" else None)
    return cqsa.open(f"{name}.h5:/x")


@dataclass
class DrawnCall:
    """``seen`` and ``added`` broadcast to all pairs, and say what the ``keywords`` mean."""

    operation: str
    other_mask: str
    q: np.ndarray
    k: np.ndarray
    v: np.ndarray
    grad_output: np.ndarray
    seen: np.ndarray
    added: np.ndarray
    keywords: dict
    options: dict
    in_files: bool
    places: list = field(default_factory=list)

    def run(self, device):
        """Return the results in float64. Those of ``top_k`` are its scores."""
        q, k, v = self.q, self.k, self.v
        if self.in_files:
            q, k, v = (stored(array, "npy", name) for name, array in zip("qkv", (q, k, v), strict=True))
        further = {"attention": [v], "statistics": [v], "top_k": [TOP], "attention_backward": [v, self.grad_output]}
        options = cqsa.Options(progress=False, **self.options)
        function = getattr(cqsa, self.operation)
        result = function(q, k, *further.get(self.operation, []), **self.keywords, device=device, options=options)
        if self.operation == "statistics":
            result = result.output()
        if self.operation == "top_k":
            result, _ = result
        return [np.asarray(array, "f8") for array in (result if isinstance(result, tuple) else (result,))]

    def exact(self):
        q, k, v, grad_output = (array.astype("f8") for array in (self.q, self.k, self.v, self.grad_output))
        group = q.shape[1] // k.shape[1]
        k, v = (np.repeat(array, group, axis=1) for array in (k, v))
        scale = q.shape[3] ** -0.5
        scores = np.where(self.seen, scale * q @ k.swapaxes(2, 3) + self.added, -np.inf)
        if self.operation == "top_k":
            return [-np.sort(-scores)[..., :TOP]]
        with np.errstate(divide="ignore"):
            lse = np.log(np.exp(scores).sum(3))
        weights = np.exp(scores - np.where(lse == -np.inf, 0, lse)[..., None])
        out = weights @ v
        if self.operation != "attention_backward":
            return [{"log_sum_exp": lse, "column_sums": weights.sum(2)}.get(self.operation, out)]
        slopes = weights * (grad_output @ v.swapaxes(2, 3) - (grad_output * out).sum(3, keepdims=True))
        of_heads = scale * slopes.swapaxes(2, 3) @ q, weights.swapaxes(2, 3) @ grad_output
        dk, dv = (array.reshape(len(q), -1, group, *array.shape[2:]).sum(2) for array in of_heads)
        return [scale * slopes @ k, dk, dv]


def exact_results(operation, q, k, v, seen=np.True_, added=0.0):
    """Return ``DrawnCall.exact`` for these arrays of four axes. Gradients are those for q as ``grad_output``."""
    return DrawnCall(operation, "none", q, k, v, q, seen, added, {}, {}, in_files=False).exact()


def _other_mask(kind, rng, batch, queries, keys):
    """Return a mask of this ``kind``, or None, and the pairs that it shows."""
    i = np.arange(queries)[:, None]
    j = np.arange(keys)
    if kind == "causal":
        return cqsa.causal(keys - queries), j <= i + keys - queries
    if kind in ("window", "either"):
        left, right = map(int, rng.integers(0, 90, 2))
        return cqsa.window(left, right), (i - left <= j) & (j <= i + right)
    if kind == "segments":
        query_ids, key_ids = np.sort(rng.integers(0, 4, queries)), np.sort(rng.integers(0, 4, keys))
        return cqsa.segments(query_ids, key_ids), query_ids[:, None] == key_ids
    if kind == "lengths":
        lengths = rng.integers(keys // 2, keys, batch)
        return cqsa.lengths(lengths), j < lengths[:, None, None, None]
    if kind in ("pairs", "column"):
        shown = rng.random((queries, keys if kind == "pairs" else 1)) < 0.7
        return cqsa.window(None, None) & shown, shown
    if kind == "function":
        return cqsa.visible(lambda query, key: (query + key) % 3 != 0), (i + j) % 3 != 0
    if kind == "grid":
        return cqsa.grid_window((keys // 20, 20), 2), (abs(i // 20 - j // 20) <= 2) & (abs(i % 20 - j % 20) <= 2)
    return None, np.True_


def draw_call(seed, *, device="cpu", max_tokens=1500):
    """Return call number ``seed``, and write its vectors to the current folder."""
    rng = np.random.default_rng([177, seed])

    def pick(*values):
        return values[rng.integers(len(values))]

    operation = OPERATIONS[seed % len(OPERATIONS)]
    other_mask = pick(*OTHER_MASKS)
    batch, key_heads, group = pick(1, 1, 2), pick(1, 1, 2), pick(1, 1, 2)
    heads = key_heads * group
    keys = int(rng.integers(max_tokens // 3, max_tokens))
    queries = pick(keys, keys, int(rng.integers(2, keys)), pick(1, 5))
    if other_mask == "grid":
        queries = keys = keys // 20 * 20
    dim = pick(3, 8)
    dtype = pick("float32", "float32", "float64", "float16")
    q, grad_output = rng.standard_normal((2, batch, heads, queries, dim)).astype(dtype)
    k, v = rng.standard_normal((2, batch, key_heads, keys, dim)).astype(dtype)
    mask, seen = _other_mask(other_mask, rng, batch, queries, keys)

    def shape_of_vector():
        return pick((keys,), (batch, 1, 1, keys), (batch, heads, 1, keys), (heads, 1, keys))

    keywords = {}
    places = []
    added = np.float64(0)
    has_bias, mask_count = pick((True, 0), (True, 1), (False, 1), (True, 2))
    if has_bias:
        bias = (2 * rng.standard_normal(shape_of_vector())).astype(pick(*BIAS_DTYPES))
        if bias.dtype.kind == "f":
            bias[rng.random(bias.shape) < 0.1] = -np.inf
        places.append(pick(*PLACES))
        keywords["bias"] = stored(bias, places[-1], "bias")
        added = bias.astype("f8")
    for number in range(mask_count):
        flags = rng.random(shape_of_vector()) < (0.05 if other_mask == "either" else 0.8)
        places.append(pick(*PLACES))
        given = stored(flags.astype(pick(*MASK_DTYPES)), places[-1], f"mask{number}")
        if mask is None:
            mask = cqsa.window(None, None)
        mask = mask | given if other_mask == "either" else mask & given
        seen = seen | flags if other_mask == "either" else seen & flags
    if mask is not None:
        keywords["mask"] = mask
    if operation in ("attention", "attention_backward"):
        keywords["dtype"] = "float64" if dtype == "float64" else "float32"

    options = dict(pick({"chunks": 3}, {"chunks": 7}, {"chunks": 4}, *2 * [{"cover": "rectangular"}]))
    if rng.random() < 0.3:
        keywords["memory"] = "smallest"
    if rng.random() < 0.2:
        options["lanes"] = 2
    if device == "cpu" and operation in ("attention", "log_sum_exp") and rng.random() < 0.25:
        options["kernel"] = "numba"
    in_files = bool(rng.integers(2))
    return DrawnCall(operation, other_mask, q, k, v, grad_output, seen, added, keywords, options, in_files, places)


def run_in_small_budget(call, device):
    """Run ``call``. If it asks for the "smallest" budget, take the one that its refusal names, and a little more."""
    if call.keywords.get("memory") != "smallest":
        return call.run(device)
    try:
        call.keywords["memory"] = 1
        call.run(device)
    except cqsa.BudgetError as error:
        call.keywords["memory"] = error.needed_bytes + (30 << 10)
    try:
        return call.run(device)
    finally:
        call.keywords["memory"] = "smallest"


def assert_close(results, expected, dtype, label=""):
    tolerance = {"float16": 5e-3, "float32": 2e-5, "float64": 1e-11}[np.dtype(dtype).name]
    for result, exact in zip(results, expected, strict=True):
        size = max(1, np.abs(exact[np.isfinite(exact)]).max(initial=0))
        np.testing.assert_allclose(result, exact, rtol=0, atol=tolerance * size, err_msg=label, strict=True)


def denoise_with_gaps(shape, edges, device, memory=None, **options):
    """Return the non-local means of a drawn volume with missing cells, and with a weight for each cell."""
    rng = np.random.default_rng(0)
    volume, weights = rng.standard_normal((2, *shape), "f4")
    volume[rng.random(shape) < 0.1] = np.nan
    patches = cqsa.patches(volume, 3, edges=edges, fill=0)
    return cqsa.attention(
        patches, patches, cqsa.patches(volume, 1), score=cqsa.gaussian(5), bias=cqsa.patches(weights, 1),
        mask=cqsa.grid_window(shape, 2, edges="wrap" if edges == "wrap" else "clip"), device=device, memory=memory,
        options=cqsa.Options(progress=False, **options),
    )  # fmt: skip
