"""Refuse arrays whose attributes, written by other programs, change the meaning of their elements or axes.

HDF5 and Zarr ignore these attributes. netCDF and HDF-EOS decode values and mark missing ones; MATLAB and Octave show
the axes in reverse order. Ignoring this would silently give wrong results, so an error names the attribute.
"""

from __future__ import annotations

import base64
import struct
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import numpy as np

from ..system.errors import ArgumentError
from ..system.wording import Choice, Phrase
from .layout import default_layout

if TYPE_CHECKING:
    import h5py

_VALUE_ATTRIBUTES = {
    "scalefactor", "addoffset", "fillvalue", "missingvalue", "validmin", "validmax", "validrange", "unsigned",
}  # fmt: skip
"""Attributes of netCDF (scale_factor, _FillValue, ...) and HDF-EOS (ScaleFactor, ...), in lower case without
underscores."""

_MARKS_MISSING: dict[str, Callable[[np.ndarray, np.ndarray], np.ndarray]] = {
    "fillvalue": np.isin,
    "missingvalue": np.isin,
    "validmin": lambda block, limits: block < limits[0],
    "validmax": lambda block, limits: block > limits[-1],
    "validrange": lambda block, limits: (block < limits[0]) | (block > limits[-1]),
}
"""The attributes that only mark elements as missing, each with a function that finds these elements."""

_CF_SCALING, _CF_MISSING = ("scale_factor", "add_offset", "_Unsigned"), ("_FillValue", "missing_value")

SHOWN_CHARACTERS = 40


def refuse_decoded_values(dataset: h5py.Dataset, location: str, argument: str) -> None:
    """Raise ArgumentError if attributes say that the stored values must be decoded, or that some are missing.

    Attributes without effect are accepted: scale_factor 1, add_offset 0, a _FillValue of NaN, an infinite valid_range.
    """
    _refuse(_unapplied_attributes(dataset), location, argument)
    if "MATLAB_empty" in dataset.attrs and np.any(dataset.attrs["MATLAB_empty"]):
        found = f"{location} with the attribute MATLAB_empty: an empty MATLAB array, stored as its shape only"
        raise ArgumentError(argument, found, "an array with elements", "Save an array that is not empty.")


def check_values(array: Any, block: np.ndarray, location: str, argument: str) -> None:
    """Raise ArgumentError if attributes of ``array`` scale the elements in ``block``, or mark one as missing.

    An empty block checks for scaling alone. Many arrays name a fill value and never use it.
    """
    attributes = _unapplied_attributes(array)
    _refuse({name: value for name, value in attributes.items() if _affects(name, value, block)}, location, argument)


def _affects(name: str, value: Any, block: np.ndarray) -> bool:
    try:
        with np.errstate(over="ignore"):  # a float64 attribute stands for the nearest number of the array's type
            marks = np.asarray(value, block.dtype if block.dtype.kind == "f" else np.float64).reshape(-1)
        return bool(_MARKS_MISSING[_plain(name)](block, marks).any())
    except (LookupError, TypeError, ValueError):  # it scales the values, or is not a number
        return True


def _refuse(attributes: Mapping[str, Any], location: str, argument: str) -> None:
    if attributes:
        remedy = (
            "Pass the variable that xarray or netCDF4 opens: these decode the values. If no value is missing, or they"
            " are decoded already, delete the attribute."
        )
        listed = " and ".join(f"{name} = {shown(value)}" for name, value in attributes.items())
        found = f"{location} with the attribute {listed}, which is not applied here"
        raise ArgumentError(argument, found, "plain stored values, none of them missing", remedy)


def _unapplied_attributes(array: Any) -> dict[str, Any]:
    """Return the attributes that change the values of ``array``, and that its library does not apply."""
    library = library_of(array)
    attributes = _zarr_attributes(array) if library == "zarr" else getattr(array, "attrs", None)
    if library == "xarray":  # it removes those that it has applied, and leaves valid ranges in the stored units
        attributes = {name: array.attrs[name] for name in _CF_SCALING + _CF_MISSING if name in array.attrs}
    elif library == "netCDF4":
        unapplied = (() if array.scale else _CF_SCALING) + (() if array.mask else _CF_MISSING)
        attributes = {name: getattr(array, name) for name in unapplied if hasattr(array, name)}
    if not isinstance(attributes, Mapping):
        return {}
    names = (name for name in attributes if _plain(name) in _VALUE_ATTRIBUTES)
    return {name: attributes[name] for name in names if not _has_no_effect(_plain(name), attributes[name], array)}


def _zarr_attributes(array: Any) -> dict[str, Any]:
    """Return the attributes of a Zarr array, with the _FillValue that xarray would find."""
    attributes = dict(array.attrs)
    if isinstance(encoded := attributes.get("_FillValue"), str):  # version 3: the bytes of a float64
        with suppress(ValueError, struct.error):
            [attributes["_FillValue"]] = struct.unpack("<d", base64.b64decode(encoded))
    if "_ARRAY_DIMENSIONS" in attributes and array.fill_value:  # version 2; 0 is only Zarr's default
        attributes.setdefault("_FillValue", array.fill_value)
    return attributes


def library_of(array: object) -> str:
    """The package that defines the type of ``array``, such as "xarray"."""
    return type(array).__module__.partition(".")[0]


def _plain(name: object) -> str:
    return str(name).lower().replace("_", "")


def refuse_reversed_axes(dataset: h5py.Dataset, location: str, argument: str) -> None:
    """Raise ArgumentError if the program that wrote ``dataset`` shows its axes in reverse order.

    Call this only if the caller has not given the layout of the stored axes.
    """
    mark, shape = _reversed_by(dataset), dataset.shape or ()
    usual = default_layout(len(shape))
    if mark is None or usual is None:  # ``parse_layout`` reports that no layout fits
        return
    program, attribute = mark
    stored, seen = (" x ".join(map(str, axes)) for axes in (shape, shape[::-1]))
    found = f"{location} with the attribute {attribute}: stored as {stored}, shown by {program} as {seen}"
    expected = "a layout that names the axes in their stored order"
    remedy = Phrase.of(
        f"If {stored} are {usual.axes}, pass ", Choice("layout", usual.name), "; if not, save the array with its axes"
        f" reversed: permute(x, ndims(x):-1:1) in {program}.",
    )  # fmt: skip
    raise ArgumentError(argument, found, expected, remedy)


def refuse_group(group: h5py.Group, location: str, argument: str) -> None:
    """Raise ArgumentError for a group that represents a sparse MATLAB matrix or an Octave variable."""
    if "MATLAB_sparse" in group.attrs:
        found = f"{location}, a sparse MATLAB matrix (attribute MATLAB_sparse)"
        raise ArgumentError(argument, found, "a full array", "Save full(x) instead.")
    if "OCTAVE_NEW_FORMAT" in group.attrs:
        found = f"{location}, a group that holds an Octave variable (attribute OCTAVE_NEW_FORMAT)"
        raise ArgumentError(argument, found, "a data set", f"Name the data set with its values: {location}/value.")


def shown(value: Any) -> str:
    """Format the value of an attribute for a message, shortened if necessary."""
    if isinstance(value, bytes):
        value = value.decode("utf-8", "backslashreplace")
    if isinstance(value, np.ndarray) and value.size == 1:
        return shown(value.reshape(())[()])
    if isinstance(value, (np.generic, np.ndarray)):
        value = value.tolist()
    text = repr(value)
    return text if len(text) <= SHOWN_CHARACTERS else f"{text[:SHOWN_CHARACTERS]}..."


def _has_no_effect(name: str, value: Any, dataset: h5py.Dataset) -> bool:
    """Whether the attribute ``name``, spelled as in _VALUE_ATTRIBUTES, leaves all values unchanged."""
    if name == "unsigned":
        return shown(value).strip("'").lower() == "false"
    try:
        numbers = np.atleast_1d(np.asarray(value)).astype(np.float64)
    except (TypeError, ValueError):  # not numeric
        return False
    if name in ("scalefactor", "addoffset"):
        return bool((numbers == (1 if name == "scalefactor" else 0)).all())
    if name in ("fillvalue", "missingvalue"):
        return bool(np.isnan(numbers).all())
    low, high = (numbers[0], numbers[-1]) if name == "validrange" and numbers.size else (-np.inf, np.inf)
    low = numbers.max(initial=-np.inf) if name == "validmin" else low
    high = numbers.min(initial=np.inf) if name == "validmax" else high
    largest = float(np.finfo(dataset.dtype).max) if dataset.dtype.kind == "f" else np.inf
    return not (low > -largest or high < largest)


def _reversed_by(dataset: h5py.Dataset) -> tuple[str, str] | None:
    """The program that shows the axes of ``dataset`` in reverse order, and the attribute that tells so; or None."""
    if "MATLAB_class" in dataset.attrs:
        return "MATLAB", "MATLAB_class"
    if dataset.name is not None and "OCTAVE_NEW_FORMAT" in dataset.parent.attrs:
        return "Octave", "OCTAVE_NEW_FORMAT"
    return None
