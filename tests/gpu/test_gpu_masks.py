"""Masks made from arrays on a GPU, whose rows see several intervals of keys, and heads different ones."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
from support.cases.gpu_cases import assert_close, by_cover, by_dtype, exact_where, least_bytes, qkv, sized

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.scoring.ranges import Range

BATCH, HEADS, QUERIES, KEYS = 2, sized(3, 2), 700, 900
rng = np.random.default_rng(0)
PACKED = np.sort(rng.integers(0, 7, KEYS))
MASKS: dict[str, Callable[[], cqsa.Mask]] = {
    "lengths": lambda: cqsa.lengths([900, 130], [700, 0]),
    "offsets": lambda: cqsa.window(100, 7, offset=[200, -30]),
    "documents": lambda: cqsa.segments(PACKED[:QUERIES], PACKED) & cqsa.causal(),
    "documents that return": lambda: cqsa.segments(PACKED[:QUERIES] % 2, PACKED % 2),
    "blocks": lambda: cqsa.block_sparse(rng.random((11, 15)) < 0.3, (64, 60)),
    "blocks of heads": lambda: cqsa.block_sparse(rng.random((HEADS, 11, 15)) < 0.3, (64, 60)),
    "global tokens": lambda: cqsa.window(50, 50) | cqsa.global_tokens(5),
}
by_mask = pytest.mark.parametrize("name", MASKS)


def shown(mask: cqsa.Mask) -> np.ndarray:
    """The pairs that a mask shows, (batch, heads, queries, keys)."""
    found, keys = np.zeros((BATCH, HEADS, QUERIES, KEYS), bool), np.arange(KEYS)
    for b, h in np.ndindex(BATCH, HEADS):
        for layer in mask.of(b, h).layers:
            low, high = layer.bounds(Range(0, QUERIES))[..., None]
            found[b, h] |= (low <= keys) & (keys < high)
    return found


@by_dtype
@by_mask
def test_masks_from_arrays(xp, dtype, name):
    arrays, mask = qkv(BATCH, HEADS, QUERIES, 64, keys=KEYS, dtype=dtype), MASKS[name]()
    out = cqsa.attention(*map(xp.asarray, arrays), mask=mask, device="cpu" if xp is np else "cuda")
    assert_close(out, exact_where(*arrays, shown(mask), 1 / 8)[0])


@by_cover
@by_mask
@pytest.mark.mock_ci(cases="(blocks of heads|documents that return)-.*")
def test_masks_from_arrays_in_many_chunks(gpu, cover, name):
    arrays, mask = qkv(BATCH, HEADS, QUERIES, 64, keys=KEYS, dtype="f2"), MASKS[name]()
    call = {"mask": mask, "device": "cuda", "options": Options(cover=cover)}
    out = cqsa.attention(*arrays, memory=least_bytes(*arrays, **call), **call)
    assert_close(out, exact_where(*arrays, shown(mask), 1 / 8)[0])
