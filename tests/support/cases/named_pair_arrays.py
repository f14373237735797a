"""Calls whose masks and biases lie in a netCDF file, along the axes that the names of their dimensions say."""

from typing import NamedTuple

import numpy as np
import xarray as xr

import cqsa_arrays as cqsa

AXES = ("batch", "head", "time", "source")
INPUTS = ("in.nc:/q", "in.nc:/k", "in.nc:/v")
# All axes of the pairs have one length, so no shape would reveal an array that is read along the wrong one.
CUBE = (6, 6, 6, 6)
SQUARE = (2, 3, 40, 40)
OBLONG = (2, 3, 40, 30)


class NamedCall(NamedTuple):
    """The ``keywords`` of a call of ``INPUTS``. ``seen`` and ``added`` broadcast to all pairs, and say what they do."""

    q: np.ndarray
    k: np.ndarray
    v: np.ndarray
    keywords: dict
    seen: np.ndarray
    added: np.ndarray


def _along_pairs(array, dimensions):
    """Return ``array`` with the four ``AXES``."""
    missing = [axis for axis in AXES if axis not in dimensions]
    return xr.DataArray(array, dims=dimensions).expand_dims(missing).transpose(*AXES).values


def write_call(lengths, *, masks=(), bias=None, seed=0):
    """Write in.nc, with a mask for each tuple of dimensions in ``masks``, and a bias with the dimensions ``bias``."""
    rng = np.random.default_rng([4, seed])
    batch, heads, queries, keys = lengths
    q = rng.standard_normal((batch, heads, queries, 4))
    k, v = rng.standard_normal((2, batch, heads, keys, 4))
    of_keys = ("batch", "head", "source", "feature")
    variables = {"q": (("batch", "head", "time", "feature"), q), "k": (of_keys, k), "v": (of_keys, v)}

    def shape_of(dimensions):
        return [lengths[AXES.index(axis)] for axis in dimensions]

    keywords = {}
    seen = np.True_
    for number, dimensions in enumerate(masks):
        flags = rng.random(shape_of(dimensions)) < 0.8
        flags.flat[:2] = True, False
        variables[f"flags{number}"] = dimensions, flags
        keywords["mask"] = keywords.get("mask", cqsa.window(None, None)) & f"in.nc:/flags{number}"
        seen = seen & _along_pairs(flags, dimensions)
    added = np.float64(0)
    if bias is not None:
        numbers = rng.standard_normal(shape_of(bias))
        numbers.flat[-1] = -np.inf  # a finite number for a whole row would not change its output
        variables["weights"] = bias, numbers
        keywords["bias"] = "in.nc:/weights"
        added = _along_pairs(numbers, bias)
    xr.Dataset(variables).to_netcdf("in.nc")
    return NamedCall(q, k, v, keywords, seen, added)
