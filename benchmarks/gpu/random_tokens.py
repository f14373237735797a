"""Writes gigabytes of random tokens in seconds, as the input of a job that is shorter than ``cqsa make`` would be."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor

import numpy as np

from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage import InputSpec, OutputFile

HEAD_DIM = 8
BLOCK_TOKENS = 1 << 18


def write_tokens(path: str, tokens: int) -> None:
    """Write one dataset of float16 with the names /q, /k and /v, as ``cqsa make --layout nd --shared`` does.

    Each element is drawn from a table of normal numbers, which is several times as fast as making a new one. No block
    repeats another, so a job that reads the wrong block has a wrong result.
    """
    normals = np.random.default_rng(0).standard_normal(1 << 16).astype("float16")
    arrays = InputSpec(tokens, head_dim=HEAD_DIM, dtype="float16", layout="nd", shared=True).arrays

    def write_block(start: int) -> None:
        block_tokens = Range(start, min(start + BLOCK_TOKENS, tokens))
        random_words = np.random.SFC64(start).random_raw(len(block_tokens) * HEAD_DIM // 4)
        block = normals.take(random_words.view("uint16"))
        file.write("q", Range(0, 1), Range(0, 1), block_tokens, block.reshape(1, 1, -1, HEAD_DIM))

    with OutputFile.create(path, arrays, attributes={}, links={"/k": "/q", "/v": "/q"}) as file:
        with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
            list(pool.map(write_block, range(0, tokens, BLOCK_TOKENS)))
        file.finish()
