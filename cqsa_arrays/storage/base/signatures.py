"""Recognize files by their first bytes, and name the formats that cannot be read."""

from __future__ import annotations

import os
import re
from contextlib import suppress

from ...system.errors import StorageError
from .image_formats import HDF5_SIGNATURE as HDF5_SIGNATURE
from .image_formats import convert_advice, describe_pair, format_of_file, pair_advice

_START_BYTES = 64
_SAVE = "and pass its arrays, or save them with numpy.save"
# The first pattern that matches counts.
_OTHER_FORMATS = {
    rb"version https://git-lfs": "a Git LFS pointer. Fetch the file itself: git lfs pull",
    rb"CDF[\x01\x02\x05]": "a classic netCDF file. Pass the variables that xarray opens, or convert it: nccopy -k nc4",
    rb"\x0e\x03\x13\x01": "an HDF4 file. Convert it to HDF5 with the HDF Group's tool: h4toh5",
    rb"MATLAB 5": f"a MATLAB file older than version 7.3. Load it with scipy.io.loadmat {_SAVE}",
    rb"PAR1": f"a Parquet file. Load it with pandas.read_parquet {_SAVE}",
    rb"ARROW1": f"an Arrow file. Load it with pandas.read_feather {_SAVE}",
    rb"PK\x03\x04.*data\.pkl": f"a PyTorch checkpoint. Load it with torch.load {_SAVE}",
    rb"PK\x03\x04": "a zip archive without .npy files or Zarr arrays. Unpack it",
    rb"\x1f\x8b\x08": "compressed with gzip. Unpack it",
    rb"\x80([\x02\x03][c}\]]|[\x04\x05]\x95)": f"a pickle, which can run code. If you trust it, load it {_SAVE}",
    # The eighth byte is the edition. The heading of a weather bulletin may come first.
    rb".*GRIB...[\x01\x02]": (
        "a GRIB file. Install cfgrib and pass the variables that xarray opens, or convert it:"
        " xarray.open_dataset(path, engine='cfgrib').to_netcdf('new.nc')"
    ),
}
_TEXT_TABLES = (".csv", ".tsv", ".txt")
# The advice for a damaged file.
WRITE_AGAIN = "Copy or write it again."


def first_bytes(path: str) -> bytes | None:
    """The first bytes of a file; None if ``path`` is not a file that can be read."""
    if os.path.isfile(path):
        with suppress(OSError), open(path, "rb", buffering=0) as file:
            return file.read(_START_BYTES)
    return None


def is_hdf5(path: str) -> bool:
    """Whether the file begins as HDF5 files do, unless they have a user block, and its name claims no other format."""
    has_flat_name = path.lower().endswith((".npy", ".npz", ".safetensors"))
    return not has_flat_name and (first_bytes(path) or b"").startswith(HDF5_SIGNATURE)


def refuse_other_format(path: str) -> None:
    """Raise StorageError, with what to do, if a file that could not be read has a well-known format."""
    image_format = format_of_file(path)
    if image_format is not None:
        raise StorageError(f"{path} is {image_format.description}. {convert_advice(path)}")
    pair = describe_pair(path)
    if pair is not None:
        raise StorageError(f"{path} is {pair}. {pair_advice(path)}")
    start = first_bytes(path) or b""
    for signature, advice in _OTHER_FORMATS.items():
        if re.match(signature, start, re.DOTALL):
            raise StorageError(f"{path} is {advice}.")
    if start and path.lower().endswith(_TEXT_TABLES):
        raise StorageError(f"{path} is a text file. Load it with pandas.read_csv or numpy.loadtxt {_SAVE}.")
