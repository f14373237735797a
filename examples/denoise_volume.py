"""
Remove noise from a brain scan
==============================

*Non-local means* replaces each voxel with a weighted average of nearby voxels whose surroundings look similar. That is
attention over a grid. This example computes it beside scikit-image, which you need to install:
``pip install scikit-image``.
"""

import time

import matplotlib.pyplot as plt
import numpy as np
from skimage.restoration import denoise_nl_means

import cqsa_arrays as cqsa
from cqsa_arrays.demo import load_brain, show_or_save

# %%
# Load 24 slices of the brain template ICBM 152 (copyright Louis Collins, McConnell Brain Imaging Centre, Montreal
# Neurological Institute, McGill University), and add noise.

NOISE = 15
brain = load_brain()
noisy = (brain + np.random.default_rng(0).normal(0, NOISE, brain.shape)).astype("float32")

# %%
# The patch of 3 x 3 x 3 voxels around each voxel is both its query and its key, and the voxel itself is the value. Each
# query sees the 7 x 7 x 7 voxels around it. The patches are never stored, and the result is a volume again.


def by_attention(volume):
    """Return the volume with less noise."""
    rows = cqsa.patches(volume, 3)
    values = cqsa.patches(volume, 1)
    near = cqsa.grid_window(volume.shape, 3)
    one_thread = cqsa.Options(threads=1)  # as scikit-image has
    return cqsa.attention(rows, rows, values, score=cqsa.gaussian(4 * NOISE), mask=near, options=one_thread)


# %%
# scikit-image gets the same patches and the same window. It defines the weights a little differently, so each
# bandwidth is about the best one for its own library.


def by_scikit_image(volume):
    """Return the same by the fast mode of scikit-image."""
    return denoise_nl_means(volume, patch_size=3, patch_distance=3, h=NOISE / 2, sigma=NOISE)


volumes = {"with noise": noisy}
for name, denoise in {"cqsa_arrays": by_attention, "scikit-image": by_scikit_image}.items():
    denoise(noisy[:4, :32])  # the first call compiles
    began = time.perf_counter()
    volumes[name] = denoise(noisy)
    print(f"{name}: {time.perf_counter() - began:.2f} s")

# %%
# Show the middle slice of each volume, with the root mean square error of the whole volume.

figure, all_axes = plt.subplots(1, 4, figsize=(10, 3.3), layout="constrained")
for axes, (name, volume) in zip(all_axes, {"original": brain, **volumes}.items(), strict=True):
    error = np.sqrt(np.mean(np.square(volume - brain.astype("float64"))))
    axes.imshow(volume[12], cmap="gray", vmin=0, vmax=255, origin="lower")
    axes.set_title(f"{name}, error {error:.1f}" if error else name)
    axes.set_axis_off()
show_or_save("denoise_volume.png")
