"""Labels are compared at any length, a window at a time."""

import tracemalloc

import numpy as np
import pandas as pd
import pytest
import xarray

import cqsa_arrays as cqsa
from cqsa_arrays.storage.coordinates import labels as comparison

N = 1000
ORDER = np.arange(N)
KINDS = {
    "integers": lambda numbers: numbers**2,
    "floats": lambda numbers: np.sqrt(numbers),
    "dates": lambda numbers: (numbers**2).astype("M8[s]"),
    "text": lambda numbers: np.array([f"id {number}" for number in numbers]),
}


def with_part(part, numbers):
    order = ORDER.copy()
    order[part] = numbers
    return order


CONTRADICTIONS = {
    "two batches": with_part(np.s_[200:600], np.roll(ORDER[200:600], 200)),
    "two rows": with_part([300, 700], [700, 300]),
    "rolled": np.roll(ORDER, 300),
    "shuffled": np.random.default_rng(0).permutation(N),
    "a lag and two rows": with_part([300, 700], [700, 300]) + 1,
    "a lag that begins late": with_part(np.s_[400:], ORDER[400:] + 1),
    "new labels around a shuffle": with_part(np.r_[:300, 700:N], 2 * N + ORDER[:600])[::-1],
}
RIGHT = {"a short lag": ORDER + 1, "a long lag": ORDER + 400, "unrelated": 3 * ORDER + N, "one new": with_part(500, N)}


def attend(order, kind, folder):
    for name, numbers in {"k": ORDER, "v": order}.items():
        array = xarray.DataArray(ORDER[:, None] * 1.0, {"id": KINDS[kind](numbers)}, ("id", "column"), "x")
        array.to_netcdf(folder / f"{name}.nc")
    return cqsa.attention(np.zeros((1, 1)), f"{folder}/k.nc:/x", f"{folder}/v.nc:/x")


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("case", CONTRADICTIONS)
def test_a_contradiction_in_the_middle_is_refused(case, kind, tmp_path, monkeypatch):
    monkeypatch.setattr(comparison, "WINDOW", 64)
    with pytest.raises(cqsa.ArgumentError, match=r"v: its labels .*Files are not reordered"):
        attend(CONTRADICTIONS[case], kind, tmp_path)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("case", RIGHT)
def test_a_lag_and_unrelated_labels_are_paired_by_position(case, kind, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(comparison, "WINDOW", 64)
    np.testing.assert_allclose(attend(RIGHT[case], kind, tmp_path), ORDER.mean())
    assert not caplog.messages


def test_the_memory_does_not_grow_with_the_length():
    labels = pd.Index(np.arange(2**21) ** 2)
    unrelated = -1 - labels
    tracemalloc.start()
    try:
        comparison.check_positions(labels, unrelated, "v", "k")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 8 << 20
