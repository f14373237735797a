"""Random calls with windows in grids, and with patches, are right on a GPU."""

import logging

import numpy as np
import pytest
from support.cases import patch_cases
from support.random_calls import operations
from support.random_calls.setups import Setup

import cqsa_arrays as cqsa

cupy = pytest.importorskip("cupy")
from support.random_calls.call import STYLES, RandomCall  # noqa: E402 - these import CuPy
from support.random_calls.grids import COMBINATIONS, GridCall, check_patches  # noqa: E402
from test_gpu_streams import being_written  # noqa: E402

pytestmark = pytest.mark.usefixtures("gpu", "no_race")
SETUPS = {
    "attention": Setup("attention", "float16", 32, 32, "plain"),
    "distances": Setup("attention", "float32", 9, 1, "distance"),
    "log_sum_exp": Setup("attention", "float64", 8, 0, "plain"),
    "gradients": Setup("attention_backward", "float16", 16, 16, "plain"),
    "column sums": Setup("column_sums", "float32", 8, 0, "plain"),
    "top_k": Setup("top_k", "float32", 8, 0, "distance"),
}


def check_in_each_style(make_call, check, seed, tmp_path, caplog):
    caplog.set_level(logging.WARNING)
    for turn, style in enumerate(STYLES[1:]):  # a small grid has no "many keys"
        folder = tmp_path / str(turn)
        folder.mkdir()
        rng = np.random.default_rng([*seed, turn])
        call = make_call(style, rng, folder)
        try:
            check(call)
            assert not caplog.messages
        except Exception as error:
            error.add_note(f"{style}: {call.notes}")
            raise


@pytest.mark.mock_ci(cases="(attention|distances|gradients)-alone|attention-& keys|gradients-& lengths")
@pytest.mark.parametrize("combination", COMBINATIONS)
@pytest.mark.parametrize("name", SETUPS)
def test_windows_in_grids(name, combination, tmp_path, caplog):
    def make_call(style, rng, folder):
        return GridCall(combination, SETUPS[name], style, rng, rng, folder)

    seed = list(SETUPS).index(name), COMBINATIONS.index(combination)
    check_in_each_style(make_call, operations.check, seed, tmp_path, caplog)


@pytest.mark.mock_ci(cases="float32-0")
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
def test_patches(dtype, seed, tmp_path, caplog):
    def make_call(style, rng, folder):
        return RandomCall(Setup("attention", dtype, 0, 0, "distance"), style, rng, rng, folder)

    check_in_each_style(make_call, check_patches, [seed, np.dtype(dtype).itemsize], tmp_path, caplog)


@pytest.mark.mock_ci
def test_patches_of_an_array_that_the_stream_has_yet_to_write():
    image = np.random.default_rng(0).random((9, 11), "f4")
    near = cqsa.grid_window(image.shape, 1)

    def denoised(rows, values):
        return cqsa.attention(rows, rows, values, score=cqsa.gaussian(0.7), mask=near)

    denoised(*(cqsa.patches(cupy.asarray(image), size) for size in (3, 1)))  # a self-test would wait
    with cupy.cuda.Stream(non_blocking=True) as stream:
        array = cupy.zeros(image.shape, "f4")
        lazy = cqsa.patches(array, 3), cqsa.patches(array, 1)
        written, _source = being_written(image, stream)
        array[...] = written
        result = denoised(*lazy).get()
    np.testing.assert_allclose(result, patch_cases.nonlocal_means(image, 3, 1, 0.7), rtol=1e-5)


@pytest.mark.mock_ci
@pytest.mark.parametrize("place", ["host", "gpu", "file", "job"])
def test_patches_with_a_fill(place, tmp_path, caplog):
    image = np.random.default_rng(0).random((9, 11), "f4")
    image[1:6, 2:7] = np.nan
    array = cupy.asarray(image) if place == "gpu" else image
    rows = cqsa.patches(array, 3, fill=0.3)
    arguments = {"score": cqsa.gaussian(0.7), "mask": cqsa.grid_window(image.shape, 1), "device": "cuda"}
    if place in ("file", "job"):
        arguments |= {"out": tmp_path / "out.h5", "options": cqsa.Options(overwrite=True, durable=place == "job")}

    def on_host(result):
        return result.get() if place == "gpu" else result[...]

    out = on_host(cqsa.attention(rows, rows, cqsa.patches(array, 1), **arguments))
    np.testing.assert_allclose(out, patch_cases.filled_means(image, 0.3, 3, 1, 0.7), rtol=1e-5)
    np.testing.assert_array_equal(np.isnan(on_host(cqsa.log_sum_exp(rows, rows, **arguments))), np.isnan(image))
    scores, indices = map(on_host, cqsa.top_k(rows, rows, 2, **arguments))
    np.testing.assert_array_equal(np.isnan(scores[..., 1]), np.isnan(image))
    np.testing.assert_array_equal(indices[..., 0], np.where(np.isnan(image), -1, np.arange(99).reshape(9, 11)))
    assert not caplog.messages
