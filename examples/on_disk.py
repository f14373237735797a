"""
From file to file in little memory
==================================

This example works from file to file, within a memory budget that is smaller than the inputs. It first computes
attention. It then cleans a laser scan and turns it into a map. Its optional argument is the number of points in the
scan.
"""

import json
import sys
import tempfile
from pathlib import Path

import h5py
import matplotlib.pyplot as plt
import numpy as np

import cqsa_arrays as cqsa
from cqsa_arrays.demo import show_or_save

POINTS = int(sys.argv[1]) if len(sys.argv) > 1 else 600_000
MEMORY = "12MiB"

# %%
# Attention
# ---------
#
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
plan = cqsa.plan(q, k, v, causal=True, memory=MEMORY, out=output)
print(str(plan).replace(folder.name + "/", ""))

# %%
# Run the call, read one row of the result from the file, and check some rows against a computation in float64.

out = cqsa.attention(q, k, v, causal=True, memory=MEMORY, out=output)
print(out[1, 12_345, :4])
print(cqsa.verify(output, rows=64))

# %%
# Now plan the same problem with other budgets. With less memory, the chunks are smaller and the inputs are read more
# often. The figure at the end shows their buffers.

budgets = ("6MiB", "8MiB", "12MiB", "24MiB", "48MiB")
options = cqsa.Options(overwrite=True)
chosen = []
for budget in budgets:
    plan = cqsa.plan(q, k, v, causal=True, memory=budget, out=output, options=options)
    chosen.append(json.loads(plan.to_json())["chosen"])

# %%
# A laser scan
# ------------
#
# Several calls make a pipeline, each with the same budget. This scan of hills has one point per square metre, and
# stores x, y and z as separate datasets. One return in a thousand comes from a bird.


def hills(x, y):
    """Return the true height of the ground."""
    return 300 + 20 * np.sin(x / 60) * np.cos(y / 45)


scan = Path(folder.name) / "scan.h5"
side = POINTS**0.5
x, y = rng.uniform(0, side, (2, POINTS))
is_bird = rng.random(POINTS) < 0.001
with h5py.File(scan, "w") as file:
    file["x"] = x
    file["y"] = y
    file["z"] = hills(x, y) + rng.normal(0, 0.15, POINTS) + is_bird * rng.uniform(20, 200, POINTS)

# %%
# Join the columns. Neighbours need all three, and the map needs the first two.


def join(*columns):
    """Return one row for each point."""
    return np.column_stack(columns)


columns = [f"{scan}:/{name}" for name in "xyz"]
points = cqsa.map_rows(join, *columns, memory=MEMORY, out=scan.with_name("points.npy"))
places = cqsa.map_rows(join, *columns[:2], memory=MEMORY, out=scan.with_name("places.npy"))

# %%
# An outlier is a point whose 8 nearest neighbours are more than 5 m away on average. The score ``laplacian(1)`` is
# minus the distance, and the mask keeps a point from being its own neighbour.

others = ~cqsa.window(0, 0)
near = scan.with_name("near.h5")
scores, _ = cqsa.top_k(points, points, 8, score=cqsa.laplacian(1), mask=others, memory=MEMORY, out=near)
is_ground = cqsa.map_rows(lambda rows: -rows.mean(axis=1) < 5, scores, memory=MEMORY, out=scan.with_name("ground.npy"))
print(f"{POINTS - np.count_nonzero(is_ground)} outliers, {is_bird.sum()} birds")

# %%
# Grid the scan: the height of each cell is a weighted mean of the points around it. A mask hides the outliers.

axis = np.arange(1, side, 2)
cells = np.stack(np.meshgrid(axis, axis), axis=-1)
maps = {}
for name, mask in {"all points": None, "without outliers": is_ground}.items():
    heights = cqsa.attention(cells, places, columns[2], score=cqsa.gaussian(1), mask=mask, memory=MEMORY)
    maps[name] = heights[..., 0]
    print(f"{name}: largest error {np.abs(maps[name] - hills(cells[..., 0], cells[..., 1])).max():.2f} m")

# %%
# The figure shows the buffers of attention, and a corner of both maps.

figure, panels = plt.subplot_mosaic([["buffers", "buffers"], list(maps)], figsize=(8, 7.5), layout="constrained")
buffers = panels["buffers"]
left = np.zeros(len(budgets))
for term in ("query chunk", "key chunks", "value chunks", "states", "kernel scratch"):
    sizes = [sum(one["size_bytes"] for one in c["terms"] if one["name"] == term) / 2**20 for c in chosen]
    buffers.barh(budgets, sizes, left=left, label=term)
    left += sizes
buffers.invert_yaxis()
buffers.set_ylabel("budget")
buffers.set_xlabel("memory of the largest buffers of attention (MiB)")
buffers.legend(frameon=False)
for name, heights in maps.items():
    image = panels[name].imshow(heights[:100, :100], vmin=280, vmax=330, cmap="terrain", origin="lower")
    panels[name].set_title(name, loc="left")
    panels[name].set_axis_off()
figure.colorbar(image, ax=[panels[name] for name in maps], label="height (m)")
show_or_save("on_disk.png")
del out, points, places, scores, is_ground, mask  # Windows cannot remove a file that is still mapped
folder.cleanup()
