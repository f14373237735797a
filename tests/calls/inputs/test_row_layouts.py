"""An open Zarr array that states a layout is paired by position with the other rows of a layer."""

import numpy as np
import pytest
import zarr

import cqsa_arrays as cqsa


def open_output(x, layout, path):
    cqsa.attention(x, x, x, layout=layout, out=path)
    return zarr.open(path, mode="r")["out"]


@pytest.mark.parametrize("shape", [(20, 3, 4), (8, 8, 4), (2, 8, 8, 4)], ids=str)
@pytest.mark.parametrize("in_file", [False, True])
def test_rows_of_one_shape_are_paired_by_position(shape, in_file, tmp_path):
    x = np.random.default_rng(0).standard_normal(shape)
    output = open_output(x, "bnhd"[-x.ndim :], tmp_path / "out.zarr")
    values = output[...]
    np.save(tmp_path / "x.npy", x)
    given = tmp_path / "x.npy" if in_file else x
    np.testing.assert_array_equal(cqsa.map_rows(np.subtract, given, output), x - values)
    np.testing.assert_array_equal(cqsa.map_rows(np.subtract, output, given), values - x)
    np.testing.assert_allclose(cqsa.layer_norm(given, residual=output), cqsa.layer_norm(x, residual=values))
    np.testing.assert_allclose(cqsa.layer_norm(output, residual=given), cqsa.layer_norm(values, residual=x))


def test_stated_layouts_hold_if_the_shapes_or_the_statements_differ(tmp_path):
    x = np.random.default_rng(0).standard_normal((20, 3, 4))
    output = open_output(x, "nhd", tmp_path / "out.zarr")
    np.testing.assert_array_equal(cqsa.map_rows(np.add, x.swapaxes(0, 1), output), (x + output[...]).swapaxes(0, 1))
    by_head = open_output(x[:3].swapaxes(0, 1), "hnd", tmp_path / "hnd.zarr")
    by_token = open_output(x[:3], "nhd", tmp_path / "nhd.zarr")
    np.testing.assert_allclose(cqsa.map_rows(np.subtract, by_head, by_token), 0, atol=1e-12)
