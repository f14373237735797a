"""Attributes, written by other programs, that change the meaning of the elements or axes of an array.

HDF5 and Zarr ignore these attributes. netCDF and HDF-EOS decode values and mark missing ones; MATLAB and Octave show
the axes in reverse order. Ignoring this would silently give wrong results, so each is applied or named in an error.
"""

from __future__ import annotations

import base64
import posixpath
import re
import struct
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import lru_cache
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from ...system.errors import ArgumentError
from ...system.library_internals import h5netcdf_dataset, netcdf4_joined
from ...system.wording import Choice, Phrase
from ..base.layout import DEFAULT_LAYOUTS, PAIR_INPUTS, transposing_advice
from .dataset_names import name_in_file
from .dataset_storage import has_sequences, has_variable_length
from .netcdf import is_variable, prefilled_default, scales_of
from .views import viewed_dataset

if TYPE_CHECKING:
    import h5py

_VALUE_ATTRIBUTES = {
    "scalefactor", "addoffset", "fillvalue", "missingvalue", "validmin", "validmax", "validrange", "unsigned",
}  # fmt: skip
"""Attributes of netCDF (scale_factor, _FillValue, ...) and HDF-EOS (ScaleFactor, ...), in lower case without
underscores."""

FILLS = ("fillvalue", "missingvalue")
_LIMITS = ("validmin", "validmax", "validrange")
MARKS = (*FILLS, *_LIMITS)  # these only mark elements as missing
NO_DATA = ("nodata", "nodatavalue")
"""The fill value of a raster, as odc-stac and GDAL name it. Neither xarray nor netCDF4 applies it."""

CF_SCALING = ("scale_factor", "add_offset", "_Unsigned")
CF_MISSING = ("_FillValue", "missing_value")
_CF_LIMITS = ("valid_min", "valid_max", "valid_range")
# Attributes with which other conventions pack values, each with the number that has no effect.
_OTHER_PACKING = {"offset": 0, "intercept": 0, "scale": 1, "slope": 1, "gain": 1}
# HDF-EOS and HDF4 use the names of CF for scale_factor * (stored - add_offset). These show that a file comes from them.
_HDF4_CALIBRATION = "calibrated_nt"
_EOS_GROUP = "HDFEOS INFORMATION"
_EOS_ATTRIBUTES = ("HDFEOSVersion", "StructMetadata")

# The layout of a call does not apply to these arguments: masks, biases, and the further arrays of layers.
_OWN_LAYOUT_INPUTS = (
    *PAIR_INPUTS, "weight", "up", "gate", "down", "up_bias", "gate_bias", "down_bias", "norm_weight", "norm_bias",
    "residual",
)  # fmt: skip
# Some calls with these arguments have no layout for them: layers, ``kernel_matrix``, ``patches`` and ``compare``.
_LAYOUT_FREE_INPUTS = ("x", "y", "array", "result", "reference")
_MATLAB_OBJECT = ("MATLAB_class", "MATLAB_object_decode")
# The nullable columns of AnnData, each with a way to get an array from the loaded column.
_NULLABLE_COLUMNS = {
    "nullable-integer": "to_numpy(float, na_value=np.nan)",
    "nullable-boolean": "to_numpy(bool, na_value=False)",
    "nullable-string-array": "factorize()[0]",
}
# The text of the type in any library, such as "torch.bfloat16".
_BFLOAT16 = re.compile(r"\b(bfloat16|bf16)\b", re.IGNORECASE)

# A subclass of one of these classes belongs to its library. Other bases are interfaces, as for xarray's backends.
_BASE_CLASSES = {
    "AnnData", "Array", "BaseVariable", "Client", "Column", "DaskMethodsMixin", "DataArray", "DataFrame", "Dataset",
    "Group", "Index", "Node", "Series", "Variable", "sparray", "spmatrix",
}  # fmt: skip
_LIBRARIES = ("anndata", "dask", "distributed", "h5py", "pandas", "scipy", "xarray")
# For these, that holds only if the subclass has no slices of its own, which may decode the values.
_SLICED_LIBRARIES = ("h5netcdf", "netCDF4", "tables", "zarr")

SHOWN_CHARACTERS = 40

_TRUSTS_SCALE_FACTORS = ContextVar("trusts_scale_factors", default=False)


def refuse_decoded_values(dataset: h5py.Dataset, location: str, argument: str) -> None:
    """Raise ArgumentError if attributes say that the stored values must be decoded, or that some are missing.

    Attributes without effect are accepted: scale_factor 1, add_offset 0, a _FillValue of NaN, an infinite valid_range.
    """
    refuse_attributes(dataset, unapplied_attributes(dataset), location, argument)
    refuse_empty_matlab_array(dataset, location, argument)
    refuse_matlab_object(dataset.attrs, location, argument)


def refuse_empty_matlab_array(dataset: h5py.Dataset, location: str, argument: str) -> None:
    """Raise ArgumentError if ``dataset`` holds the shape of an empty array in place of elements."""
    if "MATLAB_empty" in dataset.attrs and np.any(dataset.attrs["MATLAB_empty"]):
        found = f"{location} with the attribute MATLAB_empty: an empty MATLAB array, stored as its shape only"
        sentence = f"{location} is an empty MATLAB array (it has the attribute MATLAB_empty)"
        raise ArgumentError(argument, found, "an array with elements", sentence=sentence)


def refuse_matlab_object(attributes: Mapping[str, Any], location: str, argument: str) -> None:
    """Raise ArgumentError for the ``attributes`` of a MATLAB object, whose elements only refer to its data."""
    if "MATLAB_object_decode" in attributes:
        kind = f"a MATLAB object of the class {shown(attributes.get('MATLAB_class'))}"
        found = f"{location}, {kind} (attribute MATLAB_object_decode)"
        sentence = f"{location} is {kind}, whose data only MATLAB can read (attribute MATLAB_object_decode)"
        remedy = "Convert it to numbers in MATLAB, as with double, table2array or posixtime, and save these."
        raise ArgumentError(argument, found, "an array of numbers", remedy, sentence=sentence)


def refuse_open_matlab_object(array: Any, argument: str) -> None:
    """Do what ``refuse_matlab_object`` does, for an open array of any library."""
    attributes = attributes_of(array)
    if library_of(array) == "tables" and isinstance(array, sys.modules["tables"].Array):  # its attrs are no mapping
        attributes = {name: array.attrs[name] for name in _MATLAB_OBJECT if name in array.attrs}
    refuse_matlab_object(attributes, "the array", argument)


def missing_marks(array: Any, argument: str) -> dict[str, Any]:
    """Return the attributes that mark elements of ``array`` as missing, and that its library does not apply.

    Raises ArgumentError for attributes that change its other values.
    """
    marks = _value_attributes(array)
    others = {name: value for name, value in marks.items() if not is_mark(name, value)}
    refuse_attributes(array, others, "the array", argument)
    return marks


def describe_encoding(array: Any) -> str:
    """Return the attributes that change or mark the stored values of ``array`` as text; "" if it has none."""
    return _format_attributes(_value_attributes(array))


def _value_attributes(array: Any) -> dict[str, Any]:
    """Return ``unapplied_attributes``, with netCDF's default fill value if an HDF5 dataset has it."""
    array = owner_of_attributes(array)
    attributes = unapplied_attributes(array)
    fill = prefilled_default(array) if dataset_behind(array) is array else None
    return attributes if fill is None else {"_FillValue": fill, **attributes}


def owner_of_attributes(array: Any) -> Any:
    """Return the dataset of a view of h5py, and any other ``array`` itself."""
    dataset = viewed_dataset(array)
    return array if dataset is None else dataset


def dataset_behind(array: Any) -> Any:
    """Return the h5py dataset that ``array`` is, or of which it is a view or a variable of h5netcdf; else None."""
    dataset = h5netcdf_dataset(array) if library_of(array) == "h5netcdf" else owner_of_attributes(array)
    return dataset if library_of(dataset) == "h5py" and hasattr(dataset, "attrs") else None


def is_hdf5_text(array: Any) -> bool:
    """Whether the ``dataset_behind`` an open ``array`` has strings of variable length, or an array of sequences.

    Refuse it without reading it or listing its attributes: see ``dataset_storage``.
    """
    dataset = dataset_behind(array)
    if dataset is None or not has_variable_length(dataset.id):
        return False
    is_vector = dataset.shape == () and has_sequences(dataset.id)  # h5py reads it as a plain array
    return not is_vector


def joined_variables(variable: Any) -> list[Any]:
    """Return the variable of each file of a netCDF4.MFDataset, and any other ``variable`` of netCDF4 alone."""
    return [variable] if hasattr(type(variable), "group") else netcdf4_joined(variable)


def _format_attributes(attributes: Mapping[str, Any]) -> str:
    return " and ".join(f"{name} = {shown(value)}" for name, value in attributes.items())


def refuse_other_packing(array: Any, attributes: Mapping[str, Any], location: str, argument: str) -> None:
    """Raise ArgumentError if ``array``, whose unapplied ``attributes`` these are, may follow other rules than CF's."""
    doubtful = {name: attributes[name] for name in attributes if name not in CF_SCALING + CF_MISSING + _CF_LIMITS}
    if all(is_mark(name, value) for name, value in attributes.items()):
        # Without packing, a valid range has one meaning, however it is spelled. ISTP has VALIDMIN and VALIDMAX.
        doubtful = {name: value for name, value in doubtful.items() if normalize(name) in FILLS}
    doubtful |= _other_packing(array)
    packing = {name: attributes[name] for name in ("scale_factor", "add_offset") if name in attributes}
    if packing and _is_of_hdf_eos(array):
        doubtful |= packing
    _refuse_formulas(doubtful, location, argument)


def refuse_gain(array: Any, location: str, argument: str) -> None:
    """Raise ArgumentError if ``array``, which has a fill value, has a number such as a gain or an offset.

    An offset or a scale with one number for each axis is the position or the size of its cells.
    """
    numbers = {}
    for name, value in _other_packing(array).items():
        if not _holds_numbers(value):
            continue
        is_geometry = normalize(name) in ("offset", "scale") and np.size(value) == len(array.shape) > 1
        if not is_geometry:
            numbers[name] = value
    _refuse_formulas(numbers, location, argument)


@contextmanager
def trusting_scale_factors(check_inputs: str) -> Iterator[None]:
    """With "trust", unpack what ``refuse_lone_scale_factor`` refuses, as the jobs of earlier releases did."""
    token = _TRUSTS_SCALE_FACTORS.set(check_inputs == "trust")
    try:
        yield
    finally:
        _TRUSTS_SCALE_FACTORS.reset(token)


def refuse_lone_scale_factor(array: Any, location: str, argument: str) -> None:
    """Raise ArgumentError for floats with a scale_factor, unless dimensions or a fill value show CF's meaning.

    The snapshots of cosmology give that name to the expansion of the universe.
    """
    is_zarr = library_of(array) == "zarr"
    stored = array if is_zarr else dataset_behind(array)
    if stored is None or _TRUSTS_SCALE_FACTORS.get():
        return
    has_dimensions = zarr_dimensions(stored) if is_zarr else is_variable(stored) or scales_of(stored)
    if has_dimensions or any(normalize(name) in FILLS + NO_DATA for name in stored.attrs):
        return
    found = f"floats in {location} with the attribute scale_factor = {shown(stored.attrs['scale_factor'])}"
    sentence = f"it has {found}, which may pack them as in netCDF, or only describe them"
    unpacking = "name its dimensions" if is_zarr else "pass the variable that netCDF4 opens"
    remedy = (
        f"To use the stored numbers, open it with {library_of(stored)} and pass dataset[...], or rename the attribute."
        f" To unpack them, {unpacking}, or declare a fill value: dataset.attrs['nodata'] = np.nan. If an earlier"
        " release has rightly unpacked them, resume or verify its job with check_inputs set to trust."
    )
    raise ArgumentError(argument, found, "numbers with one meaning", remedy, sentence=sentence)


def _other_packing(array: Any) -> dict[str, Any]:
    attributes = attributes_of(array)
    neutral = {name: _OTHER_PACKING[normalize(name)] for name in attributes if normalize(name) in _OTHER_PACKING}
    return {name: attributes[name] for name in neutral if np.any(np.asarray(attributes[name]) != neutral[name])}


def _refuse_formulas(doubtful: Mapping[str, Any], location: str, argument: str) -> None:
    if doubtful:
        found = f"{location} with the attribute {_format_attributes(doubtful)}, as in HDF-EOS, whose formulas vary"
        remedy = (
            "Decode it as the documentation of the product says, and pass that array. If the values are decoded"
            " already, delete the attribute."
        )
        sentence = (
            f"{location} has the attribute {_format_attributes(doubtful)}, as in HDF-EOS, where each product has its"
            " own formula"
        )
        raise ArgumentError(argument, found, "values that are encoded by the CF conventions", remedy, sentence=sentence)


def _is_of_hdf_eos(array: Any) -> bool:
    if _HDF4_CALIBRATION in array.attrs:
        return True
    dataset = dataset_behind(array)
    if dataset is None:
        return False
    root = dataset.file["/"]
    return root.id.links.exists(_EOS_GROUP.encode()) or any(
        str(name).startswith(_EOS_ATTRIBUTES) for name in root.attrs
    )


def is_mark(name: str, value: Any) -> bool:
    """Whether this attribute only marks elements as missing, and holds numbers."""
    return normalize(name) in MARKS and _holds_numbers(value)


def _holds_numbers(value: Any) -> bool:
    try:
        return np.asarray(value, np.float64).size > 0
    except (TypeError, ValueError):
        return False


def no_data_attributes(array: Any) -> dict[str, Any]:
    """Return the attributes of ``array`` that are one of ``NO_DATA``, and hold other numbers than NaN."""
    attributes = {} if is_hdf5_text(array) else attributes_of(array)
    names = [name for name in attributes if normalize(name) in NO_DATA]
    stated = {name: attributes[name] for name in names if _holds_numbers(attributes[name])}
    return {name: value for name, value in stated.items() if not np.isnan(np.asarray(value, np.float64)).all()}


def stated_calendar(attributes: Mapping[str, Any]) -> str:
    """Return the attribute ``calendar``; "" if there is none."""
    return shown(attributes["calendar"]).strip("'") if "calendar" in attributes else ""


def names_bfloat16(attribute: object) -> bool:
    """Whether an attribute ``dtype`` says that 16-bit elements are the bits of bfloat16.

    >>> names_bfloat16("torch.bfloat16"), names_bfloat16("float16")
    (True, False)
    """
    return attribute is not None and _BFLOAT16.search(shown(attribute)) is not None


def is_read_by_xarray(array: Any) -> bool:
    """Whether ``array`` is a variable that xarray has read from a file. Arithmetic drops its ``encoding``."""
    return library_of(array) == "xarray" and "dtype" in getattr(array, "encoding", ())


def zarr_dimensions(array: Any) -> Any:
    """Return the names that a Zarr array states for its dimensions; None if it has none."""
    metadata = getattr(array, "metadata", None)  # zarr-python 2 has none
    return getattr(metadata, "dimension_names", None) or array.attrs.get("_ARRAY_DIMENSIONS")


def limits_ignored_by_netcdf4(variable: Any) -> dict[str, Any]:
    """Return the attributes that give a ``variable`` of netCDF4 a valid range, which it does not mask."""
    first = joined_variables(variable)[0]
    limits = {
        name: value
        for name, value in attributes_of(first).items()
        if normalize(name) in _LIMITS and is_mark(name, value) and not _has_no_effect(normalize(name), value, first)
    }
    if not first.mask:
        return limits
    applied = [name for name in _CF_LIMITS if name in limits and _is_exact_in(limits[name], first.dtype)]
    if "valid_range" in applied and np.size(limits["valid_range"]) == 2:  # it replaces the other two
        applied = ["valid_range"]
    return {name: value for name, value in limits.items() if name not in applied}


def _is_exact_in(value: Any, dtype: np.dtype) -> bool:
    with np.errstate(over="ignore", invalid="ignore"):
        return bool(np.array_equal(np.asarray(value).astype(dtype), value))


def has_zero_fill(array: Any) -> bool:
    """Whether ``array`` is a Zarr 2 array whose zeros xarray takes for missing."""
    return library_of(array) == "zarr" and "_ARRAY_DIMENSIONS" in array.attrs and array.fill_value == 0


def zero_fill_attributes(array: Any) -> list[str]:
    """Return the names of the unapplied attributes of ``array`` that mark its zeros as missing."""
    fills = {name: value for name, value in unapplied_attributes(array).items() if normalize(name) in FILLS}
    fills |= no_data_attributes(array)
    return [name for name, value in fills.items() if _holds_numbers(value) and 0 in np.asarray(value, np.float64)]


def refuse_attributes(array: Any, attributes: Mapping[str, Any], location: str, argument: str) -> None:
    """Raise ArgumentError for these ``attributes`` of ``array``, if there are any."""
    if not attributes:
        return
    deleting = "If no value is missing, or they are decoded already, delete the attribute."
    if has_valid_range(array):
        remedy = f"Decode it yourself, with NaN outside its valid range, and pass that array. {deleting}"
    else:
        remedy = f"Pass the variable that xarray or netCDF4 opens: these decode the values. {deleting}"
    found = f"{location} with the attribute {_format_attributes(attributes)}, which is not applied here"
    sentence = f"{location} has the attribute {_format_attributes(attributes)}, which is not applied here"
    raise ArgumentError(argument, found, "plain stored values, none of them missing", remedy, sentence=sentence)


def has_valid_range(array: Any) -> bool:
    """Whether the attributes of an open ``array`` limit its values.

    Advice must not leave such an array to netCDF4, which ignores limits that the type of the variable cannot hold.
    """
    owner = owner_of_attributes(array)
    attributes = attributes_of(owner)
    limits = [name for name in attributes if normalize(name) in _LIMITS]
    return any(not _has_no_effect(normalize(name), attributes[name], owner) for name in limits)


def unapplied_attributes(array: Any) -> dict[str, Any]:
    """Return the attributes that change the values of ``array``, and that its library does not apply."""
    if is_hdf5_text(array):  # it has no numbers to change
        return {}
    library = library_of(array)
    attributes = stated_attributes(array)
    # xarray removes the attributes that it has applied, and leaves valid ranges in the stored units.
    if library == "xarray":
        names: tuple[str, ...] = CF_SCALING + CF_MISSING
        if is_read_by_xarray(array):  # it does not know other spellings, which a caller's arithmetic may have applied
            names += tuple(name for name in array.attrs if normalize(name) not in _LIMITS)
        attributes = {name: array.attrs[name] for name in names if name in array.attrs}
    elif library == "netCDF4":
        first = joined_variables(array)[0]
        unapplied: list[str] = []
        if not first.scale:
            unapplied += CF_SCALING
        if not first.mask:
            unapplied += CF_MISSING
        attributes = {name: getattr(array, name) for name in unapplied if hasattr(array, name)}
    if not isinstance(attributes, Mapping):
        return {}
    return {
        name: attributes[name]
        for name in attributes
        if normalize(name) in _VALUE_ATTRIBUTES and not _has_no_effect(normalize(name), attributes[name], array)
    }


def nan_fill_of(array: Any, dtype: np.dtype) -> str:
    """Return the attribute that declares NaN as a fill value of ``array``, whose elements have ``dtype``; else ""."""
    if dtype.kind in "biu":
        return ""
    owner = owner_of_attributes(array)
    attributes = stated_attributes(owner) if library_of(owner) == "zarr" else attributes_of(owner)
    for name in attributes:
        if normalize(name) in FILLS + NO_DATA and attributes[name] is not None:
            with suppress(TypeError, ValueError, OverflowError):  # no float
                if np.isnan(np.asarray(attributes[name], np.float64)).any():
                    return str(name)
    return ""


def stated_attributes(array: Any) -> Any:
    """Return the ``attrs`` of ``array``, if it has any; those of Zarr with the _FillValue that xarray would find."""
    if library_of(array) != "zarr":
        return getattr(array, "attrs", None)
    attributes = dict(array.attrs)
    encoded = attributes.get("_FillValue")
    if isinstance(encoded, str):  # version 3: the bytes of a float64
        with suppress(ValueError, struct.error):
            [attributes["_FillValue"]] = struct.unpack("<d", base64.b64decode(encoded))
    if "_ARRAY_DIMENSIONS" in attributes and array.fill_value:  # version 2; 0 is only Zarr's default
        attributes.setdefault("_FillValue", array.fill_value)
    return attributes


def attributes_of(array: Any) -> Mapping[str, Any]:
    """Return the attributes of an open array of any library; none if it has no mapping of them."""
    # netCDF4 shows the attributes of a variable as its ``__dict__``.
    attributes = array.__dict__ if library_of(array) == "netCDF4" else getattr(array, "attrs", None)
    return attributes if isinstance(attributes, Mapping) else {}


def library_of(array: object) -> str:
    """The package that defines the type of ``array``, or the array class from which it derives, such as "xarray"."""
    return _library_of_type(cast("type", type(array)))


@lru_cache(maxsize=256)
def _library_of_type(kind: type) -> str:
    libraries: tuple[str, ...] = _LIBRARIES + _SLICED_LIBRARIES
    for base in kind.__mro__:
        library = str(base.__module__).partition(".")[0]
        if library in libraries and base.__name__ in _BASE_CLASSES:
            return library
        if library not in _SLICED_LIBRARIES and "__getitem__" in vars(base):
            libraries = _LIBRARIES
    return kind.__module__.partition(".")[0]


def has_base(array: object, *names: str) -> bool:
    """Whether the type of ``array``, or one of its bases, has one of these ``names``."""
    return any(base.__name__ in names for base in type(array).__mro__)


def changes_values(attribute: str) -> bool:
    """Whether an attribute of this name packs values, or marks some as missing."""
    return normalize(attribute) in _VALUE_ATTRIBUTES


def changes_meaning(attribute: str) -> bool:
    """Whether an attribute of this name may decide how the elements or axes of an HDF5 dataset are read."""
    name = normalize(attribute)
    others = ("layout", "dtype", "units", "calendar", *NO_DATA, *_OTHER_PACKING)
    return name in _VALUE_ATTRIBUTES or name in others or name.startswith("matlab")


def normalize(name: object) -> str:
    """Return the name of an attribute in lower case, without underscores."""
    return str(name).lower().replace("_", "")


def reversing_program(dataset: h5py.Dataset, name: str | bytes | None) -> str:
    """Return the program that wrote ``dataset``, if it shows the axes in reverse order; else "".

    ``name`` is its ``name_in_file``.
    """
    from h5py import h5a

    if h5a.exists(dataset.id, b"MATLAB_class"):
        return "MATLAB"
    if name is None:
        return ""
    path = name.encode("utf-8", "surrogateescape") if isinstance(name, str) else name
    return "Octave" if h5a.exists(dataset.id, b"OCTAVE_NEW_FORMAT", obj_name=posixpath.dirname(path)) else ""


def refuse_reversed_axes(dataset: h5py.Dataset, location: str, argument: str) -> None:
    """Raise ArgumentError if the program that wrote ``dataset`` shows its axes in reverse order.

    Call this only if the caller has not given the layout of the stored axes.
    """
    program = reversing_program(dataset, name_in_file(dataset))
    refuse_reversed(program, dataset.shape or (), location, location, argument)


def refuse_reversed(program: str, shape: tuple[int, ...], location: str, reference: str, argument: str) -> None:
    """Raise ArgumentError if a ``program`` is named, because it shows the axes of ``shape`` in reverse order."""
    usual = DEFAULT_LAYOUTS.get(len(shape))
    if not program or usual is None:  # a vector has no order of axes, and ``parse_layout`` refuses other ranks
        return
    stored = " x ".join(map(str, shape))
    seen = " x ".join(map(str, shape[::-1]))
    stored_axes = stored
    seen_axes = seen
    if seen == stored:  # the lengths cannot tell the two orders apart, as in a square matrix
        seen = "the transposed array"
        stored_axes = "its stored axes"
        seen_axes = f"its axes in {program}"
    attribute = "MATLAB_class" if program == "MATLAB" else "OCTAVE_NEW_FORMAT"
    found = f"{location} with the attribute {attribute}: stored as {stored}, shown by {program} as {seen}"
    remedy = Phrase.of(
        f"If {seen_axes} are {usual.axes}, {transposing_advice(reference)}. If {stored_axes} are, pass ",
        Choice("layout", usual.name), ".",
    )  # fmt: skip
    if argument in _OWN_LAYOUT_INPUTS:
        as_stored = layout_advice(reference, usual.name, argument)
        text = (
            f"To use it as {program} shows it, {transposing_advice(reference)}. To use it as stored, pass {as_stored}."
        )
        if argument in PAIR_INPUTS:
            text += " In attention, the last axis has the keys."
        if len(shape) == 2 and 1 in shape:
            text += " If you need a vector, pass np.ravel of that array."
        remedy = Phrase.of(text)
    elif argument in _LAYOUT_FREE_INPUTS:
        call = _open_with_layout(reference, usual.name)
        remedy = Phrase.of(remedy, f" If the call takes no layout, or splits heads, pass {call}.")
    sentence = (
        f"the order of the axes of {location} is unclear. It is stored as {stored}, but {program} shows it as {seen}"
        f" (attribute {attribute})"
    )
    raise ArgumentError(argument, found, "a known order of its axes", remedy, sentence=sentence)


def layout_advice(reference: str, layout: object, argument: str) -> Choice | str:
    """Return what to pass to name the ``layout`` of the array that ``reference`` names. ``...`` is any layout."""
    if argument not in _OWN_LAYOUT_INPUTS:
        return Choice("layout", layout)
    return f"{_open_with_layout(reference, layout)} (for a command, save that with np.save)"


def _open_with_layout(reference: str, layout: object) -> str:
    # As plain text, it does not become the option --layout, which describes only the main inputs.
    path = repr(reference) if reference else "files"
    return f"cqsa.open({path}, {Choice('layout', layout)})"


def refuse_group(group: h5py.Group, location: str, argument: str) -> None:
    """Raise ArgumentError for a group that represents one variable of MATLAB, AnnData or Octave."""
    refuse_matlab_object(group.attrs, location, argument)
    refuse_nullable_column(group.attrs, location, argument)
    if "MATLAB_sparse" in group.attrs:
        found = f"{location}, a sparse MATLAB matrix (attribute MATLAB_sparse)"
        sentence = f"{location} is a sparse MATLAB matrix (attribute MATLAB_sparse)"
        raise ArgumentError(argument, found, "a full array", "Save full(x) instead.", sentence=sentence)
    if shown(group.attrs.get("encoding-type")) in ("'csr_matrix'", "'csc_matrix'"):
        remedy = "Open the group with h5py, and pass anndata.io.sparse_dataset(group), which is read block by block."
        sentence = f"{location} is a sparse matrix of AnnData, not a dataset"
        raise ArgumentError(argument, f"{location}, a sparse matrix of AnnData", "a dataset", remedy, sentence=sentence)
    if "OCTAVE_NEW_FORMAT" in group.attrs:
        found = f"{location}, a group that holds an Octave variable (attribute OCTAVE_NEW_FORMAT)"
        sentence = f"{location} is a group that holds an Octave variable (attribute OCTAVE_NEW_FORMAT)"
        remedy = f"Name the dataset with its values: {location}/value."
        raise ArgumentError(argument, found, "a dataset", remedy, sentence=sentence)


def refuse_nullable_column(attributes: Mapping[str, Any], location: str, argument: str) -> None:
    """Raise ArgumentError for the ``attributes`` of a nullable column of AnnData, whose values have placeholders."""
    conversion = _NULLABLE_COLUMNS.get(shown(attributes.get("encoding-type")).strip("'"))
    if conversion is not None:
        found = f"{location}, a nullable column of AnnData"
        sentence = f"{location} is a nullable column of AnnData, so some of its entries may be missing"
        remedy = (
            "Open the group with h5py or zarr, and load it: column = anndata.io.read_elem(group). Then pass an array"
            f" with a value for each entry, such as column.{conversion}."
        )
        raise ArgumentError(argument, found, "an array", remedy, sentence=sentence)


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
    if name == "unsigned":  # _Unsigned = "true" would make signed integers stand for unsigned ones
        return shown(value).strip("'").lower() == "false"
    try:
        numbers = np.atleast_1d(np.asarray(value)).astype(np.float64)
    except (TypeError, ValueError):  # not numeric
        return False
    dtype = getattr(dataset, "dtype", None)
    if not isinstance(dtype, np.dtype):  # a DataFrame has no single type, and pandas has types of its own
        dtype = np.dtype(np.float64)
    if name in ("scalefactor", "addoffset"):
        return bool((numbers == (1 if name == "scalefactor" else 0)).all())
    if name in FILLS:  # NaN is read as missing anyway, and booleans are taken as they are
        return dtype == np.bool_ or bool(np.isnan(numbers).all())
    # A valid range has no effect if it includes every finite number of the type.
    low, high = -np.inf, np.inf
    if name == "validrange" and numbers.size:
        low, high = numbers[0], numbers[-1]
    elif name == "validmin":
        low = numbers.max(initial=-np.inf)
    elif name == "validmax":
        high = numbers.min(initial=np.inf)
    largest = float(np.finfo(dtype).max) if dtype.kind == "f" else np.inf
    return not (low > -largest or high < largest)
