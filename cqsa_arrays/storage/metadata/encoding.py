"""How the stored numbers of an array stand for its values: the fill values and packing of the CF conventions.

Types and arithmetic are those of xarray, so both give the same bits. ``docs/reference/netcdf.md`` has the differences.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal, NamedTuple

import numpy as np

from ...system.errors import ArgumentError
from ...system.pickles import defaults_for_new_fields
from ..base.dtypes import VECTOR_INPUTS
from ..base.scanning import flat_pieces
from .conventions import (
    CF_MISSING,
    CF_SCALING,
    FILLS,
    NO_DATA,
    attributes_of,
    dataset_behind,
    has_zero_fill,
    is_mark,
    is_read_by_xarray,
    joined_variables,
    library_of,
    limits_ignored_by_netcdf4,
    no_data_attributes,
    normalize,
    owner_of_attributes,
    refuse_attributes,
    refuse_gain,
    refuse_lone_scale_factor,
    refuse_other_packing,
    shown,
    stated_attributes,
    unapplied_attributes,
)
from .doubts import DEFAULT_FILL, ZERO_FILL, Doubt, refuse_doubtful
from .netcdf import DEFAULT_FILLS, default_fill, is_short, is_variable, prefilled_default
from .times import NOT_A_TIME, check_shifted_times, may_be_xarray_time

MISSING_TIME = "xarray's missing time"
# The libraries that return the stored elements, whatever attributes say.
STORING_LIBRARIES = ("h5py", "h5netcdf", "zarr")
_FLOAT32 = np.dtype("float32")
_FLOAT64 = np.dtype("float64")
_INT64 = np.dtype("int64")
_BOOL = np.dtype(bool)
_BYTE = np.dtype("int8")

UnappliedType = Literal["booleans", "logical", "enum", "signed"]
"""What a file says of integers that are read as they are stored: dtype = "bool", MATLAB_class = "logical", an enum of
false and true, or _Unsigned = "false"."""


class MissingIntegersError(ArgumentError):
    """Elements are missing, and are read as integers, which have no NaN."""


class Fill(NamedTuple):
    """A stored ``number`` that stands for a missing element, and the ``attribute`` that says so."""

    attribute: str
    number: float
    was_ignored: bool = False  # by releases with the quirk ``ignores_implied_fills``

    def __str__(self) -> str:
        return f"{self.attribute} = {self.number if isinstance(self.number, int) else format(self.number, '.7g')}"


class Undecoded(NamedTuple):
    """The attributes and the type of a netCDF variable whose stored elements are read."""

    attrs: Mapping[str, Any]
    dtype: np.dtype


class Limits(NamedTuple):
    """The valid range of the stored numbers, and the ``attribute`` that gives it, with its value."""

    attribute: str
    low: float
    high: float


@defaults_for_new_fields
@dataclass(frozen=True, slots=True)
class Encoding:
    """The way from elements of ``stored_dtype`` to values of ``dtype``.

    They are first taken as ``number_dtype``, which differs in its sign under ``_Unsigned``. ``fills`` and ``limits``
    refer to these numbers. ``scale`` and ``offset`` are None unless the array is packed. Each is applied in
    ``dtype``, or in float64 with a rounding after it if ``has_wider_factors``.
    """

    stored_dtype: np.dtype
    number_dtype: np.dtype
    dtype: np.dtype
    fills: tuple[Fill, ...] = ()
    limits: tuple[Limits, ...] = ()
    scale: float | None = None
    offset: float | None = None
    has_wider_factors: bool = False
    fingerprint: str = ""
    """What the hash of an input covers besides its elements. Empty for encodings that version 0.5.0 hashed without."""
    time_shift: float = 0
    """Steps that are added last, so that the times of a part count from another origin. An int if they are whole."""
    is_signed_time: bool = False
    """Whether times of uint64 are read as int64 even without a shift, like those of the other parts."""
    doubts: tuple[Doubt, ...] = ()
    """The numbers that are refused when they are read."""

    @classmethod
    def of_default_fill(cls, dtype: np.dtype, fill: float) -> Encoding:
        """Return the encoding of a netCDF variable without attributes."""
        return cls(dtype, dtype, dtype, (Fill(DEFAULT_FILL, fill),))

    @property
    def is_packed(self) -> bool:
        return self.scale is not None or self.offset is not None

    @property
    def holds_integers(self) -> bool:
        """Whether its values are integers, even if ``dtype`` is a float type that has room for NaN."""
        is_whole = not self.is_packed and isinstance(self.time_shift, int)
        return self.number_dtype.kind in "iu" and is_whole and not self.checks_booleans

    @property
    def checks_booleans(self) -> bool:
        """Whether the elements are booleans whose bytes may be neither 0 nor 1."""
        return self.stored_dtype == _BOOL and self.number_dtype == _BYTE

    @property
    def is_rebased(self) -> bool:
        return bool(self.time_shift) or self.is_signed_time

    @property
    def only_marks(self) -> bool:
        """Whether elements other than the fill values are the values, with no need for a check."""
        is_as_stored = self.dtype == self.stored_dtype and not self.checks_booleans
        return is_as_stored and not (self.is_packed or self.limits or self.doubts or self.is_rebased)

    @property
    def decodes_in_place(self) -> bool:
        """Whether the stored elements can be read into a block of ``dtype``, and decoded there."""
        is_exact = self.number_dtype == self.stored_dtype and np.can_cast(self.stored_dtype, self.dtype, "safe")
        return is_exact and not (self.has_wider_factors or self.is_rebased)

    def as_integers(self) -> Encoding:
        """Return it with values of an integer type, if it ``holds_integers``."""
        if not self.holds_integers:
            return self
        return replace(self, dtype=_INT64 if self.is_rebased else self.number_dtype)

    def as_floats(self) -> Encoding:
        """Return it with values of a type that has NaN."""
        return replace(self, dtype=_float_dtype(self.dtype)) if self.dtype.kind in "iu" else self

    def with_time_shift(self, steps: float) -> Encoding:
        """Return it with this ``time_shift``, and with values of 64 bits if they are shifted."""
        shifted = replace(self, time_shift=steps)
        if not shifted.is_rebased:
            return shifted
        stays_integer = shifted.holds_integers and self.dtype.kind in "iu"
        return replace(shifted, dtype=_INT64 if stays_integer else _FLOAT64)

    def __str__(self) -> str:
        if self.checks_booleans:
            return "checked for unwritten flags"
        steps = []
        if self.number_dtype != self.stored_dtype:
            steps.append(f"{self.stored_dtype.name} taken as {self.number_dtype.name}")
        if self.is_packed:
            factors = {"scale_factor": self.scale, "add_offset": self.offset}
            given = " and ".join(f"{name} = {value:.7g}" for name, value in factors.items() if value is not None)
            steps.append(f"{self.number_dtype.name} unpacked to {self.dtype.name} with {given}")
        elif self.dtype != self.number_dtype:
            steps.append(f"{self.number_dtype.name} read as {self.dtype.name}")
        if self.fills:
            steps.append(f"{' and '.join(map(str, self.fills))} read as NaN")
        if self.time_shift:
            steps.append(f"shifted by {self.time_shift} to the origin of the first part")
        steps += [f"checked against {limits.attribute}" for limits in self.limits]
        steps += dict.fromkeys(f"checked against {doubt.attribute}" for doubt in self.doubts)
        return ", ".join(steps)

    def numbers(self, stored: np.ndarray) -> np.ndarray:
        """Return a view of ``stored`` elements with the sign of ``number_dtype``."""
        if self.number_dtype == self.stored_dtype:
            return stored
        return stored.view(stored.dtype.str.replace(self.stored_dtype.kind, self.number_dtype.kind))

    def has_missing(self, stored: np.ndarray) -> bool:
        """Whether any of these ``stored`` elements is missing. Takes little memory, however many they are."""
        pieces = flat_pieces(self.numbers(stored))
        return any((piece == fill.number).any() for piece in pieces for fill in self.fills)

    def decoded(self, stored: np.ndarray, label: str) -> np.ndarray:
        """Return the values of ``stored`` elements in a new array. Raises as ``decode``."""
        numbers = self.numbers(np.asanyarray(stored))
        if self.limits and np.ma.is_masked(numbers):  # only the elements that are not masked must be valid
            self.decoded(np.ma.compressed(stored), label)
            return replace(self, limits=()).decoded(stored, label)
        with np.errstate(over="ignore", invalid="ignore"):
            values = numbers.astype(self.dtype)
        self.decode(np.asarray(numbers), np.asarray(values), label)
        return values

    def with_gaps(self, stored: np.ndarray) -> np.ndarray:
        """Like ``decoded``, for a coordinate: missing integers are masked, and a valid range is ignored, as in xarray.

        Such ranges are often wrong, as -180 to 180 is for longitudes that run from 0 to 360.
        """
        numbers = self.numbers(stored)
        missing = np.zeros(numbers.shape, bool)
        for fill in self.fills:
            missing |= numbers == fill.number
        doubts = self.doubts if self.is_packed else ()  # otherwise, the label 0 is too common to be refused
        values = np.ma.MaskedArray(replace(self, fills=(), limits=(), doubts=doubts).decoded(stored, ""), missing)
        return values if self.dtype.kind in "iu" else np.asarray(values.filled(np.nan))

    def decode(self, numbers: np.ndarray, values: np.ndarray, label: str) -> None:
        """Decode ``values``, which is a copy of the stored ``numbers``, or the same array. It may be wider than dtype.

        Raises ArgumentError for invalid or doubtful numbers, and MissingIntegersError if ``values`` has no NaN.
        """
        if self.checks_booleans and numbers.view(np.uint8).max(initial=0) > 1:
            raise _unwritten_flags_error(label)
        missing = self._missing(numbers, label, as_nan=values.dtype.kind not in "biu")
        refuse_doubtful(self.doubts, numbers, missing, label)
        for limits in self.limits:
            _check_limits(numbers, missing, limits, label)
        with np.errstate(over="ignore", invalid="ignore"):
            for operation, factor in ((np.multiply, self.scale), (np.add, self.offset)):
                if factor is not None:
                    operation(values, factor, out=values, dtype=_FLOAT64 if self.has_wider_factors else self.dtype)
        if self.is_rebased and self.holds_integers:  # add them before float64 rounds either
            check_shifted_times(numbers if missing is None else numbers[~missing], int(self.time_shift), label)
            np.add(numbers, self.time_shift, out=values, dtype=_INT64, casting="unsafe")
        elif self.time_shift:
            values += self.time_shift
        if missing is not None:
            np.copyto(values, values.dtype.type(np.nan), where=missing)

    def _missing(self, numbers: np.ndarray, label: str, *, as_nan: bool) -> np.ndarray | None:
        """Return which ``numbers`` are fill values; None if none is."""
        missing = None
        for fill in self.fills:
            is_fill = numbers == fill.number
            if not is_fill.any():
                continue
            if not as_nan:
                remedy = "Say what they stand for: open it with xarray, and pass variable.fillna(value).astype(int)."
                if fill.attribute == DEFAULT_FILL:
                    remedy = "Say what they stand for, as with np.where: xarray ignores netCDF's default fill values."
                elif normalize(fill.attribute) in NO_DATA:
                    remedy = "Say what they stand for: pass np.where(values == nodata, value, values)."
                found = f"missing integers ({fill})"
                sentence = f"it has missing integers ({fill})"
                raise MissingIntegersError(label, found, "a value for each", remedy, sentence=sentence)
            if missing is None:
                missing = is_fill
            else:
                missing |= is_fill
        return missing


def _unwritten_flags_error(label: str) -> ArgumentError:
    remedy = "Say what they stand for: open it with netCDF4, and pass np.ma.filled(variable[...] == 1, False)."
    sentence = "some of its flags are neither FALSE nor TRUE, as are those that were never written"
    return ArgumentError(label, "unwritten flags", "FALSE or TRUE for each", remedy, sentence=sentence)


def _check_limits(numbers: np.ndarray, missing: np.ndarray | None, limits: Limits, label: str) -> None:
    """Raise ArgumentError for a number outside the ``limits``. It may be missing, or the range may be in error."""
    for is_beyond, limit in ((np.less, limits.low), (np.greater, limits.high)):
        outside = np.asarray(is_beyond(numbers, np.float64(limit)))
        if missing is not None:
            np.copyto(outside, False, where=missing)
        if outside.any():
            found = f"the stored number {numbers[outside][0]:.10g}, outside its attribute {limits.attribute}"
            remedy = (
                "If such elements are missing, open it with xarray and hide them with .where(). If they are data,"
                " delete the attribute."
            )
            sentence = (
                f"it stores the number {numbers[outside][0]:.10g}, which is outside its attribute {limits.attribute}"
            )
            raise ArgumentError(label, found, "numbers in the valid range", remedy, sentence=sentence)


def encoding_of(
    array: Any, dtype: np.dtype, argument: str, location: str = "an array", *, is_hdf5_input: bool = False
) -> Encoding | None:
    """Return the encoding that the library of ``array`` leaves to be applied to its elements of ``dtype``, if any.

    Integers with a fill value keep their type, as ids must, except in an ``is_hdf5_input``. Raises ArgumentError for
    attributes whose meaning is in doubt. An input that may be of xarray needs ``shown_numbers.input_encoding``.
    """
    dataset = owner_of_attributes(array)
    if dtype == _BOOL and _may_have_unwritten_flags(array, argument):
        return Encoding(_BOOL, _BYTE, _BOOL)
    attributes = unapplied_attributes(dataset)
    implied_fills = _implied_fills(dataset, dtype)
    no_data = {} if library_of(array) == "xarray" else no_data_of(dataset, dtype, argument)
    if no_data and library_of(dataset) in (*STORING_LIBRARIES, "netCDF4"):
        refuse_gain(dataset, location, argument)
    has_doubtful_zeros = has_zero_fill(array) and (argument in VECTOR_INPUTS or bool(attributes.keys() & CF_SCALING))
    ignored_limits = _netcdf4_limits(array) if library_of(array) == "netCDF4" and dtype.kind in "iuf" else []
    if not (attributes or implied_fills or no_data or has_doubtful_zeros or ignored_limits):
        return None
    marks = {name: value for name, value in attributes.items() if is_mark(name, value)}
    packing = {name: value for name, value in attributes.items() if name not in marks}
    is_stored = isinstance(array, Undecoded) or (dataset is array and library_of(array) in STORING_LIBRARIES)
    if not is_stored:  # the caller may have decoded it already
        if packing.keys() - set(CF_SCALING) and library_of(array) == "xarray":
            refuse_other_packing(array, attributes, location, argument)
        refuse_attributes(array, packing, location, argument)
    elif not isinstance(array, Undecoded) and any(normalize(name) in FILLS for name in marks):
        refuse_gain(array, location, argument)
    is_as_xarray = bool(packing) or (is_hdf5_input and bool(attributes))
    if not is_as_xarray:
        encoding = Encoding(dtype, dtype, dtype)
    else:
        refuse_other_packing(array, attributes, location, argument)
        refuse_attributes(array, _invalid(packing, dtype), location, argument)
        if "scale_factor" in packing and dtype.kind not in "iu":
            refuse_lone_scale_factor(array, location, argument)
        encoding = _unpacking(stated_attributes(array), dtype, marks, is_packed=bool(packing.keys() - {"_Unsigned"}))
    stated_fills = {name: value for name, value in marks.items() if normalize(name) in FILLS}
    if library_of(array) == "xarray":  # other spellings are in doubt
        stated_fills = {name: value for name, value in stated_fills.items() if name in CF_MISSING}
    fills = fills_of(stated_fills, encoding)
    implied_fills += [fill._replace(was_ignored=True) for fill in fills_of(no_data, encoding)]
    # Under another sign, the default fill value lies in the middle of the range. netCDF4 takes it for data, too.
    if encoding.number_dtype != dtype:
        implied_fills = [fill for fill in implied_fills if fill.attribute in no_data]
    stated_numbers = {fill.number for fill in fills}
    fills += [fill for fill in implied_fills if fill.number not in stated_numbers]
    limits = [stored_limits(name, value, encoding) for name, value in marks.items() if normalize(name) not in FILLS]
    doubts = (Doubt(ZERO_FILL, 0),) if has_doubtful_zeros else ()
    encoding = replace(encoding, fills=tuple(fills), limits=(*limits, *ignored_limits), doubts=doubts)
    if not is_as_xarray:
        return encoding
    numbers = [encoding.scale, encoding.offset, *sorted(fill.number for fill in fills if not fill.was_ignored)]
    return replace(encoding, fingerprint=f"{encoding.number_dtype.name} {encoding.dtype.name} {numbers}")


def _netcdf4_limits(variable: Any) -> list[Limits]:
    """Return the valid ranges that netCDF4 ignores, in the numbers that it shows."""
    attributes = limits_ignored_by_netcdf4(variable)
    if not attributes:
        return []
    first = joined_variables(variable)[0]
    packing = {name: value for name, value in attributes_of(first).items() if name in CF_SCALING and first.scale}
    packing = {name: value for name, value in packing.items() if _is_valid(name, value, first.dtype)}
    encoding = _unpacking(packing, first.dtype, {}, is_packed=bool(packing.keys() - {"_Unsigned"}))
    return [_as_shown(stored_limits(name, value, encoding), encoding) for name, value in attributes.items()]


def _as_shown(limits: Limits, encoding: Encoding) -> Limits:
    """Unpack ``limits``, with room for the rounding of netCDF4's arithmetic, which may be in float32."""
    if not encoding.is_packed:
        return limits
    offset = encoding.offset or 0
    low, high = sorted(limit * (encoding.scale or 1) + offset for limit in (limits.low, limits.high))
    rounding = 2 * float(np.finfo(np.float32).eps)
    low -= rounding * (abs(low) + abs(offset))
    high += rounding * (abs(high) + abs(offset))
    return limits._replace(low=low, high=high)


def unapplied_type(array: Any, dtype: np.dtype, encoding: Encoding | None) -> UnappliedType | None:
    """Return what xarray or MATLAB makes of the integers of ``array``, if reading them with ``encoding`` does not."""
    if dtype.kind not in "iu":
        return None
    attributes = attributes_of(array)
    if _flag(attributes.get("dtype")) == "bool":
        return "booleans"
    if _flag(attributes.get("MATLAB_class")) == "logical":
        return "logical"
    members = _enum_members(array)
    if {number: name.lower() for name, number in members.items() if number in (0, 1)} == {0: "false", 1: "true"}:
        return "enum"
    number_dtype = dtype if encoding is None else encoding.number_dtype
    if number_dtype.kind == "u" and _is_marked_as_signed(attributes):
        return "signed"
    return None


def _enum_members(array: Any) -> Mapping[str, int]:
    """Return the numbers of the enum that is the stored type of ``array``, by name; none for any other type."""
    if library_of(array) == "netCDF4":
        return getattr(getattr(array, "datatype", None), "enum_dict", {})
    dtype = array.encoding["dtype"] if is_read_by_xarray(array) else getattr(array, "dtype", None)
    return (getattr(dtype, "metadata", None) or {}).get("enum", {})


def _is_marked_as_signed(attributes: Mapping[str, Any]) -> bool:
    """Whether xarray reads unsigned integers with these attributes as signed. Like netCDF4, it ignores "False"."""
    return shown(attributes.get("_Unsigned")) == "'false'"


def _may_have_unwritten_flags(array: Any, argument: str) -> bool:
    """Whether the booleans of ``array`` are an enum of netCDF. Raises ArgumentError if it lacks records."""
    dataset = dataset_behind(array)
    if dataset is None or dataset.dtype != _BOOL or not is_variable(dataset):
        return False
    if is_short(dataset) and "_FillValue" not in dataset.attrs:
        raise _unwritten_flags_error(argument)
    return bool(dataset.fillvalue)  # h5py shows every other byte than 0 as True


def no_data_of(array: Any, dtype: np.dtype, argument: str) -> dict[str, Any]:
    """Return the ``no_data_attributes`` of ``array``, as they appear among its elements of ``dtype``."""
    stated = no_data_attributes(array) if dtype.kind in "iuf" else {}
    no_data = {name: as_unpacked(array, value) for name, value in stated.items()}
    if argument.startswith("mask"):  # a 0 hides its key, whether it is a gap or a flag
        return {name: value for name, value in no_data.items() if np.any(value)}
    return no_data


def as_unpacked(array: Any, value: Any) -> Any:
    """Return what xarray or netCDF4 makes of the stored numbers ``value``, if it unpacks ``array``."""
    if is_read_by_xarray(array):
        attributes = array.encoding
        stored_dtype = np.dtype(attributes["dtype"])
    elif library_of(array) == "netCDF4" and getattr(array, "scale", False):
        attributes = attributes_of(array)
        stored_dtype = array.dtype
    else:
        return value
    packing = {name: attributes[name] for name in CF_SCALING if attributes.get(name) is not None}
    if not packing or stored_dtype.kind not in "iuf":
        return value
    encoding = _unpacking(packing, stored_dtype, {}, is_packed=bool(packing.keys() - {"_Unsigned"}))
    numbers = np.array([fill.number for fill in fills_of({"": value}, encoding)], encoding.number_dtype)
    if library_of(array) == "netCDF4":
        return numbers * packing.get("scale_factor", 1) + packing.get("add_offset", 0)
    return replace(encoding, stored_dtype=numbers.dtype, dtype=array.dtype).decoded(numbers, "")


def _implied_fills(array: Any, dtype: np.dtype) -> list[Fill]:
    """Return the numbers that mark missing elements of ``array``, although no attribute names them."""
    fills = []
    dataset = dataset_behind(array)
    number = None if dataset is None else default_fill(dataset)
    if isinstance(array, Undecoded) and "_FillValue" not in array.attrs:
        number = DEFAULT_FILLS.get(dtype.name)
    if number is not None:
        was_ignored = dataset is not array or prefilled_default(dataset) is None
        fills.append(Fill(DEFAULT_FILL, number, was_ignored))
    if dtype.name == "int64" and may_be_xarray_time(attributes_of(array)):
        fills.append(Fill(MISSING_TIME, NOT_A_TIME, was_ignored=True))
    return fills


def _invalid(packing: Mapping[str, Any], dtype: np.dtype) -> dict[str, Any]:
    """Return those of the attributes that do not pack elements of ``dtype`` as the CF conventions say."""
    return {name: value for name, value in packing.items() if not _is_valid(name, value, dtype)}


def _is_valid(name: str, value: Any, dtype: np.dtype) -> bool:
    if name not in CF_SCALING or dtype.kind not in "iuf":
        return False
    if name == "_Unsigned":
        return dtype.kind in "iu" and _flag(value) == "true"
    number = np.asarray(value)
    return number.dtype.kind in "iuf" and number.size == 1 and math.isfinite(number.item())


def _flag(value: Any) -> str:
    return shown(value).strip("'").lower()


def _unpacking(attributes: Mapping[str, Any], dtype: np.dtype, marks: Mapping[str, Any], is_packed: bool) -> Encoding:
    """Return the types, the scale and the offset with which xarray decodes elements of ``dtype``."""
    number_dtype = dtype
    kind = "u" if _flag(attributes.get("_Unsigned")) == "true" else None
    if _is_marked_as_signed(attributes):
        kind = "i"
    if kind is not None and dtype.kind in "iu" and kind != dtype.kind:
        number_dtype = np.dtype(f"{kind}{dtype.itemsize}")
    factors = [attributes.get(name) for name in ("scale_factor", "add_offset")]
    scale, offset = (None if factor is None else np.ravel(factor)[0] for factor in factors)
    has_fills = any(normalize(name) in FILLS for name in marks)
    has_nan_fill = not has_fills and any(name in attributes for name in ("_FillValue", "missing_value"))
    if is_packed and has_nan_fill and dtype.kind == "f" and dtype.itemsize >= 4:
        values_dtype = np.dtype(dtype.name)
    elif is_packed or (has_fills and (scale is not None or offset is not None)):
        values_dtype = _unpacked_dtype(dtype, scale, offset)
    elif has_fills and dtype.kind in "iu":
        values_dtype = _float_dtype(dtype)
    else:
        values_dtype = number_dtype
    if not is_packed:
        return Encoding(dtype, number_dtype, values_dtype)
    # The numbers in the JSON of Zarr have no type of their own.
    is_wider = values_dtype == _FLOAT32 and any(getattr(factor, "dtype", _FLOAT32) != _FLOAT32 for factor in factors)
    scale, offset = (None if factor is None else float(factor) for factor in (scale, offset))
    return Encoding(dtype, number_dtype, values_dtype, scale=scale, offset=offset, has_wider_factors=is_wider)


def _unpacked_dtype(dtype: np.dtype, scale: Any, offset: Any) -> np.dtype:
    """Return float32 if the attributes have that type, and an offset would not cost digits. Otherwise float64."""
    is_single = [isinstance(factor, np.float32) for factor in (scale, offset)]
    if offset is None:
        return _FLOAT32 if is_single[0] else _FLOAT64
    has_32_bit_integers = dtype.kind in "iu" and dtype.itemsize == 4
    return _FLOAT32 if all(is_single) and not has_32_bit_integers else _FLOAT64


def _float_dtype(integers: np.dtype) -> np.dtype:
    return _FLOAT32 if integers.itemsize <= 2 else _FLOAT64


def fills_of(marks: Mapping[str, Any], encoding: Encoding) -> list[Fill]:
    """Return the fill values of the attributes ``marks`` that an element can have, each once."""
    attribute_by_number: dict[float, str] = {}
    for name, value in marks.items():
        for number in _as_stored(value, encoding):
            if not math.isnan(number) and _is_in_type(number, encoding.number_dtype):
                attribute_by_number.setdefault(number, name)
    return [Fill(name, number) for number, name in attribute_by_number.items()]


def _is_in_type(number: float, dtype: np.dtype) -> bool:
    if dtype.kind not in "iu":
        return True
    return isinstance(number, int) and np.iinfo(dtype).min <= number <= np.iinfo(dtype).max


def _as_stored(value: Any, encoding: Encoding) -> list[float]:
    """Return the numbers of an attribute as they are compared with elements: rounded to floats, or with their sign."""
    dtype = encoding.number_dtype
    given = np.ravel(value)
    if dtype.kind not in "biu":
        with np.errstate(over="ignore", invalid="ignore"):
            return given.astype(np.float64).astype(dtype).astype(np.float64).tolist()
    numbers = given.tolist()
    if given.dtype.kind not in "iu":
        numbers = [int(number) if number.is_integer() else number for number in given.astype(np.float64).tolist()]
    if dtype == encoding.stored_dtype:
        return numbers
    return [
        encoding.numbers(np.array(number, encoding.stored_dtype)).item()
        if _is_in_type(number, encoding.stored_dtype) else number
        for number in numbers
    ]  # fmt: skip


def states_unpacked_limits(value: Any, encoding: Encoding) -> bool:
    """Whether the ``value`` of a valid range is in the unit of the values, as floats beside packed integers are."""
    return encoding.is_packed and encoding.number_dtype.kind in "iu" and np.asarray(value).dtype.kind == "f"


def stored_limits(name: str, value: Any, encoding: Encoding, *, is_unpacked: bool | None = None) -> Limits:
    """Return the range of stored numbers that the attribute ``name`` allows.

    By default, the type of its ``value`` decides whether that ``is_unpacked``.
    """
    if is_unpacked is None:
        is_unpacked = states_unpacked_limits(value, encoding)
    numbers = np.ravel(value).tolist() if is_unpacked else _as_stored(value, encoding)
    low = -math.inf if normalize(name) == "validmax" else numbers[0]
    high = math.inf if normalize(name) == "validmin" else numbers[-1]
    if normalize(name) != "validrange":  # ISTP gives a limit for each component of a vector
        low = min(low, *numbers)
        high = max(high, *numbers)
    if is_unpacked:
        low, high = sorted((limit - (encoding.offset or 0)) / (encoding.scale or 1) for limit in (low, high))
    if is_unpacked and encoding.number_dtype.kind in "iu":  # packing rounds by half a step
        low -= 0.5
        high += 0.5
    return Limits(f"{name} = {shown(value)}", low, high)
