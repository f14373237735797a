"""The float32 numbers of ``Generator(Philox(...)).standard_normal``, for many counters in one call without the GIL.

Sources: Salmon and others, "Parallel random numbers: as easy as 1, 2, 3", 2011 (Philox4x64-10); Marsaglia and Tsang,
"The ziggurat method for generating random variables", 2000. The use of each bit and every rounding follow NumPy.
"""

from __future__ import annotations

import math
from typing import Any

import numba
import numpy as np
from llvmlite import ir
from numba.extending import intrinsic

from ..system.compiled import cached_on_disk, entry_point

_MULTIPLIERS = np.uint64(0xD2E7470EE14C6C93), np.uint64(0xCA5A826395121157)
_KEY_STEPS = np.uint64(0x9E3779B97F4A7C15), np.uint64(0xBB67AE8584CAA73B)
# Where the tail begins, for 256 layers of equal area.
_TAIL = 3.6541528853610088
_UNIFORM_STEP = np.float32(2.0**-24)


def _layers() -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return for each layer the integers that lie wholly under the curve, their spacing, and the curve at its edge."""
    height = math.exp(-(_TAIL**2) / 2)
    area = _TAIL * height + math.sqrt(math.pi / 2) * math.erfc(_TAIL / math.sqrt(2))
    edges = np.zeros(256)
    edges[255] = _TAIL
    for i in range(255, 1, -1):
        edges[i - 1] = math.sqrt(-2 * math.log(area / edges[i] + math.exp(-(edges[i] ** 2) / 2)))
    widths = np.array([area / height, *edges[1:]]) / 2**23
    inside = np.round(np.roll(edges, 1) / widths).astype("i4")
    return inside, np.concatenate([widths, -widths]).astype("f4"), np.exp(-(edges**2) / 2).astype("f4")


INSIDE, SIGNED_WIDTHS, HEIGHTS = _layers()


@intrinsic
def _wide_product(typing_context: Any, a: Any, b: Any) -> Any:
    """Return the upper and the lower 64 bits of a product."""

    def codegen(context: Any, builder: Any, signature: Any, values: Any) -> Any:
        product = builder.mul(*(builder.zext(value, ir.IntType(128)) for value in values))
        halves = [builder.trunc(half, values[0].type) for half in (builder.lshr(product, product.type(64)), product)]
        return context.make_tuple(builder, signature.return_type, halves)

    return numba.types.UniTuple(a, 2)(a, b), codegen


@cached_on_disk
@numba.njit(nogil=True)
def _fill(out: Any, state: Any, longs: Any, words: Any) -> bool:
    for block in range(len(out)):
        for i in range(len(longs)):
            key_a, key_b = state[0], state[1]
            a, b, c, d = np.uint64(i + 1), state[2] + np.uint64(block), state[3], state[4]
            for _ in range(10):
                high_a, low_a = _wide_product(a, _MULTIPLIERS[0])
                high_c, low_c = _wide_product(c, _MULTIPLIERS[1])
                a, b, c, d = high_c ^ b ^ key_a, low_c, high_a ^ d ^ key_b, low_a
                key_a, key_b = key_a + _KEY_STEPS[0], key_b + _KEY_STEPS[1]
            longs[i, 0], longs[i, 1], longs[i, 2], longs[i, 3] = a, b, c, d
        used = filled = 0
        while filled < out.shape[1]:
            if used + 2 > len(words):
                return False
            word = np.int64(words[np.uint64(used)])
            layer, steps = word & 255, word >> 9
            x = np.float32(steps) * SIGNED_WIDTHS[word & 511]
            used += 1
            if steps >= INSIDE[layer]:
                if layer:
                    share = np.float32(words[used] >> 8) * _UNIFORM_STEP
                    used += 1
                    if HEIGHTS[layer] + share * (HEIGHTS[layer - 1] - HEIGHTS[layer]) >= math.exp(-0.5 * x * x):
                        continue
                else:
                    beyond = depth = np.float32(0)
                    while depth + depth <= beyond * beyond:
                        if used + 2 > len(words):
                            return False
                        beyond = np.float32(-1 / _TAIL) * math.log1p(np.float32(words[used] >> 8) * -_UNIFORM_STEP)
                        depth = -math.log1p(np.float32(words[used + 1] >> 8) * -_UNIFORM_STEP)
                        used += 2
                    x = (np.float32(_TAIL) + beyond) * np.float32(-1 if steps & 256 else 1)
            out[block, np.uint64(filled)] = x
            filled += 1
    return True


_SIGNATURE = numba.boolean(numba.float32[:, ::1], numba.uint64[::1], numba.uint64[:, ::1], numba.uint32[::1])


def fill_normal(out: np.ndarray, seed: int, counter: tuple[int, int, int]) -> bool:
    """Fill row i of C-contiguous ``out`` from the counter ``(0, counter[0] + i, *counter[1:])``.

    Return False if a row needs far more random words than the usual 1.022 for each number.
    """
    longs = np.empty((out.shape[1] * 33 // 256 + 8, 4), np.uint64)
    state = np.array([seed % 2**64, seed >> 64, *counter], np.uint64)
    return entry_point(_fill, _SIGNATURE, "random generator")(out, state, longs, longs.reshape(-1).view(np.uint32))
