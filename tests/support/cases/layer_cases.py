"""Calls of the layers, and their textbook formulas in float64."""

import math

import numpy as np

import cqsa_arrays as cqsa

WIDTH, HIDDEN = 12, 20
_rng = np.random.default_rng(0)
W, UP, GATE, DOWN, A, B, C = (
    (_rng.standard_normal(shape) / 2).astype("f4")
    for shape in [(WIDTH, WIDTH), (HIDDEN, WIDTH), (HIDDEN, WIDTH), (WIDTH, HIDDEN), WIDTH, WIDTH, HIDDEN]
)


def rows(*shape, seed=1):
    return np.random.default_rng(seed).standard_normal(shape, "f4")


def gelu(x):
    return x * (1 + np.vectorize(math.erf)(x / math.sqrt(2))) / 2


def silu(x):
    return x / (1 + np.exp(-x))


def turned(x, offset=0):
    half = x.shape[-1] // 2
    angles = np.outer(offset + np.arange(x.shape[-2]), 10000.0 ** (-np.arange(half) / half))
    pairs = (x[..., :half] + 1j * x[..., half:]) * np.exp(1j * angles)
    return np.concatenate([pairs.real, pairs.imag], axis=-1)


# The function, its keywords, and its formula.
LAYERS = {
    "linear": (cqsa.linear, {"weight": W, "bias": B}, lambda x: x @ W.T + B),
    "layer_norm": (
        cqsa.layer_norm, {"weight": A, "bias": B},
        lambda x: (x - x.mean(-1, keepdims=True)) / np.sqrt(x.var(-1, keepdims=True) + 1e-5) * A + B,
    ),
    "rms_norm": (cqsa.rms_norm, {"weight": A, "eps": 1}, lambda x: x / ((x * x).mean(-1)[..., None] + 1) ** 0.5 * A),
    "gelu": (
        cqsa.feed_forward, {"up": UP, "down": DOWN, "up_bias": C, "down_bias": B},
        lambda x: gelu(x @ UP.T + C) @ DOWN.T + B,
    ),
    "swiglu": (
        cqsa.feed_forward, {"up": UP, "down": DOWN, "gate": GATE, "gate_bias": C, "activation": "silu"},
        lambda x: (silu(x @ GATE.T + C) * (x @ UP.T)) @ DOWN.T,
    ),
    "normed": (
        cqsa.feed_forward, {"up": UP, "down": DOWN, "norm": "layer", "norm_weight": A, "norm_bias": B},
        lambda x: gelu(LAYERS["layer_norm"][2](x) @ UP.T) @ DOWN.T,
    ),
    "rotary": (cqsa.rotary, {"offset": 5}, lambda x: turned(x, 5)),
}  # fmt: skip


def split(x, heads):
    return x.reshape(*x.shape[:-1], heads, -1).swapaxes(-2, -3)


def in_files(**arguments):
    """The arguments with each array saved to the current folder."""
    for name, value in arguments.items():
        if isinstance(value, np.ndarray):
            np.save(name, value)
            arguments[name] = f"{name}.npy"
    return arguments


def assert_close(got, expected, tolerance=1e-6):
    assert got.shape == expected.shape
    assert np.abs(np.asarray(got, "f8") - expected).max() <= tolerance * np.abs(expected).max()
