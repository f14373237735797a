"""The gain of fast paths of the CPU, each on the kind of call that it was made for.

    python -m benchmarks.cpu.fast_paths [--only top_k] [--json benchmarks/results/fast_paths.json]

A path is switched off by patching the private name that selects it. Runs with and without it take turns, each after a
run that fills the caches. A gain is the median of their ratios. With one thread, times are processor time.
"""

from __future__ import annotations

import argparse
import itertools
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from statistics import median
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import patch

import h5py
import numpy as np

import cqsa_arrays as cqsa
from benchmarks.report import machine, store, table
from cqsa_arrays import masks
from cqsa_arrays.calls import whole_call
from cqsa_arrays.calls.cached import call_cache
from cqsa_arrays.scoring.block_statistics import BlockStatistics
from cqsa_arrays.system.caches import clear_plan_caches

TURNS = 5
LOOP_CALLS = 100
NEVER = 1 << 60  # a threshold that no call reaches
ONE_THREAD = {"device": "cpu", "options": cqsa.Options(threads=1, progress=False)}
TWO_THREADS = {"device": "cpu", "options": cqsa.Options(threads=2, progress=False)}


class Case(NamedTuple):
    """A call that takes a fast path, except while ``switched_off`` is entered."""

    path: str
    description: str
    call: Callable[[], object]
    switched_off: AbstractContextManager[Any]
    threads: int = 1


def normal(*shape: int) -> np.ndarray:
    return np.random.default_rng(0).standard_normal(shape, "float32")


def replacing(name: str, value: object) -> AbstractContextManager[Any]:
    return patch(f"cqsa_arrays.{name}", value)


def loop(call: Callable[[int], object]) -> Callable[[], object]:
    """Return a function that makes many short calls, each with a number that no earlier one had."""
    numbers = itertools.count()
    return lambda: [call(next(numbers)) for _ in range(LOOP_CALLS)]


def masks_of_entries() -> Iterator[Case]:
    q = normal(32, 8, 1, 64)
    k, v = normal(2, 32, 8, 128, 64)

    def decode(number: int) -> object:
        lengths = np.random.default_rng(number).integers(1, 128, 32)
        return cqsa.attention(q, k, v, mask=cqsa.lengths(lengths), **ONE_THREAD)

    make_mask = masks._per_batch_entry

    def without_limits(call: Any, batch: int, _limits: Any, tokens: Any) -> Any:
        return make_mask(call, batch, None, tokens)

    switched_off = replacing("masks._per_batch_entry", without_limits)
    yield Case("lengths as arrays", "decoding, a batch of 32 with new lengths", loop(decode), switched_off)


def masks_of_few_pieces() -> Iterator[Case]:
    q = normal(8, 1, 64)
    k, v = normal(2, 8, 8192, 64)

    def decode(number: int) -> object:
        mask = cqsa.causal(offset=512 + number) & cqsa.window(256, 256, offset=512 + number)
        return cqsa.attention(q, k, v, mask=mask, **ONE_THREAD)

    switched_off = replacing("scoring.masking.tables.FEW_PIECES", 0)
    yield Case("masks of few pieces", "decoding, `causal & window` with a new offset", loop(decode), switched_off)


def thread_pool() -> Iterator[Case]:
    """The pool has no general path. Its alternative is a thread of Python for half of the heads."""
    x = normal(3, 8, 64, 64)

    with ThreadPoolExecutor(1) as executor:

        def by_python_threads() -> None:
            first_half = executor.submit(cqsa.attention, *x[:, :4], **ONE_THREAD)
            cqsa.attention(*x[:, 4:], **ONE_THREAD)
            first_half.result()

        way = SimpleNamespace(call=partial(cqsa.attention, *x, **TWO_THREADS))
        call = loop(lambda _: way.call())
        switched_off = patch.object(way, "call", by_python_threads)
        yield Case("thread pool", "8 heads of 64 tokens, against threads of Python", call, switched_off, threads=2)
        switched_off = patch.object(way, "call", partial(cqsa.attention, *x, **ONE_THREAD))
        yield Case("thread pool", "8 heads of 64 tokens, against one thread", call, switched_off, threads=2)


def divided_keys() -> Iterator[Case]:
    call = partial(cqsa.attention, normal(4, 64), *normal(2, 1 << 19, 64), **TWO_THREADS)
    switched_off = replacing("kernels.cpu.driver.PROBLEM_KEYS_PER_SEGMENT", NEVER)
    yield Case("divided keys", "4 queries, 2^19 keys", call, switched_off, threads=2)


def diagonal_kernel() -> Iterator[Case]:
    switched_off = replacing("operations.attention.reduction.diagonals_for", lambda *_: None)
    x = normal(64**3, 4)
    call = partial(cqsa.attention, x, x, x, mask=cqsa.grid_window((64, 64, 64), 2), **ONE_THREAD)
    yield Case("diagonal kernel", "a window of 5^3 in 64^3 cells, D = 4", call, switched_off)
    x = normal(1 << 20, 4)
    call = partial(cqsa.attention, x, x, x, mask=cqsa.window(3, 3), **ONE_THREAD)
    yield Case("diagonal kernel", "a window of 7 over 2^20 tokens, D = 4", call, switched_off)


def division_of_states() -> Iterator[Case]:
    def by_numpy(state: BlockStatistics, out: np.ndarray | None = None, lse: np.ndarray | None = None) -> None:
        if out is not None:
            state.output(out=out)
        if lse is not None:
            lse[...] = state.lse()

    switched_off = replacing("operations.attention.reduction.cpu_finalize", SimpleNamespace(finalize=by_numpy))
    x = normal(1 << 20, 8)
    options = cqsa.Options(threads=1, progress=False, sync=False)
    attend = partial(cqsa.attention, x, x, x, mask=cqsa.window(127, 0), memory="64MiB", device="cpu", options=options)

    def to_file() -> None:
        with tempfile.TemporaryDirectory() as folder:
            attend(out=f"{folder}/out.h5")

    yield Case("division of states", "a window of 128 over 2^20 tokens, D = 8, to a file", to_file, switched_off)
    yield Case("division of states", "the same to an array, without the log-sum-exp", attend, switched_off)


def gradients_and_column_sums() -> Iterator[Case]:
    call = partial(cqsa.attention_backward, *normal(4, 4, 1024, 64), **ONE_THREAD)
    switched_off = replacing("calls.passes._may_fuse", lambda _: False)
    yield Case("fused backward pass", "4 heads of 1024 tokens", call, switched_off)
    call = partial(cqsa.column_sums, *normal(2, 4, 256, 64), **ONE_THREAD)
    switched_off = replacing("operations.backward.column_sums.MAX_KEPT_BYTES", 0)
    yield Case("kept scores", "column sums, 4 heads of 256 tokens", loop(lambda _: call()), switched_off)


def top_k() -> Iterator[Case]:
    points = normal(51_000, 64)
    call = partial(cqsa.top_k, points[:1000], points[1000:], 10, score=cqsa.gaussian(1.0), **ONE_THREAD)
    switched_off = replacing("operations.top_k.cpu.MIN_PAIR_DIM", NEVER)
    yield Case("screen of top_k", "10 neighbours of 1000 points among 50,000, D = 64", call, switched_off)
    vectors = normal(50_001, 384)
    call = partial(cqsa.top_k, vectors[:1], vectors[1:], 10, **ONE_THREAD)
    switched_off = replacing("operations.top_k.cpu.MAX_SINGLE_ROWS", 0)
    yield Case("top_k of single rows", "1 query, 50,000 keys, D = 384", call, switched_off)
    points = normal(50_000, 3)
    call = partial(cqsa.top_k, points, points, 8, score=cqsa.laplacian(1.0), **ONE_THREAD)
    switched_off = replacing("skipping.tree_pass.MAX_DIM", 0)
    yield Case("tree of top_k", "8 neighbours of 50,000 points, D = 3", call, switched_off)


def error_bounds() -> Iterator[Case]:
    arrays = normal(16, 8), *normal(2, 1 << 20, 8)
    out = cqsa.attention(*arrays, **ONE_THREAD)
    call = partial(cqsa.verify, out, *arrays, progress=False)
    switched_off = replacing("verification.sampling.checks.expected_without_bounds", lambda sample, loops: None)
    yield Case("values first", "`verify` of 16 queries, 2^20 keys, D = 8", call, switched_off, threads=2)
    call = partial(cqsa.verify, 2 * out, *arrays, progress=False)  # only a wrong result needs the bounds
    switched_off = replacing("operations.attention.reference.rows._COMPILED_BOUNDS_PAIRS", NEVER)
    yield Case(
        "compiled error bounds", "a failing `verify` of 16 queries, 2^20 keys, D = 8", call, switched_off, threads=2
    )


def sorted_positions() -> Iterator[Case]:
    x = normal(20_000, 16)
    times = cqsa.table(np.cumsum(np.random.default_rng(0).integers(1, 10, len(x))))
    mask = cqsa.visible(lambda query, key: abs(times[query] - times[key]) <= 160)
    call = partial(cqsa.attention, x, x, x, mask=mask, **ONE_THREAD)
    switched_off = replacing("scoring.masking.visible.with_differences_as_intervals", lambda node, _: node)
    yield Case("windows over sorted positions", "about 64 of 20,000 keys, D = 16", call, switched_off)


def strips() -> Iterator[Case]:
    x = normal(1 << 16, 64)
    with tempfile.TemporaryDirectory() as folder:
        with h5py.File(f"{folder}/x.h5", "w") as file:
            file.create_dataset("x", data=x, chunks=True)
        call = partial(cqsa.attention, *[f"{folder}/x.h5:/x"] * 3, mask=cqsa.window(32, 32), **ONE_THREAD)
        switched_off = replacing("storage.h5.slabs.LONG_RUN_BYTES", 0)
        yield Case("strips", "a window of 65 over 2^16 tokens in h5py's default chunks, D = 64", call, switched_off)


KINDS = (
    masks_of_entries,
    masks_of_few_pieces,
    sorted_positions,
    thread_pool,
    divided_keys,
    diagonal_kernel,
    division_of_states,
    gradients_and_column_sums,
    top_k,
    error_bounds,
    strips,
)


def warm_seconds(case: Case, switch: AbstractContextManager[Any]) -> float:
    """Return the time of the second of two runs. No plan from the other side of the switch is reused."""
    clock = time.process_time if case.threads == 1 else time.perf_counter
    clear_plan_caches()
    with switch, patch.object(call_cache, "_CALLS", {}), patch.object(whole_call, "_SHORT_CALLS", {}):
        case.call()
        start = clock()
        case.call()
        return clock() - start


def measured(case: Case) -> dict[str, object]:
    turns = [(warm_seconds(case, nullcontext()), warm_seconds(case, case.switched_off)) for _ in range(TURNS)]
    return {
        "path": case.path,
        "call": case.description,
        "threads": case.threads,
        "with, ms": round(1e3 * median(fast for fast, _ in turns), 1),
        "without, ms": round(1e3 * median(general for _, general in turns), 1),
        "gain": round(median(general / fast for fast, general in turns), 2),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=[kind.__name__ for kind in KINDS])
    parser.add_argument("--json", metavar="PATH")
    arguments = parser.parse_args()
    kinds = [kind for kind in KINDS if not arguments.only or kind.__name__ in arguments.only]
    rows = table(measured(case) for kind in kinds for case in kind())
    if arguments.json:
        store(arguments.json, {"machine": machine(), "rows": rows})


if __name__ == "__main__":
    main()
