"""Jobs of 0.12.0 finish with 0 for queries without any weight, and their outputs equal those that have NaN there."""

import pickle
from pathlib import Path

import numpy as np
import pytest
from store_empty_means import IS_KEY, QUERIES, X, padded_window, run_job

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set


@pytest.fixture(autouse=True)
def _stored_job(unpack):
    unpack("f8de3c24-empty-means", "job")


@pytest.mark.parametrize("repeats_call", [False, True])
def test_a_job_finishes_with_0(repeats_call):
    if repeats_call and this_instruction_set() != "avx2":
        pytest.skip("a repeated call does not move a job to another instruction set")
    assert cqsa.status("out.h5").done_pairs
    result = run_job("out.h5") if repeats_call else cqsa.resume("out.h5", device="cpu")
    np.testing.assert_allclose(result[...], cqsa.open("finished.h5:/out")[...], equal_nan=False)
    assert cqsa.verify("out.h5").passed


def test_a_restart_gives_nan_and_equals_the_stored_output():
    assert np.isnan(run_job("out.h5", restart=True)[...]).any()
    assert cqsa.compare("out.h5", "finished.h5").passed


def test_a_pickled_mask_keeps_the_0_of_its_padded_queries():
    masks = pickle.loads(Path("mask.pickle").read_bytes()), padded_window()
    stored, new = (cqsa.attention(X, X, X, score=cqsa.gaussian(2), mask=mask & IS_KEY) for mask in masks)
    np.testing.assert_array_equal(stored, new)
    assert not stored[QUERIES:].any()
