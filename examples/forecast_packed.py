"""
Forecast packed recordings
==========================

This example applies the attention layer of a modern language model to heartbeats instead of words. Recordings of
different lengths are packed into one array, each token sees a window of its own recording, and several query heads
share each key head. The layer needs no training. It finds earlier moments that resemble the present one, and predicts
that the signal will continue as it did then.
"""

import matplotlib.pyplot as plt
import numpy as np

import cqsa_arrays as cqsa
from cqsa_arrays.demo import load_recording, show_or_save

# %%
# Three pieces of an electrocardiogram, at 90 samples per second, serve as three recordings.

signal = load_recording()
signal = signal[: len(signal) // 4 * 4].reshape(-1, 4).mean(axis=1).astype("float32")
lengths = [9000, 3600, 5400]
packed, recording = signal[: sum(lengths)], np.repeat([0, 1, 2], lengths)

# %%
# Every sample is a token, and its value is the next half second of the signal. Tokens are compared by the signal that
# leads up to them: half a second in the first key head, and one and a half seconds in the second. Appending 1 to each
# query, and minus half its squared length to each key, makes the dot product act as a negative squared distance.

ahead, contexts, sharpness = 45, (45, 135), (1, 2, 4, 8)
before = np.lib.stride_tricks.sliding_window_view(np.pad(packed, (max(contexts) - 1, 0)), max(contexts))
values = np.lib.stride_tricks.sliding_window_view(np.pad(packed[1:], (0, ahead)), ahead)

looks = np.stack([np.where(np.arange(max(contexts)) >= max(contexts) - context, before, 0) for context in contexts])
keys = np.concatenate([looks, -0.5 * (looks**2).sum(axis=2, keepdims=True)], axis=2)
queries = np.concatenate([looks, np.ones_like(looks[..., :1])], axis=2)

# %%
# Four query heads share each key head. They differ in how strongly they prefer the most similar moments.

heads = np.concatenate([[factor * query for factor in sharpness] for query in queries]).astype("float32")

# %%
# A token may use only those moments whose continuation is already known, so its window ends half a second before it.
# The window reaches back half a minute, but not into another recording.

mask = cqsa.window(30 * 90, 0, offset=-ahead) & cqsa.segments(recording)
forecasts = cqsa.attention(heads, keys, np.stack([values] * 2), mask=mask, scale=1)

# %%
# The forecast is the mean of all heads. Measure its error wherever at least ten seconds of the recording are known, and
# compare it with always predicting the mean of the signal.

forecast, known = forecasts.mean(axis=0), np.concatenate([np.arange(n) for n in lengths]) > 10 * 90
known &= np.concatenate([np.arange(n)[::-1] for n in lengths]) >= ahead
for name, guess in {"the mean": 0 * forecast + packed.mean(), "the forecast": forecast}.items():
    error = np.sqrt(np.mean((guess - values)[known] ** 2))
    print(f"error of {name}: {error:.3f} mV")

# %%
figure, axes = plt.subplots(figsize=(9, 3.2), layout="constrained")
start = 9000 + 2000
shown = np.arange(start, start + 8 * 90)
axes.plot((shown - 9000) / 90, packed[shown], color="#b8c0c8", linewidth=2.6, label="recording")
for token in shown[ahead :: 2 * ahead]:
    axes.plot((token + 1 + np.arange(ahead) - 9000) / 90, forecast[token], color="#0f766e", linewidth=1.2)
axes.plot([], [], color="#0f766e", linewidth=1.2, label="forecasts of half a second")
axes.set(xlabel="time in the second recording (s)", ylabel="lead II (mV)", ylim=(-1.2, 2.7))
axes.legend(loc="upper right", ncols=2, frameon=False)
show_or_save("forecast_packed.png")
