"""
Fit bandwidths by their gradient
================================

Kernel regression can use a different bandwidth for each feature. A grid search over four bandwidths takes thousands of
trials. Given the gradient of the leave-one-out error, SciPy's optimizer needs only a few dozen, and it also finds out
which features do not matter.
"""

import matplotlib.pyplot as plt
import numpy as np
from scipy.optimize import minimize

import cqsa_arrays as cqsa
from cqsa_arrays.demo import show_or_save

# %%
# The target changes quickly with the first feature and slowly with the second. It does not depend on the other two.

rng = np.random.default_rng(0)
x = rng.uniform(-1, 1, (1500, 4))
y = np.sin(8 * x[:, :1]) + x[:, 1:2] + 0.2 * rng.standard_normal((1500, 1))

# %%
# ``attention_backward`` treats the bandwidth of a score as a constant, so divide the points by the bandwidths instead.
# The scaled points are both the queries and the keys, so the gradient with respect to them is ``dq + dk``. The mask
# excludes each point from its own prediction.

leave_one_out = {"score": cqsa.gaussian(1.0), "mask": ~cqsa.window(0, 0)}


def error_and_gradient(log_bandwidths):
    """Return the mean squared error, and its gradient with respect to ``log_bandwidths``."""
    z = x / np.exp(log_bandwidths)
    forward = cqsa.statistics(z, z, y, **leave_one_out)
    residuals = forward.output() - y
    dq, dk, _ = cqsa.attention_backward(z, z, y, 2 * residuals / len(y), forward=forward, **leave_one_out)
    return np.mean(residuals**2), -np.sum((dq + dk) * z, axis=0)


steps = [np.full(4, -1.0)]
fit = minimize(error_and_gradient, steps[0], jac=True, bounds=[(-5, 2)] * 4, callback=lambda step: steps.append(step))
print(f"bandwidths {np.exp(fit.x).round(2)} after {fit.nfev} trials")
print(f"error {np.sqrt(fit.fun):.3f}, of which 0.2 is noise")

# %%
figure, axes = plt.subplots(figsize=(7, 4), layout="constrained")
axes.semilogy(np.exp(steps), ".-", label=["quick", "slow", "unused", "unused"])
axes.set(xlabel="iteration", ylabel="bandwidth")
axes.legend(title="feature", frameon=False)
show_or_save("fit_bandwidths.png")
