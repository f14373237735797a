"""
Solve with a kernel matrix
==========================

SciPy's iterative solvers only multiply a matrix by vectors, so ``kernel_matrix`` never has to store the matrix. In this
example, kernel ridge regression restores missing samples of an electrocardiogram, and eigenvectors group its beats by
shape. Both problems are small enough to check against a dense matrix.
"""

import matplotlib.pyplot as plt
import numpy as np
from scipy.signal import find_peaks
from scipy.sparse import eye_array
from scipy.sparse.linalg import cg, eigsh
from scipy.spatial.distance import cdist

import cqsa_arrays as cqsa
from cqsa_arrays.demo import load_recording, show_or_save


def dense_matrix(points, bandwidth):
    """Return the Gaussian kernel matrix as an array, to check the results."""
    return np.exp(-cdist(points, points, "sqeuclidean") / (2 * bandwidth**2))


# %%
# Take ten seconds of record 208 of the MIT-BIH Arrhythmia Database, and discard 40% of the samples at random. Kernel
# ridge regression solves ``(K + ridge * I) @ weights = samples``. A second kernel matrix, between all times and the
# times that were kept, then predicts the whole signal.

rate = 360
signal = load_recording()
seconds = np.arange(10 * rate)[:, None] / rate
truth = signal[: len(seconds)]
kept = np.random.default_rng(0).random(len(seconds)) < 0.6

bandwidth, ridge = 0.012, 0.02
K = cqsa.kernel_matrix(seconds[kept], score=cqsa.gaussian(bandwidth))
weights, info = cg(K + ridge * eye_array(K.shape[0]), truth[kept], rtol=1e-10)
assert info == 0
restored = cqsa.kernel_matrix(seconds, seconds[kept], score=cqsa.gaussian(bandwidth)) @ weights
print(f"median error at the lost samples: {np.median(np.abs(restored - truth)[~kept]):.3f} mV")

dense_system = dense_matrix(seconds[kept], bandwidth) + ridge * np.eye(K.shape[0])
assert np.allclose(weights, np.linalg.solve(dense_system, truth[kept]), atol=1e-6)

# %%
# For the second problem, each beat of the whole five-minute recording is one point. Its coordinates are the 0.4 seconds
# of signal around its peak, minus their mean. The two leading eigenvectors of the kernel matrix place the beats in a
# plane, where beats of similar shape lie close together.

peaks, _ = find_peaks(signal[rate:-rate], prominence=1, distance=rate // 3, wlen=rate)
offsets = np.arange(-rate // 5, rate // 5)
beats = signal[rate + peaks[:, None] + offsets]
beats -= beats.mean(axis=1, keepdims=True)

bandwidth = 3.0
values, vectors = eigsh(cqsa.kernel_matrix(beats, score=cqsa.gaussian(bandwidth)), k=2)
print(f"{len(beats)} beats; the largest eigenvalues are {values[1]:.1f} and {values[0]:.1f}")

dense_values, dense_vectors = np.linalg.eigh(dense_matrix(beats, bandwidth))
assert np.allclose(values, dense_values[-2:])
assert np.allclose(np.abs(vectors.T @ dense_vectors[:, -2:]), np.eye(2))

# %%
# The sign of an eigenvector is arbitrary, so make its largest element positive. Together, the two eigenvectors separate
# the narrow beats from the wide beats.

second, first = (vector * np.sign(vector[np.abs(vector).argmax()]) for vector in vectors.T)

figure, axes = plt.subplot_mosaic([["ridge", "ridge"], ["places", "beats"]], figsize=(9, 5.5), layout="constrained")
shown = seconds[:, 0] < 2
axes["ridge"].plot(seconds[shown], restored[shown], color="#0f766e", label="restored")
axes["ridge"].plot(seconds[shown & ~kept], truth[shown & ~kept], ".", color="#c2703d", markersize=3, label="lost")
axes["ridge"].set(xlabel="time (s)", ylabel="mV")
axes["ridge"].legend()
for group, color in ((second < first, "#0f766e"), (second >= first, "#c2703d")):
    axes["places"].plot(first[group], second[group], ".", color=color)
    axes["beats"].plot(offsets / rate, beats[group].T, color=color, alpha=0.1, linewidth=0.6)
axes["places"].set(xlabel="first eigenvector", ylabel="second eigenvector")
axes["beats"].set(xlabel="time from the peak (s)", ylabel="mV", xticks=[-0.2, -0.1, 0, 0.1, 0.2])
show_or_save("kernel_matrix.png")
