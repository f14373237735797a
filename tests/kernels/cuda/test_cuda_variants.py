"""The text and the tiles of CUDA kernels, before anything is compiled."""

import shutil
from itertools import product

import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cuda import source
from cqsa_arrays.kernels.cuda.parts import VALUE_SLICE
from cqsa_arrays.kernels.cuda.source import flattened
from cqsa_arrays.kernels.cuda.variants import FAMILIES, LONG, PADDED, choose_variant, shared_limit_bytes, variant_for
from cqsa_arrays.scoring.attention import Attention
from cqsa_arrays.scoring.masking.intervals import Full
from cqsa_arrays.scoring.scores.score import DotProduct
from cqsa_arrays.system.errors import ArgumentError

CAPABILITIES = ((7, 5), (8, 0), (8, 6), (8, 7), (8, 9), (9, 0), (10, 0), (10, 3), (11, 0), (12, 0), (12, 1), (13, 0))
TYPES = ("float16", "bfloat16", "float32", "float64")
SOURCES = sorted(path.name for path in source.CSRC.glob("*.cu") if path.name != "fill_mask.cu")  # no header


@pytest.mark.parametrize("name", SOURCES)
def test_a_flattened_source_needs_no_other_file_and_has_every_header_once(name):
    text = flattened(name)
    assert "#include" not in text
    assert "#pragma once" not in text
    assert text.count("struct Call {") == 1
    assert text.count('#line 1 "call.cuh"') == 1


@pytest.mark.parametrize("name", SOURCES)
def test_a_change_of_a_header_changes_the_text(name, tmp_path, monkeypatch):
    before = flattened(name)
    files = tmp_path / "cuda"
    shutil.copytree(source.CSRC, files)
    monkeypatch.setattr(source, "CSRC", files)
    assert flattened(name) == before
    with (files / "call.cuh").open("a") as file:
        file.write("// changed\n")
    assert flattened(name) != before


@pytest.mark.parametrize("capability", CAPABILITIES, ids=str)
@pytest.mark.parametrize("dtype", TYPES)
def test_a_variant_exists_for_all_dimensions_and_fits(dtype, capability):
    for head_dim in (1, *PADDED, PADDED[-1] + 1, *LONG, 2000):
        for value_dim in (1, *PADDED, PADDED[-1] + 1, 1000):
            words = head_dim % 16 == 0  # so that both are met
            variant = choose_variant(dtype, head_dim, value_dim, capability, aligned=words)
            assert variant.element == dtype
            assert variant.shared_bytes < shared_limit_bytes(capability)
            assert variant.threads % 32 == 0
            assert variant.span_keys % variant.block_keys == 0 < variant.span_keys
            assert variant.value_dim in (8, 16, *PADDED)
            assert head_dim <= variant.head_dim or variant.chunked
            assert min(value_dim, VALUE_SLICE) <= variant.value_dim


def test_the_longest_vectors_of_each_type():
    """Longer ones take the general kernel. Values may be of any length."""
    for dtype, longest in {"float16": 1024, "bfloat16": 1024, "float32": 256, "float64": 256}.items():
        assert choose_variant(dtype, longest, 5000, (9, 0)).source != "forward.cu"
        assert choose_variant(dtype, longest + 1, 64, (9, 0)).source == "forward.cu"


@pytest.mark.parametrize(
    ("dtype", "dim", "bandwidth", "rows", "expected"),
    [
        ("float32", 9, 1.0, None, "forward.cu"),
        ("bfloat16", 32, 1.0, 8193, "forward.cu"),
        ("float32", 16, 1.0, 8192, "rows.cu"),
        ("float32", 33, 1.0, 1, "forward.cu"),
        ("float32", 8, 1.0, None, "rows.cu"),
        ("float64", 16, 1.0, None, "rows.cu"),
        ("float32", 16, range(1, 17), None, "rows.cu"),
    ],
)
def test_the_kernel_for_distances(dtype, dim, bandwidth, rows, expected):
    attention = Attention(Full(), cqsa.gaussian(bandwidth))
    assert variant_for(dtype, dim, 1, (9, 0), attention, rows=rows).source == expected


@pytest.mark.parametrize("capability", CAPABILITIES, ids=str)
def test_every_problem_has_tiles(capability):
    """Of at least 1024 pairs at once, and on tensor cores where they multiply the type."""
    scores, dims = (DotProduct(0.1), DotProduct(-0.1), cqsa.gaussian(1.0)), (3, 33, 64, 128, 256, 768, 4096, 32768)
    for score, dtype, dim, has_values in product(scores, TYPES, dims, (False, True)):
        variant = variant_for(dtype, dim, dim * has_values, capability, Attention(Full(), score))
        assert variant.shared_bytes < shared_limit_bytes(capability)
        if variant.source == "forward.cu":
            multiplies = dtype == "float16" or (dtype == "bfloat16" and capability >= (8, 0))
            assert variant.tensor == (multiplies and isinstance(score, DotProduct))
            assert variant.block_rows * variant.block_keys >= 1024


def test_the_largest_tile_is_taken_that_fits():
    keys = {c: choose_variant("float16", 128, 128, c).block_keys for c in CAPABILITIES}
    assert {c for c, n in keys.items() if n == 32} == {(8, 6), (8, 9), (12, 0), (12, 1), (13, 0)}


@pytest.mark.parametrize("capability", CAPABILITIES[1:], ids=str)
def test_groups_of_warps_multiply_whole_words_on_hopper_alone(capability):
    def source_of(*dims, words=True, dtype="bfloat16"):
        return choose_variant(dtype, *dims, capability, aligned=words).source

    hopper = "hopper.cu" if capability == (9, 0) else "half.cu"
    assert source_of(64, 64) == source_of(8, 128, dtype="float16") == source_of(96, 24) == hopper
    assert (source_of(512, 512) == "hopper.cu") == (capability == (9, 0))
    assert source_of(64, 64, words=False) == source_of(60, 64) == source_of(64, 1) == "half.cu"
    assert source_of(520, 64) != "hopper.cu"


def test_an_older_device_is_refused():
    with pytest.raises(ArgumentError, match=r"compute capability 7\.0"):
        choose_variant("float16", 64, 64, (7, 0))


@pytest.mark.parametrize("family", FAMILIES.values(), ids=FAMILIES)
def test_options_name_the_numbers_of_the_variant(family):
    dtype = {"half.cu": "float16", "hopper.cu": "float16", "double.cu": "float64"}.get(family.source, "float32")
    dim = 180 if family.source == "split_wide.cu" else 80
    words = family.source == "hopper.cu"
    variant = choose_variant(dtype, dim, 128, (9, 0), aligned=words)
    assert variant.source == family.source
    head = f"-DHEAD_DIM={96 if dim == 80 else 192}"
    assert {"-std=c++17", head, "-DVALUE_DIM=128", f"-DWARPS={variant.warps}"} <= set(variant.options)
    assert f"-DSHARED_BYTES={variant.shared_bytes}" in variant.options
