"""For every shape and every supported GPU, the kernel that is chosen fits the shared memory of a thread block."""

from itertools import product

import pytest
from support.cases import cuda_kernels
from support.cases.cuda_kernels import DISTANCE, DTYPES, HOOKED, PLAIN, SHARED_KIB, static_bytes_bound

from cqsa_arrays.kernels.cuda.capabilities import shared_limit_bytes
from cqsa_arrays.kernels.cuda.variants import variant_for

# The kernel for short distances is compiled for each pair of lengths. All others pad vectors to one of these widths.
SHORT_DIMS = range(34)
WIDTHS = (8, 16, 32, 64, 96, 128, 160, 192, 256, 384, 512, 768, 1024, 32768)


def too_large(variants, capability):
    limit_bytes = SHARED_KIB[capability] << 10
    return {variant for variant in variants if variant.shared_bytes + static_bytes_bound(variant) > limit_bytes}


def test_the_limits_are_those_of_nvidia():
    assert {capability: shared_limit_bytes(capability) >> 10 for capability in SHARED_KIB} == SHARED_KIB


@pytest.mark.parametrize("capability", SHARED_KIB, ids=str)
def test_short_distances(capability):
    shapes = product(DTYPES, SHORT_DIMS[1:], SHORT_DIMS)
    assert not too_large((variant_for(*shape, capability, DISTANCE) for shape in shapes), capability)


@pytest.mark.slow
@pytest.mark.parametrize("capability", SHARED_KIB, ids=str)
def test_all_widths_of_every_operation(capability):
    variants = set()
    for dtype, dims in product(DTYPES, product(WIDTHS, (0, *WIDTHS))):
        for attention in (PLAIN, HOOKED, DISTANCE):
            variants.update(cuda_kernels.attention_kernels(dtype, dims, capability, attention))
            variants.update(cuda_kernels.tiled_kernels(dtype, dims, capability, attention))
        if dims[1]:
            variants.update(cuda_kernels.linear_attention_kernels(dtype, dims, capability))
    assert not too_large(variants, capability)
