"""
Find repeated heartbeats
========================

Which beat of an electrocardiogram is repeated most closely, and which beat is unlike any other? To find out, this
example searches for the nearest neighbours of every short window of the recording. The distances from each window to
its nearest neighbour are known as the *matrix profile*.
"""

import matplotlib.pyplot as plt
import numpy as np

import cqsa_arrays as cqsa
from cqsa_arrays.demo import load_recording, show_or_save

# %%
# Take five minutes of record 208 of the MIT-BIH Arrhythmia Database, at 90 samples per second. Normalize each
# one-second window to mean 0 and variance 1, so that only its shape matters.

rate = 90
signal = load_recording().reshape(-1, 4).mean(axis=1).astype("float32")
windows = np.lib.stride_tricks.sliding_window_view(signal, rate)
shapes = (windows - windows.mean(axis=1, keepdims=True)) / windows.std(axis=1, keepdims=True)

# %%
# Every window resembles the windows that overlap it, so a mask hides them. The search has a budget of 16 MiB, whereas
# the matrix of all distances would take 2.9 GB.

scores, indices = cqsa.top_k(shapes, shapes, 5, score=cqsa.laplacian(1), mask=~cqsa.window(rate, rate), memory="16MiB")
profile = -scores[:, 0]

# %%
# Stretches in which the baseline merely drifts also repeat. To select the beats, keep the windows that have a sharp
# peak one third of the way in.

beats = np.flatnonzero((shapes.argmax(axis=1) == rate // 3) & (shapes.max(axis=1) > 2.5))
extremes = {"closest repeat": beats[profile[beats].argmin()], "most unusual beat": beats[profile[beats].argmax()]}
for name, start in extremes.items():
    print(f"{name}: {start / rate:.1f} s, at distance {profile[start]:.2f} from {indices[start, 0] / rate:.1f} s")

# %%
figure, axes = plt.subplot_mosaic([["profile", "profile"], list(extremes)], figsize=(9, 5.5), layout="constrained")
seconds = np.arange(len(profile)) / rate
axes["profile"].plot(seconds, profile, color="#64748b", linewidth=0.6)
axes["profile"].set(xlabel="time (s)", ylabel="nearest distance")
for (name, start), color in zip(extremes.items(), ("#0f766e", "#c2703d"), strict=True):
    axes["profile"].plot(seconds[start], profile[start], "o", color=color)
    axes[name].plot(seconds[:rate], shapes[indices[start]].T, color="#b8c0c8")
    axes[name].plot(seconds[:rate], shapes[start], color=color)
    axes[name].set(title=f"{name}, and its 5 neighbours", xlabel="time (s)", ylabel="standard deviations")
show_or_save("repeated_heartbeats.png")
