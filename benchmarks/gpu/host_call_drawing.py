"""Draws large calls whose data are on the host. ``from_host`` times them."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

# A repeated value is drawn more often. A change to these lists or their order changes the calls of every seed.
CHOICES = {
    "regime": [
        "square", "few queries", "few queries", "few keys", "many short", "window", "window", "grid", "linear", "layer",
    ],
    "operation": ["attention", "attention", "attention", "log_sum_exp", "top_k", "column_sums", "attention_backward"],
    "dtype": ["float16", "float32", "float32", "float64"],
    "dim": [3, 8, 32, 64, 128, 384],
    "score": ["dot", "gaussian"],
    "source": ["numpy", "hdf5"],
    "memory": [None, None, "256MiB"],
}  # fmt: skip
# In the units of ``pair_cost``. With 512 MiB of input, this is about a second of work for 16 cores.
WORK_PER_INPUT_BYTE = 200
SHORT_SEQUENCE_HEADS = 4


@dataclass(frozen=True)
class Call:
    """One choice from each of ``CHOICES``, and the shape of the large input.

    ``few`` is the number of the few queries or keys, the length of a window or of a short sequence, or the radius of a
    window in a grid.
    """

    number: int
    regime: str
    operation: str
    dtype: str
    dim: int
    score: str
    source: str
    memory: str | None
    few: int
    shape: tuple[int, ...] = ()

    @property
    def row_bytes(self) -> int:
        return self.dim * np.dtype(self.dtype).itemsize

    def __str__(self) -> str:
        kind = f"{self.regime}: {self.operation} {self.score} {self.dtype}"
        return f"{kind} {self.shape} few={self.few} {self.source} memory={self.memory}"


def pair_cost(call: Call) -> int:
    """Return the rough work for one pair of a query and a key."""
    cost = call.dim + 16
    if call.dtype == "float64":
        cost *= 2
    if call.operation == "attention_backward":
        cost *= 3
    return cost


def draw_call(seed: int, number: int, input_bytes: int) -> Call:
    """Return call ``number`` of ``seed``, with about ``input_bytes`` of input at most. These change only its shape."""
    rng = np.random.default_rng([seed, number])
    choices = {name: values[rng.integers(len(values))] for name, values in CHOICES.items()}
    call = Call(number, **choices, few=int(2 ** rng.uniform(2, 11)))

    if call.regime == "grid":
        axes = int(rng.integers(2, 4))
        radius = int(rng.integers(2, 4))
        shape = (int((input_bytes / 64) ** (1 / axes)),) * axes
        call = replace(call, operation="attention", dtype="float32", score="gaussian")
        return replace(call, dim=3**axes, few=radius, shape=shape)
    if call.regime in ("linear", "layer"):
        call = replace(call, operation=call.regime, score="dot", dim=min(max(call.dim, 32), 128))
        return replace(call, shape=(input_bytes // 4 // call.row_bytes, call.dim))

    pairs = WORK_PER_INPUT_BYTE * input_bytes // pair_cost(call)
    if call.regime == "square":
        return replace(call, shape=(int(pairs**0.5), call.dim))
    rows = min(input_bytes // call.row_bytes, pairs // max(call.few, 32))
    rows = max(rows, 2 * call.few)
    if call.regime == "many short":
        batch = max(rows // call.few // SHORT_SEQUENCE_HEADS, 1)
        return replace(call, shape=(batch, SHORT_SEQUENCE_HEADS, call.few, call.dim))
    return replace(call, shape=(rows, call.dim))
