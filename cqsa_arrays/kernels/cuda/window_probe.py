"""The probe of window.cu. Windows are data, not code, so one probe has all that the kernel reads of them.

Its grid has all six axes, of which one wraps. The window lacks its centre. One boolean array hides keys, and an
inverted one hides some rows of the second head. The rows are computed in three parts, one for each way to finish them.
"""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

import numpy as np

from ...scoring.attention import Attention
from ...scoring.masking.diagonals import KeyFlags
from ...scoring.masking.grid import GridWindow
from ...scoring.masking.intervals import Full
from ...scoring.ranges import Range
from .probe import HEADS, Expected, Probe, random_probe
from .variant import Variant
from .window import WalkedWindow

_GRID = GridWindow(
    shape=(2, 2, 2, 2, 6, 2),
    before=(1, 0, 1, 0, 2, 1),
    after=(0, 1, 0, 1, 2, 0),
    wraps=(False, False, False, False, True, False),
)
_CELLS = _GRID.cells
_WINDOW = WalkedWindow(
    _GRID,
    bands=(Range(-_CELLS, 0), Range(1, _CELLS)),
    flags=(KeyFlags(0, is_inverted=False), KeyFlags(1, is_inverted=True)),
)


class Finishing(Enum):
    """Which launch writes the output of some rows."""

    SEPARATE = "a launch without keys, from the state"
    LAST = "the last launch with keys, which continues the state"
    ONLY = "the only launch, without a state"


class ProbePart(NamedTuple):
    """Some ``rows`` of the probe, the key blocks of each of their ``launches``, and how they are finished."""

    rows: Range
    launches: tuple[tuple[Range, ...], ...]
    finishing: Finishing


# The first launch has a gap, which the second fills.
_TWO_LAUNCHES = (Range(0, 31), Range(31, 50), Range(77, _CELLS)), (Range(50, 77),)
_PARTS = (
    ProbePart(Range(0, 133), _TWO_LAUNCHES, Finishing.SEPARATE),  # it ends inside a second thread block
    ProbePart(Range(133, 161), _TWO_LAUNCHES, Finishing.LAST),
    ProbePart(Range(161, _CELLS), ((Range(0, 100), Range(100, _CELLS)),), Finishing.ONLY),
)


class WindowProbe(NamedTuple):
    """The arrays of ``probe`` are computed under ``window``, whose flags are ``masks``, in these ``parts``."""

    probe: Probe
    expected: Expected
    window: WalkedWindow
    masks: tuple[np.ndarray, ...]
    parts: tuple[ProbePart, ...]


def make_window_probe(variant: Variant, attention: Attention, pairs: str | None) -> WindowProbe:
    """Return the probe of ``variant``, compiled for ``attention`` and a bias of type ``pairs``."""
    rng = np.random.default_rng(0)
    is_shown_key = rng.random((1, 1, 1, _CELLS)) < 0.8
    is_hidden_row = np.zeros((1, HEADS, _CELLS, 1), bool)
    is_hidden_row[0, 1, [part.rows.start + 1 for part in _PARTS]] = True
    cells = np.arange(_CELLS)
    in_window = _GRID.shows(cells[:, None], cells) & (cells[:, None] != cells)
    shown = in_window & is_shown_key & ~is_hidden_row
    dims = variant.head_dim, variant.value_dim
    all_keys = ((Range(0, _CELLS), Full()),)
    probe, expected = random_probe(rng, variant, dims, attention, pairs, rows=_CELLS, launches=all_keys, shown=shown)
    return WindowProbe(probe, expected, _WINDOW, (is_shown_key, is_hidden_row), _PARTS)
