"""
CQS Divide
==========

CQS Divide cuts attention into independent tasks, each of which needs only a few chunks of the tokens. This example
writes out the algorithm, and then measures its main property: memory follows the size of a task, and the result stays
the same.
"""

import mmap
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import h5py
import matplotlib.pyplot as plt
import numpy as np

import cqsa_arrays as cqsa
from cqsa_arrays.demo import show_or_save

# %%
# The cover
# ---------
#
# With 7 chunks there are 7 tasks. Each loads 3 chunks, and any two chunks meet in exactly one task.

tasks = cqsa.divide(tokens=700, chunks=7)
owners = np.zeros((700, 700), int)  # the task that computes each score
for number, task in enumerate(tasks):
    print(f"task {number} loads the tokens", ", ".join(f"{chunk.start}:{chunk.stop}" for chunk in task.chunks))
    for queries, keys in task.pairs:
        owners[queries, keys] = number

# %%
# The algorithm
# -------------
#
# :func:`~cqsa_arrays.statistics` computes the partial result of one pair of chunks; your own kernel could take its
# place. :func:`~cqsa_arrays.merge` combines the partial results of the same queries, in any order.

rng = np.random.default_rng(0)
q, k, v = rng.standard_normal((3, 700, 64))

partial = {}  # for each chunk of queries, by its first token
for task in tasks:
    for queries, keys in task.pairs:
        block = cqsa.statistics(q[queries], k[keys], v[keys])
        if queries.start in partial:
            block = cqsa.merge(partial[queries.start], block)
        partial[queries.start] = block
out = np.concatenate([partial[start].output() for start in sorted(partial)])

# %%
# The result equals the textbook formula, apart from rounding.

weights = np.exp(q @ k.T / np.sqrt(64))
formula = weights @ v / weights.sum(axis=1, keepdims=True)
print(f"relative error against the formula: {cqsa.compare(out, formula).frobenius:.1e}")

# %%
# More chunks, less memory
# ------------------------
#
# :func:`~cqsa_arrays.attention` runs the same algorithm from file to file. Write the inputs of a larger job, whose
# matrix of scores would take 256 MiB.

TOKENS = 8192
MIB = 2**20

folder = tempfile.TemporaryDirectory()
inputs = Path(folder.name) / "qkv.h5"
with h5py.File(inputs, "w") as file:
    for name in "qkv":
        file[name] = rng.standard_normal((TOKENS, 256), dtype="float32")
stored = [f"{inputs}:/{name}" for name in "qkv"]

# %%
# Each run gets the smallest budget that its chunks need, which a ``BudgetError`` tells. The partial results then wait
# on disk between tasks. With a larger budget they would stay in RAM, and hide the size of a task. To measure the peak,
# we ask the operating system for the memory of this process every millisecond.


def smallest_budget(**settings):
    """Return the bytes that the job needs with these settings."""
    try:
        return cqsa.plan(*stored, memory="1KiB", **settings).memory_bytes
    except cqsa.BudgetError as error:
        return error.needed_bytes


def resident_bytes():
    """Return the RAM that this process uses, including mapped pages of files."""
    if sys.platform == "linux":
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * mmap.PAGESIZE
    import psutil  # installed with cqsa_arrays on other systems

    return psutil.Process().memory_info().rss


def measure(arrays, **settings):
    """Run attention. Return the peak of the memory that it adds to the process, and its seconds."""
    with ThreadPoolExecutor(1) as pool:
        before = peak = resident_bytes()
        start = time.perf_counter()
        job = pool.submit(cqsa.attention, *arrays, **settings)
        while wait([job], timeout=0.001).not_done:
            peak = max(peak, resident_bytes())
        job.result()
        return peak - before, time.perf_counter() - start


def settings_for(chunks):
    """Return the arguments of a run on one core."""
    options = cqsa.Options(cover="cqs", chunks=chunks, threads=1, overwrite=True)
    return {"device": "cpu", "out": Path(folder.name) / f"{chunks}.h5", "options": options}


# %%
# The first run also compiles and loads the kernels, so it does not count. Every result is compared with that of a
# single chunk, which is attention without any division.

counts = (1, 3, 7, 21, 57)
measure(stored, memory=smallest_budget(**settings_for(7)), **settings_for(7))

budgets, peaks, seconds = [], [], []
print("chunks  tokens in a task     budget  measured peak    time  difference from 1 chunk")
for chunks in counts:
    settings = settings_for(chunks)
    budget = smallest_budget(**settings)
    peak, elapsed = measure(stored, memory=budget, **settings)
    budgets.append(budget / MIB)
    peaks.append(peak / MIB)
    seconds.append(elapsed)
    loaded = sum(chunk.stop - chunk.start for chunk in cqsa.divide(TOKENS, chunks)[0].chunks)
    difference = 0.0  # the run with one chunk is the reference
    if chunks > 1:
        difference = cqsa.compare(f"{settings['out']}:/out", f"{settings_for(1)['out']}:/out").frobenius
    print(f"{chunks:6}{loaded:18,}{budgets[-1]:7.1f} MiB{peaks[-1]:11.1f} MiB{elapsed:6.2f} s{difference:25.1e}")

# %%
# Memory falls with the size of a task. Every run computes each score once, so the time rises only by the cost of
# reading chunks again and of moving partial results.

figure, (cover, memory, duration) = plt.subplots(1, 3, figsize=(10.5, 3.6), layout="constrained")

cover.imshow(owners, cmap="Pastel2", vmin=0, vmax=8, interpolation="nearest")
for row in range(50, 700, 100):
    for column in range(50, 700, 100):
        cover.text(column, row, owners[row, column], ha="center", va="center")
cover.set(title="Which task computes a pair", xlabel="keys", ylabel="queries")

memory.axhline(TOKENS**2 * 4 / MIB, color="#c2703d", label="matrix of scores")
memory.loglog(counts, budgets, "--", color="#6b7680", label="budget")
memory.loglog(counts, peaks, "o-", color="#0f766e", label="measured peak")
memory.set(title=f"Memory for {TOKENS:,} tokens", ylabel="MiB", ylim=(1, 500))
memory.yaxis.set_major_formatter("{x:g}")
memory.legend(frameon=False, loc=(0.4, 0.57))

duration.semilogx(counts, seconds, "o-", color="#0f766e")
duration.set(title="Measured time on one core", ylabel="seconds", ylim=(0, 1.2 * max(seconds)))

for axes in memory, duration:
    axes.set_xticks(counts, counts)
    axes.set_xticks([], minor=True)
    axes.set_xlabel("chunks")
show_or_save("cqs_divide.png")
folder.cleanup()
