"""Files of random structure have the shape, the values and the coordinates that netCDF's own libraries read."""

from collections import Counter
from contextlib import ExitStack

import h5netcdf
import h5py
import netCDF4
import numpy as np
import pytest
import xarray
from support.random_netcdf import CHOICES, as_netcdf4_reads, random_structure, write

import cqsa_arrays as cqsa
from cqsa_arrays.storage.arguments.coordinates import coordinates_of
from cqsa_arrays.storage.coordinates.stored_labels import as_labels

SEEDS = range(40)
LIBRARIES = {"h5py": h5py.File, "h5netcdf": h5netcdf.File, "netCDF4": netCDF4.Dataset}
WAYS = ("name", *LIBRARIES)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def variable(path, structure, way, stack):
    if way == "name":
        return cqsa.open(f"{path}:{structure.name}")
    return stack.enter_context(LIBRARIES[way](path, "r"))[structure.name]


def own_rows(points, x, **arguments):
    """Each row sees only itself, so the result is ``x``, unless the point of the row has a gap."""
    return cqsa.attention(points, points, x, mask=cqsa.window(0, 0), device="cpu", **arguments)


def test_the_draws_reach_every_choice_and_the_hard_pairs():
    structures = list(map(random_structure, SEEDS))
    counts = Counter(item for structure in structures for item in structure._asdict().items())
    assert {(name, choice) for name in CHOICES for choice in CHOICES[name] if counts[name, choice] < 2} == set()
    short = [structure for structure in structures if structure.records == "short x"]
    assert {structure.fill for structure in short} == set(CHOICES["fill"])
    assert {structure.compressed for structure in short} == {False, True}
    assert sum(one.fill == "off" and one.values in ("f4", "f8") for one in structures) >= 2
    assert sum("characters" in one.station and one.group in ("parent", "paths") for one in structures) >= 2


@pytest.mark.parametrize("seed", SEEDS)
def test_values_labels_and_coordinates_are_those_of_netcdf4(seed, caplog):
    structure = random_structure(seed)
    write("x.nc", structure)
    expected = as_netcdf4_reads("x.nc", structure)
    np.testing.assert_array_equal(cqsa.open(f"x.nc:{structure.name}")[::-2, 1:], expected[::-2, 1:])
    zeros = np.zeros(expected.shape)
    for way in WAYS:
        with ExitStack() as stack:
            x = variable("x.nc", structure, way, stack)
            coordinates = coordinates_of(x, expected.sizes)
            assert coordinates.keys() == set(expected.coords), way
            for name, coordinate in coordinates.items():
                labels = coordinate.read(tuple(slice(0, length) for length in coordinate.shape))
                np.testing.assert_array_equal(as_labels(labels, coordinate.attributes), expected[name], way)
            assert not caplog.text

            if way == "netCDF4" and structure.values == "i2" and expected.isnull().any():
                with pytest.raises(cqsa.ArgumentError, match="masked elements"):
                    own_rows(zeros, x)
                continue
            np.testing.assert_array_equal(own_rows(zeros, x), expected, way)
            cqsa.plan(expected, x, expected, device="cpu")
            assert "labels" not in caplog.text, way
            caplog.clear()
            with pytest.raises(cqsa.ArgumentError, match="one order of 'time'"):
                cqsa.plan(expected, x, expected[::-1], device="cpu")
            if "station" in expected.coords:
                with pytest.raises(cqsa.ArgumentError, match="one order of 'station'"):
                    cqsa.plan(expected[:, ::-1], x, expected, device="cpu")


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_parts_are_joined_by_their_true_lengths_and_keep_their_coordinates(seed, caplog):
    structure = random_structure(seed)
    other = random_structure(seed + len(SEEDS))
    # The second part has another structure, but the same name, and labels of the same kind.
    is_alike = ("none" in other.station, other.station[0] in "sce") == (
        "none" in structure.station, structure.station[0] in "sce"
    )  # fmt: skip
    second = other if is_alike and other.name == structure.name else structure
    write("x-0.nc", structure)
    write("x-1.nc", second, first=structure.length)
    expected = xarray.concat([as_netcdf4_reads("x-0.nc", structure), as_netcdf4_reads("x-1.nc", second)], "time")
    pattern = f"x-*.nc:{structure.name}"

    own_rows(pattern, pattern, out="out.nc")
    assert "labels" not in caplog.text
    assert "lacks" not in caplog.text
    result = xarray.load_dataset("out.nc")["out"]
    np.testing.assert_array_equal(result, expected.where(expected.notnull().all("station")))
    assert set(result.coords) == set(expected.coords)
    for name in expected.coords:
        np.testing.assert_array_equal(result[name], expected[name])

    if structure.station != "none":
        write("x-1.nc", second, first=structure.length, stations=[1, 0, 2])
        with pytest.raises(cqsa.ArgumentError, match=r"x-1\.nc.*one order of 'station'"):
            own_rows(pattern, pattern)
