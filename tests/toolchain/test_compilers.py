"""Every CUDA kernel compiles with the installed NVRTC, and fits its GPU. ``tox -m compilers`` tries each version."""

from pathlib import Path

import pytest
from support import nvrtc
from support.cases.cuda_kernels import SHARED_KIB, every_kernel, one_of_each_family, static_bytes_bound

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cuda.source import flattened

# The others have the tiles and instructions of one of these.
CAPABILITIES = (7, 5), (8, 0), (8, 6), (9, 0), (10, 0), (12, 0)


def case_id(variant, capability):
    dims = f"{variant.head_dim}x{variant.value_dim}"
    return f"{Path(variant.source).stem}-{variant.element}-{dims}-sm_{capability[0]}{capability[1]}"


def cases():
    for variant, capability in one_of_each_family():
        yield pytest.param(variant, capability, marks=pytest.mark.slow, id=case_id(variant, capability))
    for capability in CAPABILITIES:
        for variant in every_kernel(capability):
            name = f"all-{case_id(variant, capability)}"
            yield pytest.param(variant, capability, marks=pytest.mark.campaign, id=name)


def test_ci_compiles_every_source():
    sources = set(Path(cqsa.__file__).parent.rglob("*.cu"))
    assert {variant.path for variant, _ in one_of_each_family()} == sources


@pytest.mark.parametrize(("variant", "capability"), list(cases()))
def test_a_kernel_compiles_and_can_be_launched(variant, capability):
    architecture = 10 * capability[0] + capability[1]
    if architecture not in nvrtc.architectures():
        pytest.skip(f"NVRTC {nvrtc.version()} is older than sm_{architecture}")
    compiled = nvrtc.compile_cubin(
        flattened(variant.path), variant.architecture or f"sm_{architecture}", variant.options
    )
    assert "warning" not in compiled.log, compiled.log
    assert "Performance Loss" not in compiled.log, compiled.log

    (report,) = nvrtc.kernel_reports(compiled.log)
    assert report.shared_bytes <= static_bytes_bound(variant)
    assert report.shared_bytes + variant.shared_bytes <= SHARED_KIB[capability] << 10
    assert report.registers * variant.threads <= 1 << 16
    if variant.shares_registers:  # it would hang with fewer
        assert report.registers == (1 << 16) // variant.threads // 8 * 8
