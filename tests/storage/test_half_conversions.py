"""The compiled conversions of 16-bit floats give NumPy's bits."""

import platform

import numpy as np
import pytest

from cqsa_arrays.storage.base import half_loops, halves
from cqsa_arrays.storage.base.dtypes import BFLOAT16, copy_elements
from cqsa_arrays.system import machine_code
from cqsa_arrays.system.llvm_target import target

PAIRS = [(half, np.dtype(wide)) for half in (np.dtype("f2"), BFLOAT16) for wide in ("f4", "f8")]
PAIRS += [pair[::-1] for pair in PAIRS]


@pytest.fixture(scope="module", params=["as in all tests", "generic", "this processor"])
def loops(request):
    """Most x86 processors convert float16 by instructions of their own (F16C), which the other tests leave out."""
    with pytest.MonkeyPatch.context() as patch:
        if request.param != "as in all tests":
            patch.delenv("NUMBA_CPU_NAME", raising=False)
            patch.delenv("NUMBA_CPU_FEATURES", raising=False)
            own = target.__wrapped__()
            chosen = own._replace(processor="generic", features="") if request.param == "generic" else own
            for module in (half_loops, machine_code):
                patch.setattr(module, "target", lambda: chosen)
        return half_loops.load_loops()


def bits(array):
    return array.view(f"u{array.itemsize}")


def hard_numbers(source, out):
    """Every 16-bit number. If they are the results, also every tie, the neighbours of both, and random bits."""
    every = np.arange(1 << 16, dtype="u2")
    if source.itemsize == 2:
        return every.view(source)
    exact = every.view(out).astype(source)
    points = bits(np.concatenate([exact, exact[1:] + np.diff(exact) / 2, exact[1:] - np.diff(exact) / 2]))
    random = np.frombuffer(np.random.default_rng(0).bytes(1 << 18), points.dtype)
    return np.concatenate([points, points + 1, points - 1, random]).view(source)


@pytest.mark.parametrize(("source", "out"), PAIRS, ids=str)
def test_bits_are_those_of_numpy(source, out, loops):
    with np.errstate(all="ignore"):
        numbers = hard_numbers(source, out)
        expected, result = numbers.astype(out), np.zeros(len(numbers), out)
        loops[source, out](numbers.ctypes.data, result.ctypes.data, 1, len(numbers), 0, 0)
        differs = bits(result) != bits(expected)
        assert np.isnan(result[differs]).all()
        assert np.isnan(expected[differs]).all()
    # F16C makes a signalling NaN quiet. The loop says so, and NumPy then repeats the block.
    for nan in bits(numbers)[differs] if platform.machine() == "x86_64" else ():
        block = np.full(half_loops.VECTOR_WIDTH, nan)
        assert loops[source, out](block.ctypes.data, result.ctypes.data, 1, len(block), 0, 0)


VIEWS = {
    "all": lambda a: a,
    "some heads": lambda a: a[:, :, 1:3],
    "odd rows": lambda a: a[..., 2:13],
    "backwards": lambda a: a[:, ::-1],
    "axes swapped": lambda a: a.swapaxes(1, 2),
    "broadcast": lambda a: np.broadcast_to(a[:1], a.shape),
    "short rows": lambda a: a[..., :7],
    "elements apart": lambda a: a[..., ::2],
}


@pytest.mark.parametrize("view", VIEWS)
@pytest.mark.parametrize(("source", "out"), [("f2", "f4"), ("f8", "f2")])
def test_views_are_converted_and_nothing_beside_them_is_written(source, out, view):
    block = VIEWS[view](np.random.default_rng(0).normal(size=(2, 301, 4, 19)).astype(source))
    result, expected = np.ones((2, *block.shape[:-1], block.shape[-1] + 2), out)
    expected[..., 1:-1] = block
    copy_elements(result[..., 1:-1], block)
    assert np.array_equal(result, expected)
    assert halves.convert(result[..., 1:-1], block) == (view not in ("short rows", "elements apart"))


def test_overflow_is_reported_as_by_numpy():
    block, out = np.full(1 << 14, np.inf, "f4"), np.empty(1 << 14, "f2")
    assert halves.convert(out, block)
    block[77] = 65520
    with pytest.warns(RuntimeWarning, match="overflow"):
        copy_elements(out, block)


@pytest.mark.parametrize("nan", [0x7C01, 0xFDFF, 0x7E00, 0xFFFF])
def test_nan_keeps_its_bits(nan):
    block, out = np.full(1 << 14, nan, "u2").view("f2"), np.empty(1 << 14, "f4")
    copy_elements(out, block)
    with np.errstate(invalid="ignore"):
        assert np.array_equal(bits(out), bits(block.astype("f4"))) or platform.machine() != "x86_64"


def test_read_only_arrays_are_refused():
    with pytest.raises(ValueError, match="read-only"):
        copy_elements(np.frombuffer(bytes(1 << 16), "f4"), np.ones(1 << 14, "f2"))


def test_nothing_is_compiled_without_room(monkeypatch):
    monkeypatch.setattr("cqsa_arrays.system.limits.room_bytes", lambda: 100 << 20)
    assert halves.load_conversions.__wrapped__() == {}
