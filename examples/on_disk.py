"""
From file to file in little memory
==================================

This example reads its inputs from an HDF5 file and writes the result to another file, within a memory budget that is
smaller than the inputs.
"""

import json
import tempfile
from pathlib import Path

import h5py
import matplotlib.pyplot as plt
import numpy as np

import cqsa_arrays as cqsa
from cqsa_arrays.demo import show_or_save

# %%
# Write queries, keys and values with two heads of 16,384 tokens. Together they take 24 MiB.

folder = tempfile.TemporaryDirectory()
inputs, output = Path(folder.name) / "qkv.h5", Path(folder.name) / "out.h5"
rng = np.random.default_rng(0)
with h5py.File(inputs, "w") as file:
    for name in "qkv":
        file[name] = rng.standard_normal((2, 16_384, 64), dtype="float32")

# %%
# The plan shows how the call will run, and lists every buffer that it will allocate.

q, k, v = (f"{inputs}:/{name}" for name in "qkv")
plan = cqsa.plan(q, k, v, causal=True, memory="12MiB", out=output)
print(str(plan).replace(folder.name + "/", ""))

# %%
# Run the call, read one row of the result from the file, and check some rows against a computation in float64.

out = cqsa.attention(q, k, v, causal=True, memory="12MiB", out=output)
print(out[1, 12_345, :4])
print(cqsa.verify(output, rows=64))

# %%
# Now plan the same problem with other budgets. With less memory, the chunks are smaller and the inputs are read more
# often.

budgets = ("6MiB", "8MiB", "12MiB", "24MiB", "48MiB")
options = cqsa.Options(overwrite=True)
chosen = []
for budget in budgets:
    plan = cqsa.plan(q, k, v, causal=True, memory=budget, out=output, options=options)
    chosen.append(json.loads(plan.to_json())["chosen"])

figure, axes = plt.subplots(figsize=(8, 3.8), layout="constrained")
left = np.zeros(len(budgets))
for term in ("query chunk", "key chunks", "value chunks", "states", "kernel scratch"):
    sizes = [sum(one["size_bytes"] for one in c["terms"] if one["name"] == term) / 2**20 for c in chosen]
    axes.barh(budgets, sizes, left=left, label=term)
    left += sizes
axes.invert_yaxis()
axes.set_ylabel("budget")
axes.set_xlabel("memory of the largest buffers (MiB)")
axes.legend(frameon=False)
show_or_save("on_disk.png")
folder.cleanup()
