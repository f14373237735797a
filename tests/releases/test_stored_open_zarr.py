"""A job that ignored the layout of an open Zarr array ends with the values that it began with."""

import pytest
from store_open_zarr import BIAS, X, attend
from support.cases.dense import assert_close

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set


def test_the_released_call_continues_its_job_and_warns(unpack, caplog):
    if this_instruction_set() != "avx2":
        pytest.skip("jobs and plans belong to an instruction set")
    unpack("30536861-open-zarr", "job")
    assert 0 < cqsa.status("out.h5").share < 1

    assert_close(attend()[...], cqsa.attention(X, X, X, bias=BIAS))

    for name in ("q", "bias"):
        assert f"{name} is read in the layout 'hnd', as when" in caplog.text
