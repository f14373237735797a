"""Draw an array with labels and attributes, and write it as one file and as parts, one of which may be spoiled."""

from __future__ import annotations

import os
import shutil
from dataclasses import dataclass, field

import h5py
import numpy as np
import xarray
from h5py import h5d, h5p, h5s, h5t

import cqsa_arrays as cqsa

PATTERNS = ("netCDF", "Zarr", "Zarr arrays")
VIRTUAL = ("virtual", "numbered", "interleaved")
CONTAINERS = (*PATTERNS, "list", *VIRTUAL)
PARTS = 3


@dataclass
class PartsCase:
    """``pieces`` are written as parts with these ``stems``, and ``whole`` as one file. ``truth`` is never spoiled."""

    rng: np.random.Generator
    container: str
    truth: xarray.DataArray
    whole: xarray.DataArray
    pieces: list[xarray.DataArray]
    victim: int
    calendar: str
    stems: list[str] = field(default_factory=lambda: [f"part-{number}" for number in range(PARTS)])
    culprit: str = ""  # what a message must name

    @property
    def layout(self) -> str:
        return "".join({"time": "n", "level": "h", "channel": "d"}[name] for name in self.truth.dims)

    @property
    def extension(self) -> str:
        return ".zarr" if "Zarr" in self.container else ".nc"

    def path(self, number: int) -> str:
        return self.stems[number] + self.extension


def random_case(rng: np.random.Generator, container: str) -> PartsCase:
    lengths = rng.integers(2, 7, PARTS) if container not in VIRTUAL[1:] else np.full(PARTS, rng.integers(2, 7))
    tokens = int(lengths.sum())
    calendar = str(rng.choice(["standard", "noleap", "360_day"]))
    times = [
        xarray.date_range("2020-02-20", periods=tokens, calendar=calendar, use_cftime=calendar != "standard"),
        np.cumsum(rng.integers(1, 5, tokens)),
        1.6e9 + np.arange(tokens) / 4,
    ]
    channels = [["u", "v", "w"], [10, 20, 30], np.arange(3) / 3 + 0.1]
    labels = {"time": times[rng.integers(3)], "level": [850.5, 500.25], "channel": channels[rng.integers(3)]}
    orders = [("time", "channel"), ("time", "level", "channel"), ("level", "time", "channel")]
    dims = orders[rng.integers(2 if container in VIRTUAL else 3)]
    values = rng.standard_normal([len(labels[name]) for name in dims])
    truth = xarray.DataArray(values, {name: labels[name] for name in dims}, dims, "x", {"units": "m"})
    ends = np.cumsum(lengths)
    spans = [slice(end - length, end) for end, length in zip(ends, lengths, strict=True)]
    if container == "interleaved":
        spans = [slice(number, None, PARTS) for number in range(PARTS)]
    pieces = [truth.isel(time=span) for span in spans]
    return PartsCase(rng, container, truth, truth, pieces, int(rng.integers(PARTS)), calendar)


def _save(array: xarray.DataArray, path: str) -> None:
    """xarray counts the times of each file from its own first one."""
    if path.endswith(".zarr"):
        array.to_zarr(path, zarr_format=2, consolidated=False)
    else:
        array.to_netcdf(path, engine="h5netcdf", unlimited_dims=["time"] if "time" in array.dims[:1] else None)


def write_whole(case: PartsCase) -> str:
    _save(case.whole, "whole" + case.extension)
    return f"whole{case.extension}:/x"


def write_parts(case: PartsCase) -> str | list[str]:
    """Write the parts, and return their pattern, their list, or the name of their virtual dataset."""
    for number, piece in enumerate(case.pieces):
        _save(piece, case.path(number))
    if case.container in VIRTUAL:
        return _write_virtual(case)
    if case.container == "list":
        return [f"{stem}.nc:/x" for stem in sorted(case.stems)]
    return "part-*.zarr/x" if case.container == "Zarr arrays" else f"part-*{case.extension}:/x"


def _write_virtual(case: PartsCase) -> str:
    tokens, *row = case.truth.shape
    zeros = (0,) * len(row)
    ones = (1,) * len(row)
    properties = h5p.create(h5p.DATASET_CREATE)

    def space(length, start=None, count=1, stride=1, block=1):
        selected = h5s.create_simple((length, *row), (h5s.UNLIMITED, *row))
        if start is not None:
            selected.select_hyperslab((start, *zeros), (count, *ones), (stride, *ones), (block, *row))
        return selected

    each = tokens // PARTS
    if case.container == "numbered":
        properties.set_virtual(space(tokens, 0, h5s.UNLIMITED, each, each), b"part-%b.nc", b"x", space(each))
    start = 0
    for number, piece in enumerate(case.pieces):
        name = case.path(number).encode()
        length = piece.sizes["time"]
        if case.container == "interleaved":
            origin = space(each, 0, block=h5s.UNLIMITED)
            properties.set_virtual(space(tokens, number, h5s.UNLIMITED, PARTS), name, b"x", origin)
        elif case.container == "virtual":
            properties.set_virtual(space(tokens, start, block=length), name, b"x", space(length))
        start += length
    with h5py.File("all.h5", "w") as file:
        h5d.create(file.id, b"x", h5t.NATIVE_DOUBLE, space(tokens), properties)
    return "all.h5:/x"


# Each of these changes the case before it is written, and may return what to do afterwards.


def nothing(case):
    pass


def round_labels(case):
    piece = case.pieces[case.victim]
    rounded = {name: piece[name].round(6) + 1e-9 for name in piece.dims[1:] if piece[name].dtype.kind == "f"}
    case.pieces[case.victim] = piece.assign_coords({name: rounded[name] for name in rounded.keys() - {"time"}})


def drop_labels(case):
    piece = case.pieces[case.victim]
    case.pieces[case.victim] = piece.drop_vars(piece.dims[case.rng.integers(piece.ndim)])


def reverse_an_axis(case):
    """Another part, perhaps the first, has no labels on that axis."""
    name = str(case.rng.choice([name for name in case.truth.dims if name != "time"]))
    other = (case.victim + int(case.rng.integers(1, PARTS))) % PARTS
    case.pieces[case.victim] = case.pieces[case.victim].isel({name: slice(None, None, -1)})
    case.pieces[other] = case.pieces[other].drop_vars(name)


def swap_axes(case):
    piece = case.pieces[case.victim]
    case.pieces[case.victim] = piece.transpose(*piece.dims[::-1])


def change_units(case):
    case.pieces[case.victim] = (case.pieces[case.victim] / 1000).assign_attrs(units="km")


def reverse_tokens(case):
    """The one file gets the same order, which contradicts that of the true labels."""
    case.pieces[case.victim] = case.pieces[case.victim].isel(time=slice(None, None, -1))
    case.whole = xarray.concat(case.pieces, "time")


def misname(case):
    case.stems[case.victim] = "part-9" if case.victim < PARTS - 1 else "part-0"
    if case.victim == PARTS - 1:
        case.stems[0] = "part-00a"


def number_in_hexadecimal(case):
    case.pieces = [piece.drop_vars("time") for piece in case.pieces]
    case.stems = ["part-09", "part-0a", "part-10"]
    case.victim = 1


def rename_the_array(case):
    case.pieces[case.victim] = case.pieces[case.victim].rename("y")


def lose(case):
    return lambda name: os.remove(case.path(case.victim))


def shorten(case):
    def resize(name):
        with h5py.File(case.path(case.victim), "a") as file:
            file["x"].resize(len(file["x"]) - 1, axis=0)

    return resize


def add_a_result(case):
    def compute(name):
        out = "part-7" + (".zarr" if "Zarr" in case.container else ".h5")
        cqsa.layer_norm(name, layout=case.layout, out=out)
        if "Zarr" in case.container:
            shutil.copytree(f"{out}/out", f"{out}/x")
        else:
            with h5py.File(out, "a") as file:
                file["x"] = file["out"]
            os.rename(out, "part-7.nc")

    case.culprit = "part-7"
    return compute


def add_a_link(case):
    case.culprit = "part-"
    return lambda name: os.symlink(case.path(PARTS - 1), "part-latest" + case.extension)


_JOINED = (*PATTERNS, "list")
HARMLESS = {nothing: CONTAINERS, round_labels: CONTAINERS, drop_labels: CONTAINERS}
"""Changes that must give the same result without a message, each with the containers that can have it."""
HARMFUL = {
    reverse_an_axis: CONTAINERS, change_units: CONTAINERS, rename_the_array: CONTAINERS,
    swap_axes: _JOINED, misname: _JOINED, reverse_tokens: (*_JOINED, "virtual", "numbered"),
    number_in_hexadecimal: PATTERNS, add_a_result: PATTERNS, add_a_link: PATTERNS, lose: VIRTUAL, shorten: VIRTUAL,
}  # fmt: skip
