"""A refusal advises ``cqsa convert`` only if a copy without chunks needs a much smaller budget."""

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa

KEYS = 1 << 22


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def declared(name, shape, chunks):
    """Return the name of a compressed dataset without data, or of a contiguous array if it has no ``chunks``."""
    if chunks is None:
        np.lib.format.open_memmap(f"{name}.npy", "w+", "f4", shape)
        return f"{name}.npy"
    with h5py.File(f"{name}.h5", "w") as file:
        file.create_dataset("x", shape, "f4", chunks=chunks, compression="gzip")
    return f"{name}.h5:/x"


def refusal(key_chunks, bias_chunks=None, has_bias=False, memory="64KiB", **arguments):
    q = np.ones((2, 2), "f4")
    x = declared("x", (KEYS, 2), key_chunks)
    bias = declared("bias", (2, KEYS), bias_chunks) if has_bias else None
    with pytest.raises(cqsa.BudgetError) as caught:
        cqsa.plan(q, x, x, bias=bias, memory=memory, out="out.h5", **{"device": "cpu", **arguments})
    return caught.value


@pytest.mark.parametrize(
    ("key_chunks", "bias_chunks", "has_bias", "is_advised"),
    [
        pytest.param((1 << 20, 2), None, False, True, id="large chunks"),
        pytest.param(None, (1, 1 << 16), True, False, id="long rows in small chunks"),
        pytest.param(None, (2, KEYS), True, True, id="long rows in one chunk"),
        pytest.param((1 << 19, 2), None, True, False, id="another input takes as much"),
    ],
)
def test_the_advice_lowers_the_budget(key_chunks, bias_chunks, has_bias, is_advised):
    chunked = refusal(key_chunks, bias_chunks, has_bias)
    converted = refusal(None, None, has_bias)
    assert ("cqsa convert" in str(chunked)) == is_advised
    assert (converted.needed_bytes < 0.75 * chunked.needed_bytes) == is_advised


def test_random_chunks():
    rng = np.random.default_rng(0)
    converted_bytes = {has_bias: refusal(None, None, has_bias).needed_bytes for has_bias in (False, True)}
    advised = 0
    for _ in range(24):
        has_bias = bool(rng.integers(2))
        key_chunks = (1 << int(rng.integers(10, 23)), 2)
        bias_chunks = (int(rng.integers(1, 3)), 1 << int(rng.integers(10, 23)))
        error = refusal(key_chunks, bias_chunks, has_bias)
        share = converted_bytes[has_bias] / error.needed_bytes
        if "cqsa convert" in str(error):
            advised += 1
            assert share <= 0.76
        else:
            assert share > 0.4  # HDF5's own caches are saved too, which matters in a budget of a few MiB
    assert 4 < advised < 20


def test_chunks_take_memory_of_the_host_and_not_of_a_gpu():
    chunks = (1 << 20, 2)
    of_gpu = refusal(chunks, memory="1KiB", device="cuda:rtx4090")
    assert of_gpu.needed_bytes == refusal(None, memory="1KiB", device="cuda:rtx4090").needed_bytes
    assert "cqsa convert" not in str(of_gpu)
    of_host = refusal(chunks, memory="1GiB", device="cuda:rtx4090", options=cqsa.Options(host_memory="1MiB"))
    assert "The chunks of k take" in str(of_host)
