"""The quirks of each release, and the forms in which they are stored."""

import pickle
from dataclasses import asdict, fields

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.storage.metadata.dimensions import stored_labels_of
from cqsa_arrays.storage.opening.adapters import EarlierInput
from cqsa_arrays.storage.stored_array import StoredArray
from cqsa_arrays.system.earlier_releases import NO_QUIRKS, Quirks

OF_NETCDF = {"ignores_unwritten_records", "ignores_implied_fills", "skips_label_checks"}
OF_0_6 = OF_NETCDF | {"has_general_masks_beside_grids"}
OF_0_5 = OF_0_6 | {"ignores_labels_of_parts"}
OF_0_7 = {"ignores_attrs_of_frames", "miscopies_coordinates", "has_general_masks_beside_grids"}


def names(quirks):
    return {name for name, has_it in asdict(quirks).items() if has_it}


@pytest.fixture
def path(tmp_path):
    """A file whose array "x" has labels along both axes."""
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file["x"] = np.ones((3, 2))
        for axis, (name, labels) in enumerate({"time": [1.0, 2.0, 3.0], "station": [7, 8]}.items()):
            file[name] = labels
            file[name].make_scale(name)
            file["x"].dims[axis].attach_scale(file[name])
    return tmp_path / "x.h5"


@pytest.mark.parametrize(
    ("version", "expected"),
    [
        ("0.1.0+format1", OF_0_5 | {"ignores_encodings"}),
        ("0.2.0", OF_0_5),
        ("", OF_0_5),
        ("0.6.0", OF_0_6),
        ("0.7.0", OF_0_7),
        ("0.8.0", {"leaves_bounds_unmarked"}),
        (cqsa.__version__, set()),
        ("0.10.0", set()),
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
    assert ("as_before" in pickle.loads(pickle.dumps(loaded)).identity) == flag


def test_stored_labels_of_an_open_array_are_hidden_only_by_their_own_quirk(path):
    with h5py.File(path) as file:
        assert stored_labels_of(EarlierInput(file["x"], None, Quirks(skips_label_checks=True))) == []
        time_labels, _ = stored_labels_of(EarlierInput(file["x"], None, Quirks(ignores_implied_fills=True)))
        assert len(time_labels) == 3
