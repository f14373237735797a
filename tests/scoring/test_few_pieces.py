"""Tables of a few pieces are combined without NumPy. Stored jobs rely on getting the very same tables."""

from itertools import product

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.masking import tables
from cqsa_arrays.scoring.masking.base import ANY
from cqsa_arrays.scoring.masking.tables import END, MAX_TOKENS
from cqsa_arrays.scoring.ranges import Range

LINES = [(-END, 0), (END, 0), (-3, 1), (4, 1), (2, 0), (4, 0)]


def all_answers(one, other):
    rows = ANY, Range(0, 1), Range(3, 9), Range(5, 5)
    made = tables.common(one, other), *tables.outside(one), tables.simplified(one.copy())
    runs = [tables.runs([one, other], some) for some in rows]
    return [table.tolist() for table in made], runs, tables.shows_keys(one)


def assert_as_in_numpy(pairs, monkeypatch):
    in_integers = [all_answers(*pair) for pair in pairs]
    monkeypatch.setattr(tables, "FEW_PIECES", 0)
    for pair, answers in zip(pairs, in_integers, strict=True):
        assert answers == all_answers(*pair), pair


def test_one_piece_gives_the_table_of_the_general_code(monkeypatch) -> None:
    single = [np.array([(-END, *low, *high)]).T for low, high in product(LINES, LINES)]
    assert_as_in_numpy(list(product(single, single)), monkeypatch)


def test_drawn_pieces_give_the_tables_of_the_general_code(monkeypatch) -> None:
    rng = np.random.default_rng(0)

    def line():
        if rng.random() < 0.3:
            return rng.choice([-END, END, MAX_TOKENS, -MAX_TOKENS // 2]), 0
        return rng.integers(-12, 12), rng.integers(2)

    def table():
        starts = [-END, *np.sort(rng.choice(np.arange(-4, 12), rng.integers(4), replace=False))]
        return np.array([(start, *line(), *line()) for start in starts], np.int64).T

    assert_as_in_numpy([(table(), table()) for _ in range(300)], monkeypatch)


@pytest.mark.parametrize("offset", [0, 2, 100])
def test_each_call_of_global_tokens_gives_a_new_mask(offset) -> None:
    first, second = (cqsa.global_tokens(4, offset=offset) for _ in range(2))
    assert first == second
    assert first is not second  # the cache of calls would keep the entries of a shared one for ever
