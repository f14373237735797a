"""A job of ``map_rows`` continues after an upgrade, unless its function holds other values."""

import numpy as np
import pytest
from store_held_values import X, function_with, map_rows

import cqsa_arrays as cqsa
from cqsa_arrays.durable.records.job_record import HELD_VALUES_HASH
from cqsa_arrays.kernels.cpu.processor import this_instruction_set
from cqsa_arrays.operations.layers.held_values import plain_values_hash
from cqsa_arrays.storage import describe


def test_the_same_values_have_the_released_hash(unpack):
    """Unlike a repeated call, this runs with every processor."""
    unpack("83d580b8-held-values", "job")
    assert describe("out.h5.part").attributes[HELD_VALUES_HASH] == plain_values_hash(function_with("first"))


@pytest.mark.parametrize(
    ("release", "version"),
    [("83d580b8", "0.10.4"), ("28958d4d", "0.11.0"), ("f8de3c24", "0.12.0"), ("6cca8afd", "0.13.0")],
)
def test_the_released_call_continues_its_job_only_with_the_same_values(unpack, release, version):
    if this_instruction_set() != "avx2":
        pytest.skip("jobs and plans belong to an instruction set")
    unpack(f"{release}-held-values", "job")
    assert 0 < cqsa.status("out.h5").share < 1
    with pytest.raises(cqsa.ArgumentError, match="holds other numbers"):
        map_rows(function_with("second"))
    function = function_with("first")
    np.testing.assert_array_equal(map_rows(function), function(X))
    assert version in describe("out.h5").attributes["versions"]
