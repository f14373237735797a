"""
Fill the gaps in monthly netCDF files
=====================================

Measurements are often published as one netCDF file for each month, packed into 16-bit integers, with a fill value where
a sensor was off. This example smooths such a series straight from its files, which also fills the gaps. The result is
a netCDF file with the dates and the names of the stations.
"""

from pathlib import Path
from tempfile import TemporaryDirectory

import matplotlib.pyplot as plt
import numpy as np
import pandas as pd
import xarray as xr

import cqsa_arrays as cqsa
from cqsa_arrays.demo import show_or_save

# %%
# Make up six months of hourly temperatures at three stations, with three outages of a few days.

rng = np.random.default_rng(0)
hours = pd.date_range("2024-01-01", "2024-06-30 23:00", freq="h")
days = np.arange(len(hours))[:, None] / 24
weather = 282 - 9 * np.cos(days / 58) + 3 * np.sin(days / 4 + [0, 0.5, 1]) + [3, 0, -7]
measured = xr.DataArray(
    weather + rng.normal(0, 1.5, weather.shape),
    coords={"time": hours, "station": ["coast", "valley", "summit"]},
    name="temperature",
)
for first, last in [("2024-01-30", "2024-02-02"), ("2024-03-18", "2024-03-20"), ("2024-05-09", "2024-05-13")]:
    measured.loc[first:last] = np.nan

# %%
# Write one file for each month. Each is packed with its own offset, and counts its hours from its own first day.

temporary = TemporaryDirectory()
folder = Path(temporary.name)
for month, part in measured.groupby("time.month"):
    packing = {"dtype": "int16", "scale_factor": 0.01, "add_offset": float(part.mean()), "_FillValue": -32768}
    part.to_netcdf(folder / f"month-{month}.nc", encoding={"temperature": packing})

# %%
# A pattern joins the files in time. Each is unpacked as it is read, and its missing values become NaN. A single NaN
# among the values would reach every row of the result, so first make a mask of the hours that are complete.
# One mask is enough, because these stations fail together. Otherwise
# :doc:`give each station its own <../guide/kernel-regression>`.

time = f"{folder}/month-*.nc:/time"
temperature = f"{folder}/month-*.nc:/temperature"
complete = cqsa.map_rows(lambda rows: np.isfinite(rows).all(axis=-1), temperature, out=folder / "complete.npy")
print(f"{np.count_nonzero(complete)} of {len(complete)} hours are complete")

# %%
# The times are both the queries and the keys, so each hour gets a weighted mean of the complete hours around it. The
# bandwidth is in the unit of the times. ``verify`` finds the inputs from the output, and recomputes a sample of rows in
# float64.

out = folder / "smooth.nc"
cqsa.attention(time, time, temperature, score=cqsa.gaussian(24), mask=complete, memory="64MiB", out=out)
print("verified:", cqsa.verify(out).passed)

# %%
# The output has the dates of all the files and the names of the stations, so xarray selects by label.

smooth = xr.load_dataset(out)["out"]
temporary.cleanup()
print(smooth.sel(time="2024-05-11 12:00").to_series().round(1))

figure, axes = plt.subplots(figsize=(10, 3.2), layout="constrained")
for station, color in [("coast", "#c2703d"), ("summit", "#0f766e")]:
    axes.plot(measured.time, measured.sel(station=station), color=color, linewidth=0.4, alpha=0.35)
    axes.plot(smooth.time, smooth.sel(station=station), color=color, label=station)
axes.set(ylabel="temperature (K)")
axes.set_title("Measurements with gaps (thin) and the output (thick)", loc="left")
axes.legend(frameon=False)
axes.spines[["top", "right"]].set_visible(False)
show_or_save("netcdf_series.png")
