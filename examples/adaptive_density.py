"""
A density with a bandwidth for each point
=========================================

No single bandwidth suits clustered points: a wide kernel blurs the tight clusters, and a narrow one breaks the sparse
regions into spots. An adaptive estimate gives each point its own bandwidth, which is small where its neighbours are
close. This example computes both estimates from an HDF5 file. Its optional argument is the number of points.
"""

import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import h5py
import matplotlib.pyplot as plt
import numpy as np
from matplotlib.colors import LogNorm

import cqsa_arrays as cqsa
from cqsa_arrays.demo import show_or_save

POINTS = int(sys.argv[1]) if len(sys.argv) > 1 else 200_000
NEIGHBOURS = 50
PIXELS = round(POINTS**0.5)  # along each side of the picture

# %%
# Draw points from 40 Gaussian clusters, whose widths span a factor of 100, and write them to a file.

rng = np.random.default_rng(0)
centers = rng.uniform(0.1, 0.9, (40, 2))
widths = np.geomspace(0.003, 0.3, 40)
shares = widths**0.5 / np.sum(widths**0.5)
cluster = rng.choice(40, POINTS, p=shares)

folder = TemporaryDirectory()
path = Path(folder.name) / "points.h5"
with h5py.File(path, "w") as file:
    file["points"] = centers[cluster] + widths[cluster, None] * rng.standard_normal((POINTS, 2))
points = f"{path}:/points"

# %%
# Each point's bandwidth is half the distance to its 50th neighbour. The score ``laplacian(1)`` is minus the distance,
# and the mask keeps a point from being its own neighbour.

scores, _ = cqsa.top_k(points, points, NEIGHBOURS, score=cqsa.laplacian(1), mask=~cqsa.window(0, 0))
bandwidths = -scores[:, -1] / 2
print(f"bandwidths from {bandwidths.min():.2g} to {bandwidths.max():.2g}")

# %%
# The score is the logarithm of a Gaussian with the bandwidth of the key. It includes the normalizing constant, which
# now differs from point to point. The queries are the pixels of the picture.

h = cqsa.table(bandwidths)


def adaptive_kernel(squared_distance, key):
    """Return the logarithm of the density that a key contributes at this distance."""
    return -squared_distance / (2 * h[key] ** 2) - np.log(2 * np.pi * h[key] ** 2)


axis = (np.arange(PIXELS) + 0.5) / PIXELS
pixels = np.stack(np.meshgrid(axis, axis), axis=-1).reshape(-1, 2)
adaptive = np.exp(cqsa.log_sum_exp(pixels, points, score=adaptive_kernel)) / POINTS

# %%
# The fixed estimate gives all points the median bandwidth. Compare both with the true density.

median = np.median(bandwidths)
fixed = np.exp(cqsa.log_sum_exp(pixels, points, score=cqsa.gaussian(median))) / (2 * np.pi * median**2 * POINTS)
folder.cleanup()

truth = np.zeros(len(pixels))
for center, width, share in zip(centers, widths, shares, strict=True):
    squares = np.sum((pixels - center) ** 2, axis=1)
    truth += share * np.exp(-squares / (2 * width**2)) / (2 * np.pi * width**2)

estimates = {"fixed bandwidth": fixed, "adaptive bandwidth": adaptive}
for name, density in estimates.items():
    print(f"{name}: mean relative error {np.mean(abs(density / truth - 1)):.3f}")

# %%
figure, panels = plt.subplots(1, 3, figsize=(11, 3.7), layout="constrained")
norm = LogNorm(truth.min(), truth.max())
for panel, (name, density) in zip(panels, {**estimates, "true density": truth}.items(), strict=True):
    picture = np.maximum(density, norm.vmin).reshape(PIXELS, PIXELS)  # 0 has no logarithm
    image = panel.imshow(picture, norm=norm, cmap="magma", origin="lower")
    panel.set_title(name, loc="left")
    panel.set_axis_off()
figure.colorbar(image, ax=panels, label="density", shrink=0.9)
show_or_save("adaptive_density.png")
