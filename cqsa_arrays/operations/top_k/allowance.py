"""Decides from counted work which rows a tree searches, and which go to the panels. No result depends on it."""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from ...skipping.search.paged_tree import TreeSizes

# A packet may spend this many times the work of its rows in panels before it has earned anything.
STAKE = 1.5
# Rows in the panels earn this share of their work toward the next trial of the tree.
TRIAL_SHARE = 0.05
# After easy rows, the hard ones may be few. The share then begins at this, and halves with each trial that fails.
FIRST_TRIAL_SHARE = 0.4
# If packets wait for pages together, a trial has up to this many. A single one would load pages for itself alone.
TRIAL_PACKETS = 8
# A thread saves the stakes of this many more packets, so that easy rows do not pay for a long series of hard ones.
SAVED_PACKETS = 4
# Counts predict times only roughly, so a finished row earns this share of its work in panels.
EARNED_SHARE = 0.85
# With few keys, stakes and savings are at least this large. Smaller ones would not repay the steps in Python.
MIN_STAKE_WORK = 200_000_000
MIN_SAVED_WORK = 2_000_000_000
# A search returns to Python after this much work.
MAX_FUEL = 20_000_000_000


class Prices(NamedTuple):
    """The work of each event. A unit took about a picosecond on the processor on which they were fitted."""

    node: int  # a packet opens it
    cell: int  # a packet measures its keys
    candidate: int  # one of these may enter a list
    move: int  # of an entry in the lists
    call: int  # a search continues after it has lacked a page
    page: int  # it is loaded
    pair: int  # in the panels
    place: int  # of a list in the panels, each time that the keys double
    row: int  # in the panels

    @classmethod
    def of(cls, sizes: TreeSizes, kind: str) -> Prices:
        """Return the prices for a ``kind`` of distance."""
        dim = sizes.dim
        words = sizes.itemsize // 4
        return cls(
            node=5000 + 8000 * dim,
            cell=30_000 * dim,
            candidate=25_000,
            move=6000,
            call=3_000_000,
            page=30_000_000 + 2_000_000 * dim * words,
            pair=((450 if kind == "laplacian" else 200) + 78 * dim) * (1 + 3 * words) // 4,
            place=12_000 + 12_000 * words,
            row=100_000,
        )

    def row_work(self, keys: float, count: int) -> float:
        """Return what a row earns that finds ``count`` among this many ``keys``."""
        places = min(keys, count) * math.log2(2 + keys / count)
        return EARNED_SHARE * (keys * self.pair + places * self.place + self.row)


class Allowance:
    """The balance of one thread, counted in rows of the panels. A finished row earns 1, and searches spend it.

    If nothing is left, the tree rests until rows in the panels have earned a stake. The thread will have about ``rows``
    rows, and up to ``max_packets`` of ``packet_rows`` each may search together. They spend the ``fuel``.
    """

    def __init__(self, rows: int, packet_rows: int, max_packets: int) -> None:
        self._packet_stake = STAKE * packet_rows
        self._max_packets = max_packets
        first_packets = max(1, min(max_packets, int(TRIAL_SHARE * rows / self._packet_stake)))
        self._balance = first_packets * self._packet_stake
        self._trial_stake = min(first_packets, TRIAL_PACKETS) * self._packet_stake
        self._trial_share = TRIAL_SHARE
        self._row_work = 1.0
        self._filled = 0
        self._resting_rows = 0
        self.fuel = np.zeros(1, np.int64)

    def begin(self, row_work: float) -> None:
        """Prepare for rows that each earn this ``row_work``."""
        self._row_work = row_work
        self._refuel()

    @property
    def packets(self) -> int:
        """How many packets may search together. They earn nothing until they finish."""
        return max(1, min(self._max_packets, int(self._balance / self._packet_stake)))

    def settle(self, finished_rows: int) -> bool:
        """Pay for the spent fuel, earn for some ``finished_rows``, and refuel. Return whether the search may go on."""
        self._balance += finished_rows - (self._filled - self.fuel.item()) / self._row_work
        self._refuel()
        return self._balance > 0

    def give_up(self, *, rests: bool) -> None:
        """Start again with a stake. If the tree ``rests``, rows in the panels must first earn it, and pay the debts."""
        stake = max(self._trial_stake, MIN_STAKE_WORK / self._row_work)
        if rests:
            self._resting_rows = math.ceil((stake - self._balance) / self._trial_share)
        self._trial_share = max(TRIAL_SHARE, self._trial_share / 2)
        self._balance = stake
        self._refuel()

    def rest(self, rows: int) -> int:
        """Return how many of the next ``rows`` go to the panels."""
        rows = min(rows, self._resting_rows)
        self._resting_rows -= rows
        return rows

    def _refuel(self) -> None:
        most = max((self._max_packets + SAVED_PACKETS) * self._packet_stake, MIN_SAVED_WORK / self._row_work)
        if self._balance > most:
            self._balance = most
            self._trial_share = FIRST_TRIAL_SHARE
        self._filled = min(math.ceil(self._balance * self._row_work), MAX_FUEL)
        self.fuel[0] = self._filled
