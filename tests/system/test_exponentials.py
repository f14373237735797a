"""Our own exponentials: close to the true ones, and the same bits in NumPy and in compiled code."""

from __future__ import annotations

import ctypes

import numpy as np
import pytest

from cqsa_arrays.kernels.cpu.code import address_of, host_tile
from cqsa_arrays.kernels.cpu.codegen import wide
from cqsa_arrays.kernels.cpu.codegen.emitter import Emitter
from cqsa_arrays.system import exponentials
from cqsa_arrays.system.ir_builder import Value

RNG = np.random.default_rng(0)
EXPONENTS = np.concatenate(
    [-RNG.exponential(1, 20_000), RNG.uniform(-745, 709, 20_000), [-np.inf, np.inf, 0, -745.2, 709.9, -1e-300]]
)
POSITIVE = np.concatenate(
    [
        np.exp(RNG.uniform(-700, 700, 20_000)),
        RNG.uniform(0.4, 2.5, 20_000),
        1 + 1e-6 * RNG.standard_normal(999),
        [5e-324],
    ]
)


@pytest.mark.parametrize(("name", "x", "most"), [("exp", EXPONENTS, 1), ("log", POSITIVE, 2)])
def test_they_are_close_to_the_true_ones(name: str, x: np.ndarray, most: int) -> None:
    if np.finfo(np.longdouble).eps > 1e-18:
        pytest.skip("this system lacks a long double that is more exact than float64")
    found, true = getattr(exponentials, name)(x), getattr(np, name)(x.astype(np.longdouble))
    normal = np.isfinite(found) & (np.abs(found) > 1e-300)
    assert (np.abs(found[normal] - true[normal]) <= most * np.spacing(np.abs(found[normal]))).all()
    with np.errstate(over="ignore"):
        np.testing.assert_allclose(found[~normal], true[~normal].astype("f8"), rtol=1e-15, atol=1e-322)


@pytest.mark.parametrize(("name", "x"), [("exp", np.append(EXPONENTS, np.nan)), ("log", POSITIVE)])
def test_compiled_ones_have_the_same_bits(name: str, x: np.ndarray) -> None:
    def apply(e: Emitter, vector: Value, name: str) -> None:
        vector.store(getattr(wide, name)(e, vector.load(e.wide)))

    function, lanes = (
        ctypes.CFUNCTYPE(None, ctypes.c_void_p)(address_of(apply, "float32", name)),
        host_tile("float32").lanes,
    )
    compiled = np.pad(x, (0, lanes))
    for start in range(0, len(x), lanes):
        function(compiled[start:].ctypes.data)
    assert compiled[: len(x)].tobytes() == getattr(exponentials, name)(x).tobytes()


def test_special_values() -> None:
    given = np.array([0, -1, np.inf, np.nan, 1, -0.0])
    np.testing.assert_array_equal(exponentials.log(given), [-np.inf, np.nan, np.inf, np.nan, 0, -np.inf])
    np.testing.assert_array_equal(exponentials.exp(given[[0, 2, 3, 5]]), [1, np.inf, np.nan, 1])
