"""Masks by a condition of one's own, against the condition evaluated for every pair."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.cases.dense import dense
from support.cases.random_attention import pairs_of
from support.effort import examples

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.masking.visible import resolved
from cqsa_arrays.scoring.ranges import Range

QUERIES, KEYS, HEADS = 130, 170, 3
rng = np.random.default_rng(0)
QUERY_IDS, KEY_IDS = (np.sort(rng.integers(0, 6, count)) for count in (QUERIES, KEYS))
WIDTHS = np.array([3, 40, 90])
NEAR = rng.integers(-5, 5, 11)
of_query, of_key, of_head, near = map(cqsa.table, (QUERY_IDS, KEY_IDS, WIDTHS, NEAR))
# As a function for symbols, and the same with arrays instead of tables.
CONDITIONS: dict[str, Callable] = {
    "causal": lambda query, key: key <= query,
    "window": lambda query, key: abs(query - key) < 30,
    "prefix": lambda query, key: (key <= query) | (key < 50),
    "dilated": lambda query, key: ((query - key) % 4 == 0) & (key <= query) & (query - key < 60),
    "blocks": lambda query, key: key // 32 <= query // 32,
    "blocks, later ones": lambda query, key: query // 32 < key // 32,
    "falling": lambda query, key: query - 40 < np.minimum(-key, -20) + 90,
    "rows": lambda query, key: (query % 3 == 0) | (key > 100),
    "not both": lambda query, key: ~((key <= query) & (key > 20)),
    "no separable": lambda query, key: (query + 2 * key) % 5 < 2,
    "nothing": lambda query, key: key < query * 0,
}
WITH_TABLES: dict[str, tuple[Callable, Callable]] = {
    "documents": (
        lambda query, key: (of_query[query] == of_key[key]) & (key <= query),
        lambda query, key, head: (QUERY_IDS[query] == KEY_IDS[key]) & (key <= query),
    ),
    "other documents": (
        lambda query, key: of_query[query] != of_key[key],
        lambda query, key, head: QUERY_IDS[query] != KEY_IDS[key],
    ),
    "distances": (
        lambda query, key: near[key - query] > 0,
        lambda query, key, head: NEAR[np.clip(key - query, -5, 5) + 5] > 0,
    ),
    "distances and more": (
        lambda query, key: (near[key - query] > 0) | (key == query + 20),
        lambda query, key, head: (NEAR[np.clip(key - query, -5, 5) + 5] > 0) | (key == query + 20),
    ),
    "widths": (
        lambda query, key, head: abs(query - key) < of_head[head],
        lambda query, key, head: abs(query - key) < WIDTHS[head],
    ),
    "strides of heads": (
        lambda query, key, head: ((query - key) % (head + 1) == 0) & (key // of_head[head] < 9),
        lambda query, key, head: ((query - key) % (head + 1) == 0) & (key // WIDTHS[head] < 9),
    ),
    "powers": (lambda query, key, head: ((key - query) ** (head + 1) < 9 * 2**head) & (key % 2**head == 0),) * 2,
    "chosen strides": (lambda query, key, head: (key + query) // np.where(head == 1, 100, 1 + head) < 2,) * 2,
    "heads": (
        lambda query, key, head: (key + head) % 7 < 3,
        lambda query, key, head: (key + head) % 7 < 3,
    ),
}


def sized(mask, queries, keys):
    return resolved(mask, {"batch": 1, "head": 1, "query": queries, "key": keys})


def inputs() -> list[np.ndarray]:
    return [np.random.default_rng(1).standard_normal((HEADS, count, 8)) for count in (QUERIES, KEYS, KEYS)]


@pytest.mark.parametrize("name", [*CONDITIONS, *WITH_TABLES])
def test_visible_shows_exactly_the_pairs_that_meet_its_condition(name) -> None:
    traced, plain = WITH_TABLES.get(name) or (CONDITIONS[name], lambda query, key, head: CONDITIONS[name](query, key))
    query, key, head = np.arange(QUERIES)[:, None], np.arange(KEYS), np.arange(HEADS)[:, None, None]
    seen = np.broadcast_to(plain(query, key, head), (HEADS, QUERIES, KEYS))
    if not seen.any():
        with pytest.raises(cqsa.ArgumentError, match="mask"):
            cqsa.attention(*inputs(), mask=cqsa.visible(traced))
        return
    out = cqsa.attention(*inputs(), mask=cqsa.visible(traced))
    np.testing.assert_allclose(out, dense(*inputs(), seen), atol=1e-13)
    both = cqsa.attention(*inputs(), mask=cqsa.window(40, None) & cqsa.visible(traced))
    np.testing.assert_allclose(both, dense(*inputs(), seen & (query - key <= 40)), atol=1e-13)


def terms(variables: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    """Texts of conditions on whole numbers."""
    numbers = st.recursive(
        variables | st.integers(-60, 60).map(str),
        lambda some: st.one_of(
            st.tuples(some, st.sampled_from("+-*"), some).map(lambda x: f"({' '.join(x)})"),
            st.tuples(some, st.sampled_from(["//", "%"]), st.integers(1, 40)).map(lambda x: f"({x[0]} {x[1]} {x[2]})"),
            some.map(lambda x: f"abs({x})"),
            st.tuples(st.sampled_from(["np.minimum", "np.maximum"]), some, some).map(
                lambda x: f"{x[0]}({x[1]}, {x[2]})"
            ),
        ),
        max_leaves=4,
    )
    left = numbers.map(lambda x: f"0 * query + {x}")  # Python's own False is not NumPy's: ~False is true
    compared = st.tuples(left, st.sampled_from(["<", "<=", "==", "!=", ">=", ">"]), numbers).map(" ".join)
    return st.recursive(
        compared.map(lambda x: f"({x})"),
        lambda some: st.one_of(
            st.tuples(some, st.sampled_from("&|"), some).map(lambda x: f"({' '.join(x)})"),
            some.map(lambda x: f"(~{x})"),
        ),
        max_leaves=4,
    )


@examples(400)
@given(
    text=terms(st.sampled_from(["query", "key", "(key - query)"])),
    queries=st.integers(1, 400),
    keys=st.integers(1, 400),
)
def test_any_condition(text, queries, keys) -> None:
    function = eval(f"lambda query, key: {text}", {"np": np})
    query, key = np.arange(queries)[:, None], np.arange(keys)
    seen = np.broadcast_to(np.asarray(function(query, key)), (queries, keys)).astype(bool)
    condition = cqsa.visible(function)
    for mask in (condition, sized(condition, queries, keys)):
        assert np.array_equal(pairs_of(mask, queries, keys), seen)
        assert np.array_equal(pairs_of(mask.transposed(), keys, queries), seen.T)


def test_long_sequences_take_no_array_of_all_tokens() -> None:
    """Also where a condition is one of // and %, as long as few stretches are seen.

    An array of 2^40 tokens cannot be allocated, and a loop over them would take days.
    """
    tokens = 1 << 40, 1 << 40
    assert str(sized(cqsa.visible(lambda query, key: key <= query), *tokens)) == "causal, offset 0"
    sink = sized(cqsa.visible(lambda query, key: ((key - query) // 4096 == 0) | (key < 4)), *tokens)
    assert sink.keys_of(1 << 39, 1 << 40) == (Range(0, 4), Range(1 << 39, (1 << 39) + 4096))


def test_a_mask_of_many_intervals_is_computed_pair_by_pair() -> None:
    x = np.random.default_rng(0).standard_normal((4000, 4))
    odd = cqsa.visible(lambda query, key: (query - key) % 2 == 0)
    found = cqsa.attention(x, x, x, mask=odd)
    np.testing.assert_allclose(found[::2], cqsa.attention(x[::2], x[::2], x[::2]), atol=1e-13)
    assert "computed by tiles" in str(cqsa.plan(x, x, x, mask=odd))


@pytest.mark.parametrize(
    ("function", "says"),
    [
        (lambda query, key: key / 2 < query, r"np\.divide in line \d+"),
        (lambda query, key: np.exp(key) < query, r"np\.exp in line \d+"),
        (lambda query, key: key // query == 0, r"floor_divide by something other than a positive whole number"),
        (lambda query, key: key % 0 == 0, r"remainder by something else"),
        (lambda query, key: (key & 1) == 0, r"&, \| or ~ on numbers instead of comparisons in line"),
        (lambda query, key: key < 1.5, r"the number 1\.5 in a condition"),
        (lambda query, key: key - query, "the function returns a number instead of a condition"),
        (lambda query, key: True, "the function returns a constant"),
        (lambda query, key: key if key < query else query, r"a Python condition"),
        (lambda product: product > 0, r"has the parameter product"),
        (lambda query, key: np.arange(3)[key] < 2, r"indexes an array in line \d+.*cqsa\.table\(array\)"),
        ("key <= query", "found a string; expected a function"),
    ],
)
def test_visible_refuses_a_function_that_is_no_condition(function, says) -> None:
    with pytest.raises(cqsa.ArgumentError, match=says):
        cqsa.visible(function)


def test_attention_refuses_a_condition_that_does_not_fit_the_arrays() -> None:
    x = np.ones((50, 2))
    short = cqsa.table([1, 2])
    with pytest.raises(cqsa.ArgumentError, match=r"mask: found a table of 2 numbers; expected 50, one for each key"):
        cqsa.attention(x, x, x, mask=cqsa.visible(lambda key: short[key] == 1))
    for large in (lambda key: key * 2**52 * 4096 < 5, lambda query, key: query * 2**52 * 4096 < key):
        with pytest.raises(cqsa.ArgumentError, match=r"must be less than 2\^62"):
            cqsa.attention(x, x, x, mask=cqsa.visible(large))
    for undefined in (lambda key, head: key % head == 0, lambda key, head: key < 2 ** (head - 1)):
        with pytest.raises(cqsa.ArgumentError, match=r"np\.(remainder by 0|power by -1), but .* at least"):
            cqsa.attention(x, x, x, mask=undefined)
    odd = cqsa.visible(lambda query, key: (query * key) % 3 == 0)
    with pytest.raises(cqsa.ArgumentError, match="mask: it was made for 40 queries"):
        cqsa.attention(x, x, x, mask=odd & cqsa.segments(np.zeros(40, int)))
    with pytest.raises(cqsa.ArgumentError, match="mask: it was made for 40 queries"):
        cqsa.attention(x, x, x, mask=~cqsa.segments(np.zeros(40, int)))
