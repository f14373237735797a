"""The kernels of the layers and of linear attention compile and fit, from the oldest GPU to the newest."""

from itertools import product

import pytest
from support.nvrtc import compile_cubin, kernel_reports

from cqsa_arrays.kernels.cuda.source import flattened
from cqsa_arrays.operations.layers.step import step_variant
from cqsa_arrays.operations.linear_attention.variants import chunks_variant, prefixes_variant

COMMON = [(step_variant("gelu", "bfloat16", "bfloat16", "bfloat16"), 75)]
STEPS = "add", "gelu", "gelu_tanh", "relu", "silu", "norm", "rotate"
TYPES = ("float16", "float32", "float64"), ("bfloat16",) * 3, ("float32", "float32", "float16"), ("float64",) * 3
MORE = [
    (step_variant(step, *types), arch) for step in STEPS for types, arch in zip(TYPES, (75, 90, 86, 120), strict=True)
]
MORE += [(prefixes_variant("float32"), 75), (prefixes_variant("float64"), 90)]
MORE += [
    (chunks_variant(dtype, dim, dim, "elu", True, divmod(arch, 10)), arch)
    for dtype, dim, arch in product(("float16", "bfloat16", "float32", "float64"), (16, 64, 128), (75, 90))
]


@pytest.mark.parametrize(
    ("variant", "arch"),
    [
        *(pytest.param(*case, marks=pytest.mark.slow) for case in COMMON),
        *(pytest.param(*case, marks=pytest.mark.campaign) for case in MORE),
    ],
)
def test_a_kernel_compiles_and_fits(variant, arch):
    log = compile_cubin(flattened(variant.path), f"sm_{arch}", variant.options).log
    assert "warning" not in log, log
    (report,) = kernel_reports(log)
    # A tile of plain arithmetic has thousands of instructions, beside which these are few.
    assert report.spill_bytes <= (0 if variant.source == "step.cu" else 128 if variant.tensor else 768)
    assert report.shared_bytes + variant.shared_bytes <= 64 << 10
