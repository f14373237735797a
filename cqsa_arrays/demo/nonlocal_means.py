"""Non-local means as exact attention: each window of a signal is averaged with all similar windows.

    estimate_i = sum_j exp(-|w_i - w_j|^2 / (2 h^2)) v_j / sum_j exp(-|w_i - w_j|^2 / (2 h^2))

The squared distance is |w_i|^2 - 2 w_i . w_j + |w_j|^2, and |w_i|^2 cancels in the fraction. So this is softmax
attention with q_i = [w_i, 1], k_j = [w_j, -|w_j|^2 / 2] and scale 1 / h^2. Here w_j is a window of a lightly smoothed
copy of the signal, because noise would hide similarities, and v_j is the same window of the signal itself. The mean of
each window is subtracted, so that the slow drift of the electrodes does not make equal beats look different. The result
for a sample is the mean of its estimates from all windows that contain it.

Sources: Buades, Coll and Morel, "A non-local algorithm for image denoising", CVPR 2005; Tracey and Miller, "Nonlocal
means denoising of ECG signals", IEEE Transactions on Biomedical Engineering 59(9), 2012. From the latter comes a
bandwidth proportional to the noise level and to the square root of the window length.
"""

from __future__ import annotations

import os

import numpy as np

from ..scoring.ranges import Range
from ..storage import DiskArray
from .recording import moving_average, noise_level

WINDOW = 31
"""Samples in a window: 86 ms at 360 Hz, about one QRS complex. With the constant element, head_dim is 32."""

PILOT_WIDTH = 5
"""Width in samples of the moving average that smooths the compared copy."""

BANDWIDTH_FACTOR = 0.7
"""h / sqrt(WINDOW), relative to the noise level of the smoothed copy. All three are tuned to this recording."""

_BLOCK_WINDOWS = 4096


def bandwidth(noisy: np.ndarray) -> float:
    """Return the bandwidth h in the unit of the signal, from its estimated noise level."""
    return float(BANDWIDTH_FACTOR * noise_level(noisy) / np.sqrt(PILOT_WIDTH) * np.sqrt(WINDOW))


def centred_windows(signal: np.ndarray, which: Range) -> tuple[np.ndarray, np.ndarray]:
    """Return the windows around a range of samples without their means, and the means.

    The windows are (len(which), WINDOW) float32. The signal is mirrored at its ends.
    """
    padded = np.pad(signal, WINDOW // 2, mode="reflect")
    windows = np.lib.stride_tricks.sliding_window_view(padded, WINDOW)[which.slice]
    means = windows.mean(axis=1, keepdims=True)
    return (windows - means).astype(np.float32), means


def write_windows(path: str | os.PathLike[str], noisy: np.ndarray) -> None:
    """Write /q and /k (n, WINDOW + 1) and /v (n, WINDOW), float32, for ``noisy`` (n,), block by block."""
    import h5py

    pilot = moving_average(noisy, PILOT_WIDTH)
    samples = len(noisy)
    with h5py.File(path, "w", locking=False) as file:  # some disks have no locks
        for name, dim in (("q", WINDOW + 1), ("k", WINDOW + 1), ("v", WINDOW)):
            file.create_dataset(name, (samples, dim), "f4").attrs["layout"] = "nd"
        for block in Range(0, samples).split(_BLOCK_WINDOWS):
            windows, _ = centred_windows(pilot, block)
            energy = np.square(windows, dtype=np.float64).sum(axis=1, keepdims=True)
            file["q"][block.slice] = np.hstack([windows, np.ones_like(energy)])
            file["k"][block.slice] = np.hstack([windows, -energy / 2])
            file["v"][block.slice], _ = centred_windows(noisy, block)


def overlap_average(averaged: np.ndarray | DiskArray, noisy: np.ndarray) -> np.ndarray:
    """Return the denoised signal (n,), from the attention output ``averaged`` (n, WINDOW).

    The mean of each window is added back. Each sample is the mean of its estimates from all windows that contain it.
    """
    samples = len(noisy)
    total = np.zeros(samples + WINDOW - 1)
    count = np.zeros(samples + WINDOW - 1)
    for block in Range(0, samples).split(_BLOCK_WINDOWS):
        _, means = centred_windows(noisy, block)
        estimates = averaged[block.slice] + means
        for j in range(WINDOW):
            total[block.start + j : block.stop + j] += estimates[:, j]
            count[block.start + j : block.stop + j] += 1
    padding = WINDOW // 2
    return (total / count)[padding : padding + samples]
