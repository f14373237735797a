"""Writes gigabytes of random tokens in seconds, as the input of a job that is shorter than ``cqsa make`` would be."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor

import h5py
import numpy as np

from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage import InputSpec, OutputFile

HEAD_DIM = 8
BLOCK_TOKENS = 1 << 18
SEGMENT_TOKENS = 1024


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


def write_weights(path: str, tokens: int) -> None:
    """Write /weights, the logarithm of a weight for each token in float32, and /flags, which hide one token in 16."""
    normals = np.random.default_rng(1).standard_normal(1 << 16, "float32")
    with h5py.File(path, "w") as file:
        weights = file.create_dataset("weights", (tokens,), "float32")
        flags = file.create_dataset("flags", (tokens,), "bool")
        for block in Range(0, tokens).split(BLOCK_TOKENS):
            draws = np.random.default_rng([1, block.start]).integers(1 << 16, size=len(block), dtype="uint16")
            weights[block.slice] = normals.take(draws)
            flags[block.slice] = draws % 16 > 0


def write_ids(path: str, tokens: int) -> None:
    """Write /ids, in int32, for segments of ``SEGMENT_TOKENS``."""
    with h5py.File(path, "w") as file:
        ids = file.create_dataset("ids", (tokens,), "int32")
        for block in Range(0, tokens).split(BLOCK_TOKENS):
            ids[block.slice] = np.arange(block.start, block.stop) // SEGMENT_TOKENS
