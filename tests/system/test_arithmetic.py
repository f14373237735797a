"""Division that rounds up is exact for integers of any size, for fractions and for arrays."""

import math
from fractions import Fraction

import numpy as np
import pytest

from cqsa_arrays.system.arithmetic import ceil_div, round_up

NUMBERS = range(-20, 21)


@pytest.mark.parametrize("divisor", [1, 2, 7, Fraction(2, 3)], ids=str)
def test_quotients_are_rounded_up(divisor) -> None:
    for number in (*NUMBERS, 2**70 + 1):
        assert ceil_div(number, divisor) == math.ceil(Fraction(number) / divisor)


def test_numbers_are_rounded_up_to_the_next_multiple() -> None:
    assert [round_up(number, 8) for number in (-9, -1, 0, 1, 8, 9)] == [-8, 0, 0, 8, 8, 16]


def test_arrays_give_what_their_elements_give() -> None:
    rounded = round_up(np.array(NUMBERS, np.int32), 7)
    assert rounded.dtype == np.int32
    assert rounded.tolist() == [round_up(number, 7) for number in NUMBERS]
