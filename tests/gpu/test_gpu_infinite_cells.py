"""``verify`` passes the results of both devices where an infinite cell has the score -inf."""

import numpy as np
import pytest
from support.cases.gpu_cases import normal

import cqsa_arrays as cqsa

pytest.importorskip("cupy")
pytestmark = pytest.mark.usefixtures("gpu", "folder")


@pytest.mark.mock_ci(cases="window")
@pytest.mark.parametrize("mask", [cqsa.grid_window((9, 9), 3), None], ids=["window", "dense"])
def test_an_infinite_cell_passes_on_both_devices(mask):
    image = normal(9, 9, dtype="f4")
    image[4, 4] = np.inf
    np.save("x.npy", image)
    patches, cells = (cqsa.patches("x.npy", size) for size in (3, 1))
    nans = {}
    for device in "cpu", "cuda":
        out = cqsa.attention(patches, patches, cells, score=cqsa.gaussian(2.0), mask=mask, device=device, out=device)
        nans[device] = np.isnan(out[...]).sum()
        assert cqsa.verify(out).passed
    assert nans["cpu"] > nans["cuda"] == 9


@pytest.mark.parametrize("out", [None, "out.h5"], ids=["in memory", "in a file"])
def test_gradients_pass_beside_an_infinite_value_that_has_weight(out):
    arrays = dict(zip("qkvg", normal(4, 40, 4, dtype="f4"), strict=True))
    arrays["k"][20, 1] = arrays["v"][20, 1] = arrays["v"][30, 2] = np.inf
    for name, array in arrays.items():
        np.save(f"{name}.npy", array)
    files = [f"{name}.npy" for name in arrays]
    keywords = {"score": cqsa.gaussian(2.0), "causal": True, "device": "cuda"}
    result = cqsa.attention_backward(*files, **keywords, out=out)
    report = cqsa.verify(out) if out else cqsa.verify(result, cqsa.attention_backward, *files, **keywords)
    assert report.passed, report
