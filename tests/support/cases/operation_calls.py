"""A call of every operation on small files. ``releases/stored`` has their jobs: add calls, but change none."""

import h5py
import numpy as np

import cqsa_arrays as cqsa

Q, K, V, GRAD = (f"in.h5:/{name}" for name in ("q", "k", "v", "grad"))
X, LONG, UP, DOWN, GAIN = (f"in.h5:/{name}" for name in ("x", "long", "up", "down", "gain"))


def make_files(tokens=600, width=4, rows=3000):
    """Write "in.h5". Its elements have few digits, and its long arrays repeat, so that archives are small."""
    rng = np.random.default_rng(0)
    shapes = dict.fromkeys(("q", "k", "v", "grad"), (2, tokens, width))
    shapes |= {"up": (16, 8), "down": (8, 16), "gain": (8,), "bias": (tokens,), "x": (101, 8)}
    arrays = {name: (rng.standard_normal(shape) * 8).round().astype("float32") / 8 for name, shape in shapes.items()}
    arrays |= {"x": np.resize(arrays["x"], (rows, 8)), "long": np.resize(arrays["x"], (10 * rows, 8))}
    arrays["mask"] = np.arange(tokens) % 3 != 1
    with h5py.File("in.h5", "w") as file:
        file.update(arrays)


def weighted_sum(x, y):
    return (x * y).sum(axis=-1) / 2


# The name of a function, its arguments and its keywords.
CALLS = {
    "masks": ("attention", (Q, K, V), {"mask": "in.h5:/mask", "causal": True, "bias": "in.h5:/bias", "softcap": 5.0}),
    "formula": (
        "attention",
        (Q, K, V),
        {"mask": cqsa.window(300, 20), "score": lambda product, query, key: product - 0.01 * abs(query - key)},
    ),
    "log_sum_exp": ("log_sum_exp", (Q, K), {"score": cqsa.gaussian(1.5)}),
    "backward": ("attention_backward", (Q, K, V, GRAD), {"causal": True, "bias": cqsa.alibi([0.01, 0.02])}),
    "column_sums": ("column_sums", (Q, K), {"causal": True}),
    "top_k": ("top_k", (Q, K, 3), {"causal": True}),
    "neighbours": ("top_k", (Q, K, 3), {"score": cqsa.gaussian(1.5)}),
    "linear_attention": ("linear_attention", (LONG, LONG, LONG), {}),
    "decay": ("linear_attention", (LONG, LONG, LONG), {"causal": True, "decay": 0.9}),
    "linear": ("linear", (X, UP), {"norm": "rms", "norm_weight": GAIN}),
    "feed_forward": ("feed_forward", (X, UP, DOWN), {"gate": UP, "activation": "silu", "residual": X}),
    "layer_norm": ("layer_norm", (X, GAIN, GAIN), {}),
    "rms_norm": ("rms_norm", (X, GAIN), {}),
    "rotary": ("rotary", (X,), {"frequencies": [2 * np.pi / 101 * i for i in range(4)], "dtype": "float16"}),
    "map_rows": ("map_rows", (weighted_sum, X, X), {}),
}


def call(name, *, plan=False, **settings):
    """Make the call ``name`` on the CPU, or only plan it."""
    function, arguments, keywords = CALLS[name]
    function = getattr(cqsa, function)
    if plan:
        function = getattr(function, "plan", cqsa.plan)
    return function(*arguments, **keywords, device="cpu", **settings)
