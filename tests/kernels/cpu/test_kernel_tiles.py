"""Tile sizes: the scratch is large enough for every instruction set, each part aligned, groups fixed by the shapes."""

import inspect

import numpy as np
import pytest
from support.cases.kernel_cases import GuardedState, accumulate, attention_of, blocks_of, normal, nothing

from cqsa_arrays.kernels.cpu.code import host_tile
from cqsa_arrays.kernels.cpu.codegen.attend import Layout
from cqsa_arrays.kernels.cpu.tiles import (
    ALIGNMENT,
    BLOCK_KEYS,
    GROUP_BYTES,
    GROUP_PANELS,
    SPAN_KEYS,
    group_panels,
    instruction_set,
    largest_scratch_bytes,
    scratch_panels,
    tile_for,
)
from cqsa_arrays.operations.attention.cpu import HostAttention

DTYPES = ("float32", "float64")
SETS = ("avx512", "avx2", "neon", "sse2")
# Rows, head dimension, value dimension.
SHAPES = [
    (1, 1, 1), (2, 3, 5), (47, 8, 7), (48, 8, 8), (49, 9, 9), (97, 1, 513), (193, 31, 33), (384, 64, 64), (400, 7, 100),
    (700, 100, 3), (1000, 128, 128), (3000, 16, 1), (5000, 1, 1), (2000, 200, 200), (97, 1024, 1024), (60, 4097, 2),
    (60, 2, 4097),
]  # fmt: skip


def shape_id(shape):
    return "-".join(map(str, shape))


@pytest.fixture(params=DTYPES)
def dtype(request):
    return request.param


CANARY = 12345.678


@pytest.mark.parametrize("threads", [1, 2])
@pytest.mark.parametrize("shape", SHAPES, ids=shape_id)
def test_a_run_stays_within_its_scratch(dtype, shape, threads):
    """Canaries around the scratch survive; the scratch itself is NaN beforehand and is used to its end."""
    rows, head_dim, value_dim = shape
    margin, whole = 4096, []

    def guarded(count):
        space = np.full(count + 2 * margin, CANARY, dtype)
        first = margin - space.ctypes.data % ALIGNMENT // space.itemsize
        scratch = space[first : first + count]
        assert scratch.ctypes.data % ALIGNMENT == 0
        scratch[:] = np.nan
        whole.append((space, first, count))
        return scratch

    rng = np.random.default_rng(1)
    queries, keys, values = (
        normal(rng, 1, 2, n, w, dtype=dtype) for n, w in ((rows, head_dim), (250, head_dim), (250, value_dim))
    )
    count = host_tile(dtype).scratch_bytes(rows, head_dim, value_dim) // np.dtype(dtype).itemsize
    scratch = [guarded(count) for _ in range(threads)]
    kernel = HostAttention(dtype, shape, scratch, 0, False)
    for diagonal in (1 << 40, 250 - rows, 0):
        shown = np.arange(250).reshape(1, 1, 1, -1) != 7  # the values of masked blocks are copied
        state = GuardedState((1, 2, rows), value_dim, dtype)
        accumulate(
            kernel,
            queries,
            0,
            blocks_of(keys, values, (101,)),
            state.state,
            attention=attention_of(diagonal, 0.1),
            done=nothing,
            masks=[shown],
        )
        state.check()
    kernel.close()
    used = 0
    for space, first, count in whole:
        assert (space[:first] == np.array(CANARY, dtype)).all()
        assert (space[first + count :] == np.array(CANARY, dtype)).all()
        written = np.flatnonzero(~np.isnan(space[first : first + count]))
        used = max(used, int(written[-1]) + 1 if len(written) else 0)
    slack = count - used
    assert slack * np.dtype(dtype).itemsize <= 3 * ALIGNMENT + host_tile(dtype).keys * 8  # none is wasted


@pytest.mark.parametrize("shape", SHAPES, ids=shape_id)
@pytest.mark.parametrize("family", SETS)
def test_the_parts_of_the_scratch_fit_and_are_aligned(dtype, family, shape):
    """For every instruction set, also those that this machine lacks: the layout of the kernel, in NumPy."""
    _, head_dim, value_dim = shape
    tile = tile_for(family, dtype)
    panels, columns = scratch_panels(tile, *shape), tile.columns(value_dim)
    layout, row = Layout(tile, head_dim, value_dim), tile.rows * tile.itemsize
    offsets = [0, layout.margins, layout.m, layout.sums, layout.top, layout.unit, layout.high, layout.low, layout.size]
    narrow, wide = [head_dim, 1, 1, columns + 1], [1, 1, columns + 1, columns + 1 if dtype == "float64" else 0]
    assert np.diff(offsets).tolist() == [n * row for n in narrow] + [n * tile.rows * 8 for n in wide]
    assert all(offset % (tile.lanes * tile.itemsize) == 0 for offset in offsets)
    values = panels * layout.size + (4 + BLOCK_KEYS) * row + 2 * 8 * tile.rows
    assert values + BLOCK_KEYS * (columns * tile.itemsize + ALIGNMENT) <= tile.scratch_bytes(*shape)


@pytest.mark.parametrize("family", SETS)
def test_scratch_for_more_rows_serves_fewer(dtype, family):
    """A kernel is made for the longest block of queries and called with shorter ones."""
    tile = tile_for(family, dtype)
    for head_dim, value_dim in ((1, 1), (16, 8), (64, 64), (128, 100), (1024, 1024)):
        sizes = [tile.scratch_bytes(rows, head_dim, value_dim) for rows in range(1, 3000, 7)]
        assert sizes == sorted(sizes)
        assert all(largest_scratch_bytes(dtype, rows, head_dim, value_dim) >= sizes[rows // 7] for rows in (1, 1401))


@pytest.mark.parametrize("family", SETS)
def test_groups_of_panels_depend_on_the_shapes_alone(dtype, family):
    assert list(inspect.signature(group_panels).parameters) == ["tile", "rows", "head_dim", "value_dim"]
    tile = tile_for(family, dtype)
    for shape in SHAPES:
        panels = group_panels(tile, *shape)
        assert 1 <= panels <= GROUP_PANELS, shape
        panel_bytes = tile.rows * (shape[1] + tile.columns(shape[2])) * tile.itemsize
        assert panels == 1 or panels * panel_bytes <= GROUP_BYTES, shape
        total = -(-shape[0] // tile.rows)
        assert -(-total // panels) >= min(total, 8) // 2, shape  # enough work items for several threads


@pytest.mark.parametrize("family", SETS)
def test_tiles_fit_the_register_file(dtype, family):
    tile = tile_for(family, dtype)
    registers, vector_bytes = {"avx512": (32, 64), "avx2": (16, 32), "neon": (32, 16), "sse2": (16, 16)}[family]
    assert tile.lanes * tile.itemsize == vector_bytes
    assert tile.vectors * tile.keys + tile.vectors + 1 <= registers
    assert BLOCK_KEYS % tile.keys == 0
    assert SPAN_KEYS >= BLOCK_KEYS
    assert (tile.name, tile.dtype) == (family, dtype)


@pytest.mark.parametrize(
    ("value_dim", "columns"), [(1, 8), (7, 8), (8, 8), (9, 16), (128, 128), (129, 136)], ids=lambda n: str(n)
)
def test_columns_are_whole_tiles(value_dim, columns):
    assert tile_for("avx512", "float32").columns(value_dim) == columns


# Triple, features, family.
TARGETS = {
    "avx512": ("x86_64-unknown-linux-gnu", "+sse2,+avx2,+fma,+avx512f", "avx512"),
    "avx512-without-fma": ("x86_64-unknown-linux-gnu", "+avx2,-fma,+avx512f", "sse2"),
    "avx2": ("x86_64-unknown-linux-gnu", "+avx2,+fma,-avx512f", "avx2"),
    "avx2-like-names": ("x86_64-unknown-linux-gnu", "+avx2,+fma4,-fma,+avx512fp16", "sse2"),
    "old": ("x86_64-unknown-linux-gnu", "+sse4.2,+avx,-avx2", "sse2"),
    "generic": ("x86_64-unknown-linux-gnu", "", "sse2"),
    "arm": ("aarch64-unknown-linux-gnu", "+neon,+fp-armv8", "neon"),
    "mac": ("arm64-apple-darwin23.0.0", "", "neon"),
}


@pytest.mark.parametrize("target", TARGETS)
def test_instruction_set_of_a_target(target):
    triple, features, family = TARGETS[target]
    assert instruction_set(triple, features) == family
