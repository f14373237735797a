"""The kernel that computes single rows, and pairs of them: exact, and a row has its bits in any company."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.cases.kernel_cases import FIELDS, FULL, TOLERANCE, blocks_of, exact, normal, relative_error, run_fast
from support.effort import examples

from cqsa_arrays.kernels.cpu.codegen import rows as row_kernel
from cqsa_arrays.kernels.cpu.codegen.row_ir import STEP_KEYS
from cqsa_arrays.kernels.cpu.tiles import tile_for

DTYPES = "float32", "float64"


@examples(300)
@given(data=st.data())
def test_any_shape_is_exact(data) -> None:
    dtype, rows = data.draw(st.sampled_from(DTYPES)), data.draw(st.integers(1, 60))
    tokens = data.draw(st.sampled_from([1, 7, STEP_KEYS, STEP_KEYS + 1, 100, 331]))
    dims = data.draw(st.sampled_from([(16, 16), (64, 64), (80, 144), (256, 16), (16, 0), (17, 31), (79, 145), (21, 0)]))
    diagonal = data.draw(st.sampled_from([FULL, 0, -3, 40, 90]))
    rng = np.random.default_rng(data.draw(st.integers(0, 999)))
    queries, keys, values = (
        normal(rng, 1, 2, count, dim, dtype=dtype)
        for count, dim in ((rows, dims[0]), (tokens, dims[0]), (tokens, dims[1]))
    )
    ends = sorted(data.draw(st.sets(st.integers(1, tokens), max_size=2)) - {tokens})
    blocks, case = blocks_of(keys, values, ends), {"diagonal": diagonal, "scale": dims[0] ** -0.5}
    state = None
    for some in (blocks[:1], blocks[1:]):  # the second call goes on with the state of the first
        if some:
            state = run_fast(queries, 0, some, state=state, by_rows=True, **case)
    out, lse = exact(queries, 0, blocks, **case)
    assert not dims[1] or relative_error(state.output(), out) <= TOLERANCE[dtype]
    np.testing.assert_allclose(state.lse(), lse, rtol=TOLERANCE[dtype], atol=TOLERANCE[dtype])


@pytest.mark.parametrize("dtype", DTYPES)
def test_a_row_has_the_same_bits_alone_and_beside_others(dtype) -> None:
    """Rows that see the same keys are computed in pairs, others alone."""
    rng = np.random.default_rng(1)
    queries, keys, values = (normal(rng, 1, 1, n, 32, dtype=dtype) for n in (31, 150, 150))
    queries[0, 0, 3], queries[0, 0, 8, 1], values[0, 0, 120] = 1e30, np.nan, np.inf
    for diagonal in (FULL, 70):
        case = {"diagonal": diagonal, "scale": 0.2, "by_rows": True}
        together = run_fast(queries, 0, blocks_of(keys, values), **case)
        for row in range(31):
            alone = run_fast(queries[:, :, row : row + 1], row, blocks_of(keys, values), **case)
            for field in FIELDS:
                assert np.array_equal(getattr(alone, field)[0, 0, 0], getattr(together, field)[0, 0, row], True)


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("dim", [17, 22, 31])
def test_columns_that_two_vectors_share_count_once_and_neighbours_not_at_all(dtype, dim) -> None:
    """The last vector of a row overlaps the one before it. NaN lies between the rows, and -inf in each column once."""
    rng = np.random.default_rng(3)
    padded = [normal(rng, 1, 1, n, dim + 2, dtype=dtype) for n in (3, 70, 70)]
    for array in padded:
        array[..., [0, -1]] = np.nan
    queries, keys, values = (array[..., 1:-1] for array in padded)
    queries[...] = abs(queries)
    keys[0, 0, np.arange(dim), np.arange(dim)] = -np.inf  # these keys get the weight 0, and 0 * -inf would be NaN
    case = {"diagonal": FULL, "scale": 0.2}
    state = None
    for block in blocks_of(keys, values, [40]):
        state = run_fast(queries, 0, [block], state=state, by_rows=True, **case)
    out, _ = exact(queries, 0, blocks_of(keys[:, :, dim:], values[:, :, dim:]), **case)
    assert relative_error(state.output(), out) <= TOLERANCE[dtype]


def test_tiny_values_keep_their_digits() -> None:
    """All weights are multiplied by a factor, which is no smaller than the number of keys asks for."""
    rng = np.random.default_rng(2)
    queries, keys, values = (normal(rng, 1, 1, n, 16, dtype="float64") for n in (4, 100, 100))
    case = {"diagonal": FULL, "scale": 0.2}
    found = run_fast(queries, 0, blocks_of(keys, values * 1e-303), by_rows=True, **case).output()
    assert relative_error(found * 1e303, exact(queries, 0, blocks_of(keys, values), **case)[0]) <= 1e-12


@pytest.mark.parametrize("dtype", DTYPES)
def test_scores_that_grow_and_values_near_the_largest_number(dtype) -> None:
    """Each step finds a larger score, so that its sums so far are scaled again and again."""
    largest = float(np.finfo(dtype).max)
    queries, keys = np.ones((1, 1, 2, 16), dtype), np.ones((1, 1, 1000, 16), dtype)
    keys *= np.linspace(0, 5, 1000, dtype=dtype)[:, None]
    values = np.full((1, 1, 1000, 16), largest / 2, dtype)
    values[..., 1::2, :] *= -1
    case = {"diagonal": FULL, "scale": 1.0}
    found = run_fast(queries, 0, blocks_of(keys, values), by_rows=True, **case)
    out, lse = exact(queries, 0, blocks_of(keys, values), **case)
    np.testing.assert_allclose(found.output() / largest, out / largest, atol=TOLERANCE[dtype])
    np.testing.assert_allclose(found.lse(), lse, rtol=TOLERANCE[dtype])


@pytest.mark.parametrize(
    ("dtype", "shape", "biased", "with_avx512", "with_avx2"),
    [
        # (rows, head_dim, value_dim, keys): 9 to 16 rows against few keys need whole vectors of 512 bits.
        ("float32", (16, 24, 24, 32), False, False, True),
        ("float32", (9, 20, 20, 9), False, False, True),
        ("float32", (12, 32, 24, 32), False, False, True),
        ("float32", (12, 24, 32, 32), False, False, True),
        ("float32", (16, 32, 64, 32), False, True, True),
        ("float32", (12, 32, 0, 32), False, True, True),
        ("float32", (12, 16, 16, 32), False, True, False),
        ("float64", (12, 20, 20, 32), False, False, True),
        ("float64", (12, 24, 24, 32), False, True, True),
        ("float32", (8, 24, 24, 32), False, True, True),
        ("float32", (17, 32, 32, 32), False, False, False),
        ("float32", (16, 32, 32, 33), False, False, False),
        # With 512 bits, only one or two rows may have a bias.
        ("float32", (8, 64, 64, 1000), True, False, False),
        ("float32", (3, 64, 64, 1000), True, False, True),
        ("float64", (4, 64, 64, 1000), True, False, False),
        ("float32", (12, 64, 64, 32), True, False, False),
        ("float32", (2, 20, 20, 1000), True, True, True),
        ("float32", (8, 64, 64, 1000), False, True, False),
    ],
    ids=str,
)
def test_the_limits_depend_on_the_width_of_vectors(dtype, shape, biased, with_avx512, with_avx2, monkeypatch) -> None:
    for family, expected in (("avx512", with_avx512), ("avx2", with_avx2)):
        monkeypatch.setattr(row_kernel, "host_tile", partial(tile_for, family))
        assert row_kernel.suits(dtype, *shape, biased) == expected, family
