"""
Kernel regression and density
=============================

Attention with a Gaussian kernel is the Nadaraya-Watson estimate. At each position, it is a weighted mean of all
observations, in which the nearest observations count the most. The log-sum-exp of the same scores gives the density of
the positions, which this example compares with SciPy's estimate.
"""

import matplotlib.pyplot as plt
import numpy as np
from scipy.stats import gaussian_kde

import cqsa_arrays as cqsa
from cqsa_arrays.demo import show_or_save

# %%
# Make noisy observations of a curve at unevenly spaced positions.

rng = np.random.default_rng(0)
positions = np.sort(np.concatenate([rng.uniform(0, 10, 3000), rng.normal(3, 0.4, 2000)]))[:, None]
observed = np.sin(positions) + 0.4 * rng.standard_normal(positions.shape)

# %%
# The observed positions are the keys, and the observations are the values. The queries are the points of a regular
# grid.

bandwidth = 0.15
kernel = cqsa.gaussian(bandwidth)
grid = np.linspace(0, 10, 401)[:, None]
estimate = cqsa.attention(grid, positions, observed, score=kernel)
print(f"largest error of the estimate: {np.abs(estimate - np.sin(grid)).max():.2f}")

# %%
# ``log_sum_exp`` returns the logarithm of the sum of the weights, so it needs no values. To get the log density,
# subtract the logarithm of the number of observations times the area under one Gaussian.

log_density = cqsa.log_sum_exp(grid, positions, score=kernel) - np.log(len(positions) * bandwidth * np.sqrt(2 * np.pi))
scipy_density = gaussian_kde(positions[:, 0], bandwidth / positions.std(ddof=1)).logpdf(grid[:, 0])
print(f"largest difference from SciPy's log density: {np.abs(log_density - scipy_density).max():.1e}")

# %%
figure, (top, bottom) = plt.subplots(
    2, sharex=True, figsize=(9, 5), layout="constrained", gridspec_kw={"height_ratios": (2, 1)}
)
top.plot(positions, observed, ".", color="#b8c0c8", markersize=2, label="observations")
top.plot(grid, np.sin(grid), color="#1f2933", linewidth=1, linestyle="--", label="true curve")
top.plot(grid, estimate, color="#0f766e", linewidth=2, label="estimate")
top.legend(frameon=False, ncols=3)
bottom.fill_between(grid[:, 0], np.exp(log_density), color="#0f766e", alpha=0.3)
bottom.set_ylabel("density")
bottom.set_xlabel("position")
show_or_save("kernel_regression.png")
