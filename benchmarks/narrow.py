"""Durable jobs on float16 files with little work for each token, beside their yardsticks and their expected times.

Run ``cqsa doctor`` first. A job and its yardstick take turns, and the best time of each counts.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial

import numpy as np
from billion import drop_from_cache, read_s
from report import machine, store, table

import cqsa_arrays as cqsa
from cqsa_arrays.storage import InputSpec, make_inputs

QUERIES, DENSE_TOKENS, MEMORY_ELEMENTS = 16, 1 << 14, 1 << 27


def seconds(work: Callable[..., object], *arguments: object, **keywords: object) -> float:
    began = time.perf_counter()
    work(*arguments, **keywords)
    return time.perf_counter() - began


def rows(tokens: int, dim: int, repeats: int, folder: str) -> Iterator[dict[str, object]]:
    def made(name: str, tokens: int) -> cqsa.DiskArray:
        make_inputs(f"{folder}/{name}.h5", InputSpec(tokens, head_dim=dim, dtype="float16", shared=True, seed=tokens))
        return cqsa.open(f"{folder}/{name}.h5").q

    x, few, dense = made("x", tokens), made("few", QUERIES), made("dense", 3 * DENSE_TOKENS)
    path, resident, window = f"{folder}/x.h5", np.array(x[..., : MEMORY_ELEMENTS // dim, :], "f4"), cqsa.window(127, 0)

    def window_s() -> float:
        return seconds(cqsa.attention, *[resident] * 3, mask=window, device="cpu") * tokens / resident.shape[-2]

    def dense_s(pairs: int) -> float:
        return seconds(cqsa.attention, *[resident[..., :DENSE_TOKENS, :]] * 3, device="cpu") * pairs / DENSE_TOKENS**2

    def few_s(prepare: Callable[[str], object]) -> float:
        prepare(path)
        longer_s = max(read_s(path), dense_s(QUERIES * tokens))
        prepare(path)
        return longer_s

    for name, q, k, mask, yardstick in (
        ("window of 128", x, x, window, window_s),
        (f"{QUERIES} queries, keys in the page cache", few, x, None, partial(few_s, read_s)),
        (f"{QUERIES} queries, keys on the disk", few, x, None, partial(few_s, drop_from_cache)),
        ("no mask", dense, dense, None, partial(dense_s, (3 * DENSE_TOKENS) ** 2)),
    ):
        out, times = f"{folder}/out.h5", []
        call = {"mask": mask, "out": out, "device": "cpu", "memory": "1GiB", "options": cqsa.Options(durable=True)}
        expected_s = cqsa.plan(q, k, k, **call).expected_s
        for _ in range(repeats):
            times.append((yardstick(), seconds(cqsa.attention, q, k, k, **call)))
            os.remove(out)
        yardstick_s, job_s = np.min(times, axis=0).tolist()
        yield {
            "job": name, "keys": k.shape[-2], "D": dim, "s": job_s, "yardstick s": yardstick_s,
            "ratio": job_s / yardstick_s, "expected s": expected_s,
        }  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tokens", type=int, default=1 << 24)
    parser.add_argument("--dim", type=int, default=8)
    parser.add_argument("--repeats", type=int, default=7)
    parser.add_argument("--directory", help="for the files (default: temporary)")
    parser.add_argument("--json", metavar="PATH")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=arguments.directory) as folder:
        results = table(rows(arguments.tokens, arguments.dim, arguments.repeats, folder))
    if arguments.json:
        store(arguments.json, {"machine": machine(), "rows": results})


if __name__ == "__main__":
    main()
