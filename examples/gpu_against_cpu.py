"""
A GPU against the CPU
=====================

This example computes attention on a GPU in each dtype, and compares every row with the Numba reference: plain loops
that compute in float64 on the CPU. Without a GPU, it compares the vector kernel of the CPU instead.
"""

import matplotlib.pyplot as plt
import ml_dtypes
import numpy as np

import cqsa_arrays as cqsa
from cqsa_arrays.demo import show_or_save

arrays = np.random.default_rng(0).standard_normal((3, 300, 64))

# %%
# With ``device="cuda"``, a call never falls back to the CPU. It raises an error if CuPy or a GPU is missing.

try:
    cqsa.attention(*arrays, causal=True, device="cuda")
    tested = "The GPU"
    settings = {"device": "cuda"}
except cqsa.CqsaError as error:
    print(f"There is no usable GPU, so the vector kernel of the CPU is compared instead.\n({error})")
    tested = "The vector kernel of the CPU"
    settings = {"options": cqsa.Options(kernel="vector")}

# %%
# The reference gets the same rounded inputs, so only the error of the computation is measured. ``compare`` judges that
# error by the tolerance of the result's dtype.

row_errors, reports = {}, {}
for dtype in (np.float64, np.float32, np.float16, ml_dtypes.bfloat16):
    name = np.dtype(dtype).name
    rounded = arrays.astype(dtype)
    out = cqsa.attention(*rounded, causal=True, **settings)
    reference = cqsa.attention(*rounded.astype("float64"), causal=True, options=cqsa.Options(kernel="numba"))
    reports[name] = cqsa.compare(out, reference)
    row_errors[name] = np.linalg.norm(out.astype("float64") - reference, axis=1) / np.linalg.norm(reference, axis=1)
    print(f"{tested}, {name}\n{reports[name]}\n")

# %%
# Each dot is one row of a result. A row without any error has no dot.

figure, axes = plt.subplots(figsize=(8, 4.2), layout="constrained")
for (name, errors), color in zip(row_errors.items(), ("#1f2933", "#0f766e", "#c2703d", "#4c6fa5"), strict=True):
    axes.plot(errors, ".", markersize=3, color=color, label=f"{name}: {reports[name].verdict}")
    tolerance = reports[name].tolerance
    axes.axhline(tolerance.row_factor * tolerance.frobenius, color=color, linestyle="--", linewidth=1)
axes.plot([], [], "--", color="#6b7680", linewidth=1, label="tolerance of a row")
axes.set_yscale("log", nonpositive="mask")
axes.set(title=f"{tested} against the Numba reference", xlabel="row", ylabel="relative error")
figure.legend(loc="outside right center", frameon=False, markerscale=3, reverse=True)
show_or_save("gpu_against_cpu.png")
