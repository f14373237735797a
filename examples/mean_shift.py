"""
Mean-shift clustering
=====================

Mean shift finds clusters by moving points towards the regions where the samples are densest. Each step moves every
point to the weighted mean of the samples around it, which is attention with a Gaussian kernel. Points that end up in
the same place belong to the same cluster.
"""

import matplotlib.pyplot as plt
import numpy as np

import cqsa_arrays as cqsa
from cqsa_arrays.demo import show_or_save

# %%
# Draw samples around five centers, some more widely spread than others.

rng = np.random.default_rng(1)
centers = np.array([[0.0, 0.0], [3.0, 0.5], [1.0, 3.0], [4.5, 3.5], [-2.0, 2.5]])
spread = np.array([0.45, 0.3, 0.35, 0.6, 0.3])
truth = rng.integers(0, 5, 6000)
samples = centers[truth] + spread[truth, None] * rng.standard_normal((6000, 2))

# %%
# Repeat the step until the points stop moving. Every point is compared with every sample, but the matrix of distances
# is never stored.

points = samples.copy()
steps, largest = 0, 1.0
while largest > 1e-4:
    moved = cqsa.attention(points, samples, samples, score=cqsa.gaussian(0.4))
    largest = np.linalg.norm(moved - points, axis=1).max()
    points, steps = moved, steps + 1
peaks, cluster = np.unique(points.round(1), axis=0, return_inverse=True)
print(f"{len(peaks)} clusters after {steps} steps; in the last step, no point moved more than {largest:.0e}")

# %%
figure, axes = plt.subplots(figsize=(7, 5), layout="constrained")
axes.scatter(*samples.T, c=cluster, cmap="Set2", s=3, linewidths=0)
axes.plot(*peaks.T, "x", color="#1f2933", markersize=9, markeredgewidth=2)
axes.set_aspect("equal")
axes.set_axis_off()
show_or_save("mean_shift.png")
