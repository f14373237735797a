"""Check for integers that xarray or MATLAB reads as booleans or with a sign, and that a call reads as they are stored.

Only new calls are checked. ``verify`` and the jobs that have begun keep their meaning.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping

from ..planner import MASKS
from ..storage import DiskArray, MatchedArray, unconverted
from ..storage.grids.patches import cells_of
from ..storage.metadata.conventions import library_of, owner_of_attributes
from ..storage.metadata.encoding import STORING_LIBRARIES, UnappliedType, encoding_of, unapplied_type
from ..storage.opening.adapters import is_dataset, is_plain, is_short_in_h5netcdf
from ..system.errors import ArgumentError
from .arguments import named_array
from .request import Pass, is_new

logger = logging.getLogger("cqsa_arrays")

_BOOLEAN_MARKS: dict[UnappliedType, str] = {"booleans": "dtype = 'bool'", "logical": "MATLAB_class = 'logical'"}


def refuse_booleans_as_bias(checked: Pass) -> None:
    """Raise ArgumentError for booleans that would be added to the scores as 0 and 1, while others hide keys."""
    if not checked.inputs.named.keys() >= {"q", "bias"}:  # the bias of a layer is always added
        return
    types = _unapplied_types(checked, "bias")
    marks = [mark for kind, mark in _BOOLEAN_MARKS.items() if kind in types]
    if marks and is_new(checked.request):
        found = f"integers with the attribute {marks[0]}"
        sentence = (
            f"it holds booleans that are stored as integers (attribute {marks[0]}), which would be added to the"
            " scores as 0 and 1"
        )
        remedy = "To hide the keys where it is false, pass it as the mask."
        raise ArgumentError("bias", found, "numbers to add to the scores", remedy, sentence=sentence)


def warn_of_lost_signs(checked: Pass, shown_names: Mapping[str, str] | None = None) -> None:
    """Warn of inputs that are read as unsigned, but are signed for xarray. Warnings use any ``shown_names``."""
    for name in checked.inputs.named:
        if name not in MASKS and "signed" in _unapplied_types(checked, name) and is_new(checked.request):
            logger.warning(
                "%s has unsigned integers with the attribute _Unsigned = 'false'. They are read as unsigned, as in"
                " netCDF4. If they are signed, open the file with xarray, and pass its variable",
                shown_names[name] if shown_names else name,
            )  # fmt: skip


def _unapplied_types(checked: Pass, name: str) -> set[UnappliedType | None]:
    """Return the ``unapplied_type`` of the input ``name``, or those of its parts."""
    array = checked.request.arrays.get(name)
    if isinstance(array, MatchedArray):
        array = array.array
    array = cells_of(array)
    if array is None or is_plain(array):
        return set()
    source = checked.inputs[name]
    dtype = source.innermost.dtype
    if isinstance(array, (str, os.PathLike)) and dtype.kind in "iu":
        array = named_array(array, name, unconverted(source).layout, checked.request.options)
    if isinstance(array, DiskArray):
        return {file.unapplied_type for file in array.stored.files}
    encoding = None
    if dtype.kind == "u" and library_of(array) in STORING_LIBRARIES:  # their encoding may apply the sign
        encoding = encoding_of(array, dtype, name, is_hdf5_input=is_dataset(array) or is_short_in_h5netcdf(array))
    return {unapplied_type(owner_of_attributes(array), dtype, encoding)}
