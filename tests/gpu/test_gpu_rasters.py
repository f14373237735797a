"""A GPU computes queries of the shape (ny, nx, 2) as one set."""

import numpy as np
import pytest
from support.cases.gpu_cases import sized
from support.cases.skipping_cases import verdicts  # noqa: F401

import cqsa_arrays as cqsa
from cqsa_arrays.skipping.search import search_settings

RASTER = np.stack(np.meshgrid(np.arange(50) / 50, np.arange(40) / 40), axis=-1, dtype=np.float32)
POINTS = np.random.default_rng(0).random((2000, 2), np.float32)
POINTS = POINTS[POINTS[:, 1].argsort()]  # top_k searches in stored order on a GPU
VALUES = 1 + np.random.default_rng(1).random((2000, 3), np.float32)


@pytest.mark.parametrize("place", ["gpu", "host", "file"])
@pytest.mark.parametrize("name", ["attention", "top_k"])
def test_a_raster_is_one_set(gpu, verdicts, monkeypatch, tmp_path, name, place):  # noqa: F811
    import cupy

    monkeypatch.setattr(search_settings, "GPU_LEAF", sized(search_settings.GPU_LEAF, 96))
    placed = cupy.asarray if place == "gpu" else np.asarray

    def compute(queries, out):
        last = placed(VALUES) if name == "attention" else 2
        out = tmp_path / out if place == "file" else None
        function = getattr(cqsa, name)
        results = function(placed(queries), placed(POINTS), last, score=cqsa.gaussian(0.004), device="cuda:0", out=out)
        return cupy.asnumpy((results if name == "attention" else results[0])[...])

    found = compute(RASTER, "raster.h5")
    expected = compute(RASTER.reshape(-1, 2), "flat.h5")
    of_raster, of_flat = verdicts
    assert of_raster == of_flat
    np.testing.assert_allclose(found, expected.reshape(40, 50, -1), rtol=1e-5, strict=True)
