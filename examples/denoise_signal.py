"""
Remove noise from an electrocardiogram
======================================

Heartbeats repeat. *Non-local means* removes noise from such a signal by replacing each sample with a weighted average
of all samples whose surroundings look similar, wherever they are in the recording. That average is attention.

This example draws the picture in the README. To save the picture, pass a file name:
``python examples/denoise_signal.py docs/figures/denoised.png``.
"""

import sys

import matplotlib.pyplot as plt
import numpy as np

import cqsa_arrays as cqsa
from cqsa_arrays.demo import load_recording, show_or_save

# %%
# Load five minutes of record 208 of the MIT-BIH Arrhythmia Database (360 samples per second, in millivolts), and add
# noise.

recording = load_recording()
noisy = recording + np.random.default_rng(0).normal(0, 0.15, recording.shape)

# %%
# The window of 21 samples around each sample is both its query and its key, and the sample itself is the value. The
# weight of a pair is a Gaussian function of the distance between the two windows. There are 11.7 billion pairs, whose
# weights would take 43 GiB if they were stored.

windows = np.lib.stride_tricks.sliding_window_view(noisy.astype("float32"), 21)
denoised = cqsa.attention(windows, windows, windows[:, 10], score=cqsa.gaussian(0.4), memory="64MiB")[:, 0]

# %%
# The first and last 10 samples have no complete window, so leave them out of the comparison.

recording = recording[10:-10]
noisy = noisy[10:-10]
for name, signal in {"with noise": noisy, "denoised": denoised}.items():
    error = np.sqrt(np.mean((signal - recording) ** 2))
    print(f"{name}: root mean square error {error:.3f} mV")

# %%
# Plot three seconds. The beat in the middle has an unusual shape, which the average preserves.

seconds = (10 + np.arange(len(recording))) / 360
shown = (seconds >= 46) & (seconds <= 49)
figure, (left, right) = plt.subplots(
    1, 2, sharey=True, figsize=(10, 2.4), layout="constrained", gridspec_kw={"wspace": 0.06}
)
left.plot(seconds[shown], noisy[shown], color="#c2703d", linewidth=0.8)
left.set_title("Input: an electrocardiogram with added noise", loc="left")
left.set_ylabel("voltage (mV)")
right.plot(seconds[shown], recording[shown], color="#b8c0c8", linewidth=3, label="original recording")
right.plot(seconds[shown], denoised[shown], color="#0f766e", linewidth=1, label="output")
right.set_title("Output: each sample averaged with similar samples", loc="left")
right.legend(loc="upper left", ncols=2, frameon=False, borderaxespad=0)
for axes in (left, right):
    axes.set(xlabel="time (s)", xlim=(46, 49), xticks=range(46, 50), ylim=(-2.2, 1.9))
    axes.spines[["top", "right"]].set_visible(False)

if len(sys.argv) > 1:
    figure.savefig(sys.argv[1], dpi=130)
else:
    show_or_save("denoise_signal.png")
