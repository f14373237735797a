"""Tables of one piece are combined without NumPy. Stored jobs rely on getting the very same table."""

from itertools import product

import numpy as np

from cqsa_arrays.scoring.masking.tables import END, common


def test_one_piece_gives_the_table_of_the_general_code() -> None:
    lines = [(-END, 0), (END, 0), (-3, 1), (4, 1), (2, 0), (4, 0)]
    tables = [np.array([(-END, *low, *high)]).T for low, high in product(lines, lines)]
    for one, other in product(tables, tables):
        twice = np.hstack([other, other])  # the first has no rows
        assert np.array_equal(common(one, other), common(one, twice))
