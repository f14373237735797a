"""Force a call to run as a whole or through the executor, and draw calls for both."""

from unittest import mock

import ml_dtypes
import numpy as np

import cqsa_arrays as cqsa
from cqsa_arrays.calls import run

DTYPES = "f4", "f4", "f8", "f2", ml_dtypes.bfloat16


class PlannedError(Exception):
    """A call was planned for the executor."""


def as_whole():
    return mock.patch.object(run, "plan_passes", side_effect=PlannedError)


def by_executor():
    skipped = "plan_whole", "describe_call", "describe_member", "open_short_call"
    return mock.patch.multiple(run, **dict.fromkeys(skipped, lambda *_: None))


def arrays_of(result):
    if isinstance(result, cqsa.BlockStatistics):
        return result.acc, result.m, result.l
    return result if isinstance(result, tuple) else (result,)


def described(result):
    """The types, shapes and bytes of a result."""
    return [(type(x), x.dtype, x.shape, (x.get() if hasattr(x, "get") else x).tobytes()) for x in arrays_of(result)]


def assert_same_both_ways(function, *arrays, **keywords):
    out = keywords.get("out")
    with as_whole():
        result = function(*arrays, **keywords)
        whole = described(result)
        assert described(function(*arrays, **keywords)) == whole, "a cached call differs"
    for returned, given in zip(arrays_of(result), arrays_of(out), strict=True) if out is not None else ():
        assert returned is given
        given[...] = 7
    with by_executor():
        is_same = described(function(*arrays, **keywords)) == whole
    assert is_same, (function.__name__, list(map(np.shape, arrays)), keywords)


def operation_calls(dtype="f4", put=np.asarray):
    """A small call of each operation besides attention, by name: its function, arguments and keywords."""
    rng = np.random.default_rng(0)
    q, grad = put(rng.standard_normal((2, 2, 2, 20, 16)).astype(dtype))
    k, v = put(rng.standard_normal((2, 2, 2, 30, 16)).astype(dtype))
    up, padded = put(rng.standard_normal((16, 16)).astype(dtype)), cqsa.lengths([30, 7])
    return {
        "backward": (cqsa.attention_backward, (q, k, v, grad), {"causal": True}),
        "backward, padded": (cqsa.attention_backward, (q, k[:, :1], v[:, :1], grad), {"mask": padded}),
        "backward, out": (cqsa.attention_backward, (q, k, v, grad), {"out": (q.copy(), k.copy(), v.copy())}),
        "column_sums": (cqsa.column_sums, (q, k[:, :1]), {"mask": padded}),
        "sums, one mask": (cqsa.column_sums, (q, k), {"causal": True, "bias": grad[0, 0, :, :1]}),
        "top_k": (cqsa.top_k, (q, k, 3), {"causal": True}),
        "linear_attention": (cqsa.linear_attention, (k, k, v), {"causal": True, "decay": 0.9}),
        "linear": (cqsa.linear, (q, up), {"residual": grad}),
        "split heads": (cqsa.linear, (q[:, 0], up), {"split_heads": 2}),
        "feed_forward": (cqsa.feed_forward, (q, up, up), {"activation": "silu"}),
        "rms_norm": (cqsa.rms_norm, (q, up[0]), {"out": q.copy()}),
        "rotary": (cqsa.rotary, (q,), {"offset": 3}),
    }


def least_whole_budget(function, *arrays, **keywords):
    low, high = 0, 1 << 28
    while high - low > max(1, high >> 10):
        try:
            with as_whole():
                function(*arrays, memory=(low + high) // 2, **keywords)
            high = (low + high) // 2
        except PlannedError:
            low = (low + high) // 2
    return high


def random_call(seed, many_keys, to_device=None):
    """A function, its arrays and its keywords. On the host, arrays have any strides and may have several types."""
    rng, put = np.random.default_rng(seed), to_device or (lambda array: array)

    def pick(*choices):
        return choices[rng.integers(len(choices))]

    layout, dtype = pick("bhnd", "bhnd", "bnhd", "hnd", "nhd", "nd"), pick(*DTYPES)
    batch = pick(1, 2, 3) if "b" in layout else 1
    heads, key_heads = pick((1, 1), (2, 2), (4, 2), (3, 1)) if "h" in layout else (1, 1)
    rows, keys = pick(1, 3, *rng.integers(1, 130, 2).tolist()), pick(1, *rng.integers(1, 300, 4).tolist())
    dim, width = pick((8, 8), (32, 16), (3, 7), (1, 1), (16, 264))
    if seed % 8 == 0:
        rows, keys, dim, width = pick(1, 5), many_keys, 8, 8

    def strided(array):
        return put(array) if to_device else pick(array, array, array[::-1], array[..., ::-1], np.asfortranarray(array))

    def normal(*shape, axes=layout, dtype=dtype):
        return strided(rng.standard_normal([shape["bhnd".index(axis)] for axis in axes], "f4").astype(dtype))

    def pairs():
        return rng.random([pick(1, n, n) for n in (batch, heads, rows, keys)][pick(0, 1, 2, 3) :])

    function = pick(cqsa.attention, cqsa.attention, cqsa.statistics, cqsa.log_sum_exp)
    arrays = [normal(batch, heads, rows, dim, dtype=dtype if to_device else pick(dtype, dtype, "f2"))]
    arrays += [normal(batch, key_heads, keys, n) for n in ((dim,) if function is cqsa.log_sum_exp else (dim, width))]
    shown, bias = strided(pairs() < 0.7), strided(pairs().astype(dtype if to_device else pick(*DTYPES)))
    lengths = cqsa.lengths([keys, *rng.integers(0, keys + 1, batch - 1)])
    masks = (
        None, None, cqsa.causal(9), cqsa.causal(-(rows // 2)), cqsa.window(20, 5), lengths,
        cqsa.window(4, 0) | cqsa.global_tokens(2), cqsa.segments(np.arange(rows) // 9, np.arange(keys) // 999),
        cqsa.block_sparse(np.ones((heads, 1, 1), bool), (rows, keys)), lengths & cqsa.window(7, 3),
        (lambda query, key, head: key <= query + head) if keys < 9999 else None,
    )  # fmt: skip
    # Each combination of these compiles a kernel.
    scores = (
        {}, {}, {}, {"scale": -0.3}, {"mask": shown}, {"mask": lengths & shown}, {"bias": bias},
        {"scale": 2, "softcap": 3.0}, {"score": cqsa.gaussian(1.5)}, {"scale": rng.random(heads)},
        {"score": lambda product, head: product + head, "bias": cqsa.alibi(rng.random(heads)) + bias},
    )  # fmt: skip
    keywords = {"mask": pick(*masks), "causal": pick(False, False, True), **pick(*scores)}
    keywords["layout"] = layout if "nh" in layout else pick(None, layout)
    keywords["options"] = cqsa.Options(threads=pick(None, 1, 3))
    if function is cqsa.attention:
        keywords |= pick({}, {"dtype": pick(*DTYPES)}, {"out": normal(batch, heads, rows, width, dtype=pick(*DTYPES))})
        if to_device and np.dtype(keywords.get("dtype", "f4")) == "f8":  # else the host would convert the inputs
            arrays = [put(array.get().astype("f8")) for array in arrays]
    elif function is cqsa.log_sum_exp and pick(False, True):
        axes = [axis for axis in "bhn" if axis in layout]
        keywords["out"] = normal(batch, heads, rows, axes=axes, dtype="f8" if dtype == "f8" else "f4")
    return function, arrays, keywords


def assert_whole_plan_fits(function, arrays, keywords):
    """With the least budget of a whole call, the planner chooses the plan that this call computes."""
    memory = least_whole_budget(function, *arrays, **keywords)
    with by_executor(), mock.patch.object(run, "make_ready", wraps=run.make_ready) as ready:
        function(*arrays, memory=memory, **keywords)
    assert ready.call_args.args[0].reason == "the whole problem fits the budget"
