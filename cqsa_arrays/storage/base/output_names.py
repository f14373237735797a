"""The names of the unfinished files of an output, and those that its axes and attributes can have."""

from __future__ import annotations

import re
import unicodedata

PART_SUFFIX = ".part"
# Suffix of the folder, beside an output, that holds what is needed to resume its job.
JOB_SUFFIX = ".job"
# Likewise for the earlier passes of a call that has several.
PASSES_SUFFIX = ".passes"
# The group of an output that holds the long tables of its mask and score. Lists of a file's arrays leave it out.
TABLES = "cqsa_tables"
# The most numbers in one attribute of that group. HDF5 copies an attribute whole, several times.
TABLE_PIECE = 1 << 14
# The limit of most file systems for the name of a folder, which a Zarr array is. That of netCDF is 256.
MAX_NAME_BYTES = 255
# Programs take arrays of these names for the inputs or the results of attention.
RESERVED_NAMES = ("out", "lse", "q", "k", "v")
# No slashes, which separate groups, no control characters or surrogates, and not "." and "..".
_NAME = re.compile(r"(?!\.+$)[^/\x00-\x1f\ud800-\udfff]+")
# netCDF's tools refuse to copy or change a file with other names. See "Permitted characters" in its users' guide.
_NETCDF_NAME = re.compile(r"(?:[A-Za-z0-9_]|[^\x00-\x7f])[^\x7f]*(?<! )")


def table_name(name: str) -> str:
    """Return the name of the array of an output that holds the table ``name``."""
    return f"{TABLES}/{name}"


def is_table_name(name: str) -> bool:
    """Whether an array of a flat file or a Zarr group is a table, and so neither a result nor an input."""
    return name.startswith(table_name(""))


def is_storable_name(name: object, *, is_netcdf: bool = False) -> bool:
    """Whether HDF5 and Zarr allow this name, and netCDF too if ``is_netcdf``.

    >>> is_storable_name("-x"), is_storable_name("-x", is_netcdf=True), is_storable_name("m/s")
    (True, False, False)
    """
    if not isinstance(name, str) or not _NAME.fullmatch(name) or len(name.encode()) > MAX_NAME_BYTES:
        return False
    return not is_netcdf or (bool(_NETCDF_NAME.fullmatch(name)) and unicodedata.is_normalized("NFC", name))
