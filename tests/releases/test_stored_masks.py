"""Jobs and outputs that hold a mask in the place of the bias, or as many layers, continue and verify."""

import os

import numpy as np
import pytest
import xarray
from store_masks import ARCHIVE, CALLS, attend
from support.cases.dense import assert_close, dense

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set
from cqsa_arrays.verification.partial import verify_partial


def assert_finished():
    np.testing.assert_allclose(cqsa.open("out.h5").out, cqsa.open("finished.h5").out, atol=3e-6)


@pytest.mark.parametrize("name", [name for name in CALLS if name != "computed"])  # whose record lacks the condition
def test_resume_and_verify(unpack, name):
    unpack(ARCHIVE, name)
    assert 0 < cqsa.status("out.h5").share < 1
    assert verify_partial("out.h5", rows=16).passed
    cqsa.resume("out.h5", device="cpu")
    assert_finished()
    if name in ("layers", "formula"):  # their records have no array
        assert cqsa.verify("out.h5", rows=16).passed
        assert cqsa.verify("finished.h5", rows=16).passed
        return
    os.rename("mask.npy", "moved.npy")
    assert cqsa.verify("out.h5", rows=16, bias="moved.npy").passed
    assert cqsa.verify("finished.h5", rows=16, mask="moved.npy").passed


@pytest.mark.parametrize("name", CALLS)
def test_only_the_same_call_continues_the_job(unpack, name):
    if this_instruction_set() != "avx2":
        pytest.skip("a repeated call does not move a job to another instruction set")
    unpack(ARCHIVE, name)
    with pytest.raises(cqsa.CqsaError, match=r"^mask"):
        attend("out.h5", CALLS[name] | {"mask": cqsa.visible(lambda query, key: (query + key) % 5 < 2)})
    attend("out.h5", CALLS[name])
    assert_finished()


def test_a_mask_that_differs_in_one_pair_is_refused(unpack):
    unpack(ARCHIVE, "layers")
    for row in range(200, 204):
        mask = CALLS["layers"]["mask"] & (lambda query, key, row=row: (query != row) | (key != row))
        with pytest.raises(cqsa.CqsaError, match=r"^mask"):
            attend("out.h5", {"mask": mask})


def test_the_least_budget_of_2f2028e_is_enough_for_a_computed_mask():
    x, (i, j) = np.random.default_rng(0).standard_normal((3000, 64), "f4"), np.ogrid[:3000:50, :3000]
    out = cqsa.attention(x, x, x, **CALLS["layers"], memory=2_358_144, options=cqsa.Options(threads=2))
    assert_close(out[::50], dense(x[::50], x, x, ((i - j) % 4 == 0) & (abs(i - j) < 30)))


@pytest.mark.parametrize(("queries", "bias_shape"), [(1, (200,)), (200, (200,)), (200, (200, 200))])
def test_a_bias_of_minus_infinity_hides_fill_values(queries, bias_shape):
    rng = np.random.default_rng(0)
    (q, k, v), bias = rng.standard_normal((3, 200, 8), "f4"), rng.standard_normal(bias_shape, "f4")
    k[3, 0] = v[150, 1] = -9999
    bias[..., [3, 150]] = -np.inf
    marked = (xarray.DataArray(array, attrs={"_FillValue": -9999}) for array in (k, v))
    assert_close(cqsa.attention(q[:queries], *marked, bias=bias), dense(q[:queries], k, v, bias=bias))
