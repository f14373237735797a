"""A small variant of each CUDA kernel of attention, for the tests that run them all in the emulator."""

import numpy as np
import pytest

from cqsa_arrays.kernels.cuda.few import few_variant
from cqsa_arrays.kernels.cuda.forward import forward_variant
from cqsa_arrays.kernels.cuda.variants import choose_variant, rows_variant
from support.cases.emulated_launches import HOPPER

DIM = 8
# The shortest vectors of each kernel, which compile and run fastest.
KERNELS = {
    "half": choose_variant("float16", DIM, DIM, HOPPER),
    "half, bfloat16": choose_variant("bfloat16", DIM, DIM, HOPPER),
    "hopper": choose_variant("float16", DIM, DIM, HOPPER, aligned=True, scored=True),
    "hopper, bfloat16": choose_variant("bfloat16", DIM, DIM, HOPPER, aligned=True),
    "few": few_variant("float16", DIM, DIM, 32),
    "few, bfloat16": few_variant("bfloat16", DIM, DIM, 16),
    "few, float32": few_variant("float32", DIM, DIM, 8),
    "few, float64": few_variant("float64", DIM, DIM, 8),
    "split": choose_variant("float32", DIM, DIM, HOPPER),
    "split_wide": choose_variant("float32", 192, DIM, HOPPER),
    "double": choose_variant("float64", DIM, DIM, HOPPER),
    "rows": rows_variant("float32", DIM, DIM),
    "rows, float64": rows_variant("float64", DIM, DIM),
    "forward": forward_variant("float32", DIM, DIM, HOPPER),
    "forward, float16": forward_variant("float16", DIM, DIM, HOPPER),
    "forward, bfloat16": forward_variant("bfloat16", DIM, DIM, HOPPER),
    "forward, float64": forward_variant("float64", DIM, DIM, HOPPER),
}
ONE_OF_EACH = (*(name for name in KERNELS if "," not in name), "few, bfloat16", "few, float32")
# The largest error of an element, where values are at most 1.
TOLERANCE = {"float16": 6e-4, "bfloat16": 5e-3, "float32": 2e-6, "float64": 1e-14}


def kernels(*in_ci, among=KERNELS):
    cases = [pytest.param(name, marks=pytest.mark.slow if name in in_ci else pytest.mark.campaign) for name in among]
    return pytest.mark.parametrize("name", cases)


def real_type(variant):
    return np.dtype("f8" if variant.element == "float64" else "f4")


def tile_keys(variant):
    return variant.block_keys * (variant.warps if variant.source.startswith("few") else 1)
