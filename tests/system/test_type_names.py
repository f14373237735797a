"""Messages name a class as users import it, and never by a private module."""

import collections
import io

import h5py
import numpy as np
import pandas
import pytest
import scipy.sparse

import cqsa_arrays as cqsa
from cqsa_arrays.system.wording import type_phrase


@pytest.mark.parametrize(
    ("value", "name"),
    [
        (object(), "object"),
        (io.BytesIO(), "io.BytesIO"),
        (collections.deque(), "collections.deque"),
        (np.ma.masked_array([1]), "numpy.ma.MaskedArray"),
        (np.random.default_rng(0), "numpy.random.Generator"),
        (pandas.Timestamp(0), "pandas.Timestamp"),
        (pandas.Series([1]), "pandas.Series"),
        (scipy.sparse.csr_array((1, 1)), "scipy.sparse.csr_array"),
        (cqsa.Options(), "cqsa_arrays.Options"),
        (cqsa.causal(), "Causal from cqsa_arrays"),
        (type("Hidden", (), {"__module__": "library.part._inner"})(), "Hidden from library"),
        (type("Hidden", (), {"__module__": "_extension"})(), "Hidden"),
        (type("Mine", (), {"__module__": "__main__"})(), "Mine"),
        (type("Mine", (), {"__module__": "project.models"})(), "project.models.Mine"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_the_name_of_a_class(value, name):
    assert type_phrase(value) == f"an object of type {name}"


def test_an_open_file_as_an_input(tmp_path):
    with h5py.File(tmp_path / "x.h5", "w") as file, pytest.raises(cqsa.ArgumentError, match=r"of type h5py\.File;"):
        cqsa.attention(file, file, file)
