"""The search for NaN counts each element once, on any number of threads."""

from contextlib import closing

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.storage import describe_argument
from cqsa_arrays.storage.boxes import nan_search


@pytest.mark.parametrize("threads", [1, 2, 3])
@pytest.mark.parametrize("in_file", [False, True])
def test_nan_are_counted_wherever_they_are(tmp_path, monkeypatch, threads, in_file):
    monkeypatch.setattr(nan_search, "MIN_BYTES_PER_THREAD", 1)
    rng = np.random.default_rng(threads)
    for count in (0, 1, 40):
        array = np.zeros((7, 30_000, 8), "f4")
        array.flat[rng.choice(array.size, count, replace=False)] = np.nan
        np.save(tmp_path / f"{count}.npy", array)
        with closing(
            describe_argument(cqsa.open(tmp_path / f"{count}.npy") if in_file else array, "out").boxes()
        ) as source:
            assert not nan_search.has_more_nan(source, count, threads)
            assert nan_search.has_more_nan(source, count - 1, threads)
