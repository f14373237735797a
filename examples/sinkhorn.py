"""
Optimal transport by Sinkhorn's iteration
=========================================

Optimal transport matches the points of one cloud to the points of another, so that they move as little as possible in
total. Sinkhorn's iteration solves a smoothed version of this problem by updating a *potential* for each cloud in turn.
Each update is a log-sum-exp over all pairs, with the other cloud's potential as a bias on the keys.
"""

import matplotlib.pyplot as plt
import numpy as np

import cqsa_arrays as cqsa
from cqsa_arrays.demo import show_or_save

# %%
# The first cloud is a disc, and the second is a ring around it.

rng = np.random.default_rng(0)


def cloud(inner, outer, count=2000):
    """Return random points between two circles."""
    radius, angle = np.sqrt(rng.uniform(inner**2, outer**2, count)), rng.uniform(0, 2 * np.pi, count)
    return radius[:, None] * np.column_stack([np.cos(angle), np.sin(angle)])


x, y = cloud(0, 1), cloud(1.5, 2)

# %%
# The cost of a pair is half its squared distance. The negative cost divided by the temperature is the score of a
# Gaussian kernel.

temperature = 0.02
score = cqsa.gaussian(np.sqrt(temperature))
potential_x, potential_y = np.zeros(len(x)), np.zeros(len(y))
for _ in range(100):
    potential_x = np.log(len(y)) - cqsa.log_sum_exp(x, y, score=score, bias=potential_y)
    potential_y = np.log(len(x)) - cqsa.log_sum_exp(y, x, score=score, bias=potential_x)

# %%
# After the last update, every point of ``y`` receives exactly the same mass. Check that every point of ``x`` sends
# nearly the same mass.

arriving = cqsa.log_sum_exp(x, y, score=score, bias=potential_y) + potential_x - np.log(len(y))
print(f"largest relative error of the mass of a point: {np.abs(np.expm1(arriving)).max():.1e}")

# %%
# The mean destination of each point is attention with the same scores, and with the points of ``y`` as the values.

some = x[::5]
move = cqsa.attention(some, y, y, score=score, bias=potential_y) - some
figure, axes = plt.subplots(figsize=(6, 6), layout="constrained")
axes.plot(*y.T, ".", color="#b8c0c8", markersize=3)
axes.quiver(*some.T, *move.T, np.arctan2(*some.T), cmap="hsv", angles="xy", scale_units="xy", scale=1, width=0.002)
axes.set_aspect("equal")
axes.set_axis_off()
show_or_save("sinkhorn.png")
