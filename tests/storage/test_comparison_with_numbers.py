"""An array in a file is compared with a number as a NumPy array is, and with most other things by identity."""

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa

VALUES = np.random.default_rng(0).integers(-1, 3, (30, 4)).astype("f8")
VALUES[3, 1] = np.nan


@pytest.fixture(params=["mapped", "packed", "parts", "reversed"])
def array(request, tmp_path) -> cqsa.DiskArray:
    """An array with the ``VALUES``."""
    if request.param == "parts":
        np.save(tmp_path / "x0.npy", VALUES[:11])
        np.save(tmp_path / "x1.npy", VALUES[11:])
        return cqsa.open(f"{tmp_path}/x*.npy")
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file["mapped"] = VALUES
        file["reversed"] = VALUES.T
        packed = file.create_dataset("packed", data=np.nan_to_num(2 * VALUES, nan=99).astype("i2"), chunks=(7, 4))
        packed.attrs.update(scale_factor=0.5, _FillValue=np.int16(99))
    opened = cqsa.open(f"{tmp_path}/x.h5:/{request.param}")
    return opened.T if request.param == "reversed" else opened


@pytest.mark.parametrize("other", [0, 2.0, True, np.nan, np.float32(-1), np.True_, VALUES[0]], ids=str)
def test_each_element_is_compared(array, other):
    for equal in (array == other, other == array):
        np.testing.assert_array_equal(equal, np.equal(VALUES, other), strict=True)
    for different in (array != other, other != array):
        np.testing.assert_array_equal(different, np.not_equal(VALUES, other), strict=True)


def test_size_counts_the_elements(array):
    assert array.size == VALUES.size


def test_a_result_of_zeros_equals_zero(tmp_path):
    x = np.nan_to_num(VALUES)
    zeros = cqsa.attention(x, x, 0 * x, out=tmp_path / "zeros.h5")
    assert np.all(zeros == 0)
    assert not np.any(zeros != 0)


def test_other_comparisons_and_hashes_read_nothing(tmp_path):
    path = tmp_path / "x.h5"
    with h5py.File(path, "w") as file:
        file["x"] = VALUES
    array = cqsa.open(f"{path}:/x")
    twin = cqsa.open(f"{path}:/x")
    path.unlink()
    for other in (twin, None, "auto", [0], ()):
        assert (array == other) is False
        assert (array != other) is True
    assert [twin, array].index(array) == 1
    assert {array: 1, twin: 2}[array] == 1
    assert array.size == VALUES.size
    with pytest.raises(TypeError):
        _ = array < 0


def test_patches_are_compared_with_a_number_element_by_element():
    labels = np.array([0, 1, 2, 0, 1, 2, 0, 1])
    patches = cqsa.patches(labels, 1)
    np.testing.assert_array_equal(patches == 0, labels[:, None] == 0)
    np.testing.assert_array_equal(patches != 0, labels[:, None] != 0)
    assert {patches: "a key"}[patches]
    assert patches != cqsa.patches(labels, 1)
    rows = np.ones((8, 2))
    with pytest.raises(cqsa.ArgumentError, match=r"^mask: "):  # as a column, it would hide queries
        cqsa.attention(rows, rows, rows, mask=patches == 0)
