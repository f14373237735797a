"""The quirks of each release, and the forms in which they are stored."""

import pickle
from dataclasses import asdict, fields

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.storage.sources.stored_array import StoredArray
from cqsa_arrays.system.earlier_releases import NO_QUIRKS, Quirks

OF_NETCDF = {"ignores_unwritten_records", "ignores_implied_fills"}
OF_0_13 = {"misorders_months"}
OF_0_12 = OF_0_13 | {"gives_zero_for_empty_means", "ignores_doubtful_names"}
OF_0_10 = OF_0_12 | {"is_before_0_11"}
OF_0_7 = OF_0_10 | {"ignores_attrs_of_frames", "miscopies_coordinates", "has_general_masks_beside_grids"}
OF_0_6 = OF_0_10 | OF_NETCDF | {"has_general_masks_beside_grids"}


def names(quirks):
    return {name for name, has_it in asdict(quirks).items() if has_it}


@pytest.fixture
def path(tmp_path):
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file["x"] = np.ones((3, 2))
    return tmp_path / "x.h5"


@pytest.mark.parametrize(
    ("version", "expected"),
    [
        ("0.1.0+format1", OF_0_6 | {"ignores_encodings"}),
        ("0.2.0", OF_0_6),
        ("", OF_0_6),
        ("0.6.0", OF_0_6),
        ("0.7.0", OF_0_7),
        ("0.8.0", OF_0_10 | {"leaves_bounds_unmarked"}),
        (cqsa.__version__, set()),
        ("0.10.0", OF_0_10),
        ("0.11.0", OF_0_12 | {"guesses_gaps_in_xarray"}),
        ("0.12.0", OF_0_12),
        ("0.13.0", OF_0_13),
        ("1.1.0", set()),
        ("unknown", set()),
    ],
)
def test_of_version_gives_the_quirks_of_each_release(version, expected):
    assert names(Quirks.of_version(version)) == expected


def test_of_output_takes_the_version_that_began_it():
    assert names(Quirks.of_output({"creator": "cqsa_arrays 0.7.0"})) == OF_0_7
    assert names(Quirks.of_output({"creator": "cqsa_arrays 0.7.0", "versions": '["0.6.0", "0.7.0"]'})) == OF_0_6
    assert Quirks.of_output({}) == NO_QUIRKS


def test_marks_are_those_that_0_7_stored():
    assert Quirks.of_version("0.6.0").marks == {"as_before": True}
    assert Quirks.of_version("0.7.0").marks == {}
    assert names(Quirks.of_marks({"as_before": True, "shape": [3]})) == OF_NETCDF


def test_a_pass_of_0_7_for_a_call_of_0_6_has_the_quirks_of_both():
    assert names(Quirks.of_version("0.7.0") | Quirks.of_marks(["as_before"])) == OF_0_7 | OF_NETCDF


@pytest.mark.parametrize("flag", [False, True])
def test_stored_array_reads_the_flag_that_0_7_pickled(path, flag):
    stored = cqsa.open(f"{path}:/x").stored
    state = [flag if field.name == "quirks" else getattr(stored, field.name) for field in fields(stored)]
    loaded = StoredArray.__new__(StoredArray)
    loaded.__setstate__(state)
    assert pickle.loads(pickle.dumps(loaded)) == stored
