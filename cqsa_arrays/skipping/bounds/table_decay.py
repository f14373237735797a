"""How the scores of a formula with tables fall with the distance, for each class of queries and of keys."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ...system.caches import lazy_attribute
from .bins import TokenBins
from .decay import Decay
from .table_pieces import Pieces, steps_of


class Classes(NamedTuple):
    """The classes of the tokens of one side.

    ``of_tokens`` has the class of each token, ``counts`` the tokens of each class, and ``typical`` is the class of the
    median entry. ``reaches`` estimates for each class how far its scores matter, against a typical token of the other
    side. A token with an infinite reach is special.
    """

    of_tokens: TokenBins
    counts: np.ndarray
    typical: int
    reaches: np.ndarray

    @property
    def ordinary_count(self) -> int:
        """The number of classes that are not special."""
        return int(self.reaches.searchsorted(np.inf))

    @property
    def special_share(self) -> float:
        return float(self.counts[self.ordinary_count :].sum() / self.counts.sum())

    def are_special(self, tokens: Range) -> np.ndarray:
        if not self.special_share:
            return np.zeros(len(tokens), bool)
        return self.of_tokens[tokens.slice] >= self.ordinary_count


@dataclass(frozen=True)
class TableDecay(Decay):
    """Bounds between the classes ``queries`` and ``keys``, which broadcast with the arguments of the methods.

    ``floors``, ``running_floors`` and ``ceilings`` have a row for each piece, and a column for each pair of classes.
    ``floors_of_wider_keys`` returns running floors that also hold for all higher ordinary classes of keys; only
    ``top_k`` needs them. Entry n of ``reaches`` is the reach if only the first n pieces can attain a score.
    """

    piece_of_step: np.ndarray
    floors: np.ndarray
    running_floors: np.ndarray
    floors_of_wider_keys: Callable[[], np.ndarray]
    best_floors: np.ndarray
    ceilings: np.ndarray
    reaches: np.ndarray
    highest: float
    key_classes: int
    queries: np.ndarray | int
    keys: np.ndarray | int

    is_monotonic = False

    @classmethod
    def of(cls, pieces: Pieces, queries: Classes, keys: Classes, limit: float) -> TableDecay:
        """Return the bounds between typical tokens, whose squared distances are at most ``limit``."""
        # The steps beyond the last piece get one more piece, which has no floor.
        steps_per_piece = np.diff(pieces.edges[1:], prepend=0, append=pieces.edges[-1] + 1)
        piece_of_step = np.arange(len(steps_per_piece)).repeat(steps_per_piece)
        floors = np.vstack([pieces.floors, np.full_like(pieces.floors[0], -np.inf)])

        last_piece = int(piece_of_step.take(steps_of(np.array(limit)), mode="clip"))
        ceilings = pieces.ceilings[: last_piece + 1].reshape(-1, len(queries.reaches), len(keys.reaches)).copy()
        np.maximum.accumulate(ceilings[::-1], axis=0, out=ceilings[::-1])  # for all farther distances
        np.maximum.accumulate(ceilings, axis=1, out=ceilings)  # and for all lower classes
        np.maximum.accumulate(ceilings, axis=2, out=ceilings)
        best_floors = floors.max(axis=0)
        ordinary_ceiling = ceilings[0, : queries.ordinary_count, : keys.ordinary_count].max(initial=-np.inf)
        running_floors = np.minimum.accumulate(floors)
        return cls(
            piece_of_step=piece_of_step,
            floors=floors,
            running_floors=running_floors,
            floors_of_wider_keys=cache(partial(_lowest_of_wider_keys, running_floors, keys)),
            best_floors=best_floors,
            ceilings=ceilings.reshape(len(ceilings), -1),
            reaches=np.concatenate([[-1], pieces.starts[1 : len(ceilings)], [np.inf]]),
            highest=float(max(ordinary_ceiling, best_floors.max())),  # a special key may give a floor
            key_classes=len(keys.reaches),
            queries=queries.typical,
            keys=keys.typical,
        )

    def between(self, queries: np.ndarray | None, keys: np.ndarray | None) -> TableDecay:
        return replace(
            self, queries=self.queries if queries is None else queries, keys=self.keys if keys is None else keys
        )

    @lazy_attribute
    def _pairs(self) -> np.ndarray:
        return np.multiply(self.queries, self.key_classes, dtype=np.intp) + self.keys

    @property
    def best_floor(self) -> np.ndarray:
        return self.best_floors.take(self._pairs)

    @property
    def ceiling(self) -> float:
        return self.highest

    def _at(self, bounds: np.ndarray, pieces: np.ndarray) -> np.ndarray:
        return bounds.take(pieces * bounds.shape[1] + self._pairs)

    def _pieces_of(self, squares: np.ndarray) -> np.ndarray:
        return self.piece_of_step.take(steps_of(squares), mode="clip")

    def floor_at(self, squares: np.ndarray) -> np.ndarray:
        return self._at(self.floors, self._pieces_of(squares))

    def floor_within(self, squares: np.ndarray) -> np.ndarray:
        return self._at(self.running_floors, self._pieces_of(squares))

    def floor_within_from(self, squares: np.ndarray) -> np.ndarray:
        return self._at(self.floors_of_wider_keys(), self._pieces_of(squares))

    def ceiling_from(self, squares: np.ndarray) -> np.ndarray:
        """Return upper bounds on the scores at these and all larger squared distances, also for lower classes."""
        return self._at(self.ceilings, np.minimum(self._pieces_of(squares), len(self.ceilings) - 1))

    def is_below(self, squares: np.ndarray, scores: np.ndarray) -> np.ndarray:
        return self.ceiling_from(squares) < scores

    def merit(self, squares: np.ndarray, weights: np.ndarray | None) -> np.ndarray:
        ceilings = self.ceiling_from(squares)
        return ceilings if weights is None else ceilings + weights

    def reach(self, scores: np.ndarray) -> np.ndarray:
        # Count the pieces that can attain the scores, by bisection. The ceilings fall from piece to piece.
        pieces = len(self.ceilings)
        counts = np.zeros(np.broadcast_shapes(np.shape(scores), self._pairs.shape), np.intp)
        for bit in reversed(range(pieces.bit_length())):
            tried = np.minimum(counts + (1 << bit), pieces)
            counts = np.where(self._at(self.ceilings, tried - 1) < scores, counts, tried)
        return self.reaches.take(counts)


def _lowest_of_wider_keys(floors: np.ndarray, keys: Classes) -> np.ndarray:
    lowest = floors.reshape(len(floors), -1, len(keys.reaches)).copy()
    widest_first = lowest[:, :, : keys.ordinary_count][:, :, ::-1]
    np.minimum.accumulate(widest_first, axis=2, out=widest_first)
    return lowest.reshape(floors.shape)
