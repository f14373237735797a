"""Find the HDF5 filters, such as compression, that a dataset needs but that are not installed or lossy."""

from __future__ import annotations

import importlib
import importlib.util
from contextlib import suppress

import h5py
from h5py import h5z

from .links import H5PY_ERRORS

_NAMES = {
    1: "deflate (gzip)", 2: "shuffle", 3: "fletcher32", 4: "szip", 5: "nbit", 6: "scaleoffset", 305: "lzo",
    307: "bzip2", 32000: "lzf", 32001: "blosc", 32002: "mafisc", 32003: "snappy", 32004: "lz4", 32007: "jpeg-xr",
    32008: "bitshuffle", 32009: "spdp", 32012: "jpeg-ls", 32013: "zfp", 32014: "fpzip", 32015: "zstd", 32017: "sz",
    32018: "fcidecomp", 32019: "jpeg", 32020: "vbz", 32022: "bitgroom", 32023: "bitround", 32024: "sz3",
    32025: "delta-rice", 32026: "blosc2", 32027: "flac", 32028: "sperr", 32033: "htj2k",
}  # fmt: skip
"""Names from The HDF Group's registry of filters that scientific files use."""

_IN_HDF5PLUGIN = {307, 32001, 32004, 32008, 32013, 32015, 32017, 32018, 32024, 32026, 32028, 32033}
_LOSSLESS = {1, 2, 3, 4, 5, 305, 307, 32000, 32001, 32002, 32003, 32004, 32008, 32009, 32015, 32026}


def lossy_filter(dataset: h5py.Dataset) -> str | None:
    """Return the name of a filter of ``dataset`` that is not known to keep all values; None if it has none."""
    properties = dataset.id.get_create_plist()
    codes = (properties.get_filter(index)[0] for index in range(properties.get_nfilters()))
    return next((_NAMES.get(code, str(code)) for code in codes if code not in _LOSSLESS), None)


def integer_filter(dataset: h5py.Dataset) -> str | None:
    """Return the name of a filter that stores the floats of ``dataset`` as integers; None if it has none."""
    has_it = dataset.id.get_create_plist().get_filter_by_id(h5z.FILTER_SCALEOFFSET) is not None
    return _NAMES[h5z.FILTER_SCALEOFFSET] if has_it else None


def integer_filter_in_file(path: str, name: str) -> str | None:
    """Return the ``integer_filter`` of a dataset that another library has open; None also if it cannot be found."""
    with suppress(*H5PY_ERRORS), open(path, "rb") as stream, h5py.File(stream, "r") as file:  # a stream takes no lock
        return integer_filter(file[name])
    return None


def missing_filters(dataset: h5py.Dataset) -> str | None:
    """Describe the filters that ``dataset`` needs and HDF5 lacks, for an error message; None if it can be read.

    Imports the package hdf5plugin if a filter is missing and the package is installed. Raises h5py's errors for a
    damaged file.
    """
    properties = dataset.id.get_create_plist()
    missing: dict[int, str] = {}
    for index in range(properties.get_nfilters()):
        code, flags, _, stored_name = properties.get_filter(index)
        if not _available(code) and not (flags & h5z.FLAG_OPTIONAL and _skipped_by_all_chunks(dataset, index)):
            missing[code] = _NAMES.get(code) or stored_name.decode("utf-8", "backslashreplace") or "of an unknown name"
    import_error = _import_hdf5plugin() if missing else None
    missing = {code: name for code, name in missing.items() if not _available(code)}
    if not missing:
        return None
    named = " and ".join(f"{name} ({code})" for code, name in missing.items())
    what = f"the filter {named} is" if len(missing) == 1 else f"the filters {named} are"
    plugin = "set the variable HDF5_PLUGIN_PATH to the folder that holds its plugin"
    if missing.keys() <= _IN_HDF5PLUGIN:
        plugin = f"install hdf5plugin (pip install hdf5plugin; it is imported when it is needed), or {plugin}"
    return f"{what} not installed: {plugin}{import_error or ''}"


def _available(code: int) -> bool:
    """Whether HDF5 can decode the filter, by itself or with a plugin that it finds."""
    return bool(h5z.filter_avail(code)) and bool(h5z.get_filter_info(code) & h5z.FILTER_CONFIG_DECODE_ENABLED)


def _skipped_by_all_chunks(dataset: h5py.Dataset, index: int) -> bool:
    """Whether no chunk was written with the filter at ``index``: HDF5 skips an optional filter that fails."""
    if not hasattr(dataset.id, "chunk_iter"):  # before HDF5 1.12.3
        return False

    def stop_if_filtered(chunk: h5py.h5d.StoreInfo) -> bool | None:
        was_skipped = (chunk.filter_mask >> index) & 1
        return None if was_skipped else True  # any result but None ends the iteration, and is returned

    return dataset.id.chunk_iter(stop_if_filtered) is None


def _import_hdf5plugin() -> str | None:
    """Import hdf5plugin, which registers its filters, if it is installed.

    Returns None, or text to add to the error message if the import fails.
    """
    if importlib.util.find_spec("hdf5plugin") is None:
        return None
    try:
        importlib.import_module("hdf5plugin")
    except ImportError as error:
        return f" (hdf5plugin is installed, but its import fails: {error})"
    return None
