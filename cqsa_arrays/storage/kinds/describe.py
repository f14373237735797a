"""Choose the record of an argument. Only here is the kind of an array decided."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np

from ..base.layout import Layout
from ..sources.source import TokenSource
from .argument import Argument, Positions
from .computed import DaskArray, MadeSource
from .file_libraries import H5netcdfVariable, NetcdfVariable, TablesArray, TensorStoreArray, ZarrArray
from .hdf5 import Hdf5Dataset, Hdf5View
from .labelled import Frame, LabelledArray, XarrayArray
from .stored import Name, OpenedArray


@dataclass(frozen=True, slots=True)
class MatchedArray:
    """An array whose axes were matched to those of other inputs.

    ``layout`` follows from the names of its dimensions. ``positions`` has the indices to read along each axis that its
    labels reorder, by the letter of the axis.
    """

    array: Any
    layout: Layout
    positions: Mapping[str, np.ndarray]


class Matched(Argument):
    """A MatchedArray."""

    @staticmethod
    def accepts(given: Any) -> bool:
        return isinstance(given, MatchedArray)

    def tokens(self, layout: str | Layout | None = None, positions: Positions | None = None) -> TokenSource:
        return describe_argument(self.given.array, self.role).tokens(self.given.layout, self.given.positions)


# The first that accepts an array describes it, so a subclass comes before its base.
KINDS: tuple[type[Argument], ...] = (
    Name,
    OpenedArray,
    Matched,
    MadeSource,
    Hdf5Dataset,
    Hdf5View,
    ZarrArray,
    NetcdfVariable,
    H5netcdfVariable,
    TablesArray,
    TensorStoreArray,
    DaskArray,
    Frame,
    XarrayArray,
    LabelledArray,
)
# A call describes each of its arguments several times, and asking all kinds would slow a small one.
_KIND_BY_TYPE: WeakKeyDictionary[type, type[Argument]] = WeakKeyDictionary()


def describe_argument(given: Any, role: str = "array") -> Argument:
    """Return the record of whatever the user has ``given`` for the argument ``role``. Reads and checks nothing.

    >>> describe_argument([0, 0, 1], "query_ids").values()
    array([0, 0, 1])
    """
    given_type = type(given)
    if given_type is np.ndarray:
        return Argument(given, role)
    kind = _KIND_BY_TYPE.get(given_type)
    if kind is None:
        kind = next((kind for kind in KINDS if kind.accepts(given)), Argument)
        if given.__class__ is given_type:  # the proxies of one type may stand for any kinds
            _KIND_BY_TYPE[given_type] = kind
    return kind(given, role)
