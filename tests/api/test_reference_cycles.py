"""A call that has returned holds no input and no file, without waiting for the garbage collector."""

import gc
import weakref

import numpy as np
import pytest
from support.cases.engine_cases import open_files_below

import cqsa_arrays as cqsa

CALLS = {
    "one pass": lambda x, **keywords: cqsa.attention(x, x, x, device="cpu", **keywords),
    "several passes": lambda x, **keywords: cqsa.attention_backward(x, x, x, x, device="cpu", **keywords)[2],
}


@pytest.fixture
def no_collector():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("out", ["out.h5", "out.npy", "out.zarr"])
@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_inputs_and_outputs_go_with_their_last_reference(call, out, durable, tmp_path, no_collector):
    options = cqsa.Options(durable=durable)
    call(np.ones((50, 4), "f4"), out=tmp_path / out, options=options)  # imports and Numba's compiler leave cycles
    folder = tmp_path / "second"
    folder.mkdir()

    x = np.ones((50, 4), "f4")
    reference = weakref.ref(x)
    result = call(x, out=folder / out, options=options)
    np.testing.assert_allclose(result[...], 1, rtol=1e-5)
    del x, result

    assert reference() is None
    assert not open_files_below(folder)
