"""A job of ``map_rows`` continues after an upgrade, unless its function holds other values."""

import sys

import numpy as np
import pytest
from store_held_values import X, function_with, map_rows

import cqsa_arrays as cqsa
from cqsa_arrays.durable.records.job_record import HELD_VALUES_HASH
from cqsa_arrays.kernels.cpu.processor import this_instruction_set
from cqsa_arrays.operations.layers.held_values import plain_values_hash
from cqsa_arrays.storage import describe


@pytest.fixture(autouse=True)
def stopped_job(unpack):
    unpack("83d580b8-held-values", "job")
    assert 0 < cqsa.status("out.h5").share < 1


def test_the_same_values_have_the_released_hash():
    """Unlike a repeated call, this runs with every version of Python and every processor."""
    assert describe("out.h5.part").attributes[HELD_VALUES_HASH] == plain_values_hash(function_with("first"))


@pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="the job knows its function by the bytecode of Python 3.11")
def test_the_released_call_continues_its_job_only_with_the_same_values():
    if this_instruction_set() != "avx2":
        pytest.skip("jobs and plans belong to an instruction set")
    with pytest.raises(cqsa.ArgumentError, match="holds other numbers"):
        map_rows(function_with("second"))
    function = function_with("first")
    np.testing.assert_array_equal(map_rows(function), function(X))
    assert "0.10.4" in describe("out.h5").attributes["versions"]
