"""The kernels of the layers and of linear attention compile without spills, from the oldest GPU to the newest."""

import pytest
from support.nvrtc import compile_cubin, kernel_reports

from cqsa_arrays.kernels.cuda.source import flattened
from cqsa_arrays.operations.layers.step import step_variant

COMMON = [(step_variant("gelu", "float16", "float16", "float16"), 75)]
STEPS = "add", "gelu", "gelu_tanh", "relu", "silu", "norm", "rotate"
TYPES = ("float16", "float32", "float64"), ("bfloat16",) * 3, ("float32", "float32", "float16"), ("float64",) * 3
MORE = [
    (step_variant(step, *types), arch) for step in STEPS for types, arch in zip(TYPES, (75, 90, 86, 120), strict=True)
]


@pytest.mark.parametrize(
    ("variant", "arch"),
    [
        *(pytest.param(*case, marks=pytest.mark.slow) for case in COMMON),
        *(pytest.param(*case, marks=pytest.mark.campaign) for case in MORE),
    ],
)
def test_a_kernel_compiles_and_fits(variant, arch):
    log = compile_cubin(flattened(variant.path), f"sm_{arch}", [*variant.options, "-ftz=true"]).log
    assert "warning" not in log, log
    (report,) = kernel_reports(log)
    assert not report.spill_bytes
    assert report.shared_bytes + variant.shared_bytes <= 64 << 10
