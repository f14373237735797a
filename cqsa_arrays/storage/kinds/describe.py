"""Choose the record of an argument. Only here is the kind of an array decided."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np

from .argument import Argument
from .column import ResultOfUfunc
from .computed import DaskArray, MadeSource
from .file_libraries import H5netcdfVariable, NetcdfVariable, TablesArray, TensorStoreArray, ZarrArray
from .hdf5 import Hdf5Dataset, Hdf5View
from .labelled import Frame, LabelledArray, XarrayArray
from .stored import Name, OpenedArray


class Patched(MadeSource):
    """The result of ``cqsa.patches``. Its class imports this module, so it is known by its method."""

    is_patches = True

    @staticmethod
    def accepts(given: Any) -> bool:
        return MadeSource.accepts(given) and hasattr(type(given), "open_cells")

    @property
    def cells(self) -> Argument:
        return describe_argument(self.given.array, self.role)


# The first that accepts an array describes it, so a subclass comes before its base.
KINDS: tuple[type[Argument], ...] = (
    Name,
    OpenedArray,
    Patched,
    MadeSource,
    ResultOfUfunc,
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

    A record keeps all but its role.

    >>> describe_argument([0, 0, 1], "query_ids").values()
    array([0, 0, 1])
    """
    given_type = type(given)
    if given_type is np.ndarray:
        return Argument(given, role)
    if issubclass(given_type, Argument):
        record: Argument = given
        return record if record.role == role else replace(record, role=role)
    kind = _KIND_BY_TYPE.get(given_type)
    if kind is None:
        kind = next((kind for kind in KINDS if kind.accepts(given)), Argument)
        if given.__class__ is given_type:  # the proxies of one type may stand for any kinds
            _KIND_BY_TYPE[given_type] = kind
    return kind(given, role)
