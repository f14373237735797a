"""The names of an output and of its unfinished files, and the checks before an output is created."""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from contextlib import suppress

import numpy as np

from ...system.disks import SEPARATORS, absolute_path, can_name_a_file
from ...system.errors import ArgumentError
from ...system.platforms import host
from ...system.wording import Call, Choice, Phrase
from ..base.dtypes import dtype_name
from ..base.image_formats import format_of_file, format_of_name, has_hdf5_signature
from ..base.output_names import JOB_SUFFIX, PART_SUFFIX, PASSES_SUFFIX
from ..zarr.store import enclosing_store
from . import zarr_output
from .creation import FLAT_FORMATS, extension_of, is_netcdf_name
from .leftovers import check_part
from .path_limit import check_path_length
from .zarr_output import is_zarr_name

logger = logging.getLogger("cqsa_arrays")

# What the longest path in an unfinished Zarr store adds to that of the output.
_STORE_CHARACTERS = len(".part.new-01234567/store/column_sums/c.100.100.0")

_OTHER_FORMATS = {
    ".npz": "zipped NumPy", ".bin": "raw", ".raw": "raw", ".n5": "N5", ".pt": "PyTorch", ".pth": "PyTorch",
    ".gguf": "GGUF", ".onnx": "ONNX",
    ".cdf": "netCDF-3", ".mat": "MATLAB", ".h5ad": "AnnData", ".csv": "text", ".tsv": "text", ".txt": "text",
    ".json": "JSON", ".jsonl": "JSON", ".yaml": "YAML", ".yml": "YAML", ".xml": "XML", ".parquet": "Parquet",
    ".feather": "Feather", ".arrow": "Arrow", ".ipc": "Arrow", ".orc": "ORC", ".avro": "Avro", ".xlsx": "Excel",
    ".xls": "Excel", ".db": "SQLite", ".sqlite": "SQLite", ".pkl": "pickle", ".pickle": "pickle",
    ".joblib": "joblib", ".msgpack": "MessagePack", ".tif": "TIFF", ".tiff": "TIFF", ".png": "PNG", ".jpg": "JPEG",
    ".jpeg": "JPEG", ".gif": "GIF", ".svg": "SVG", ".pdf": "PDF", ".fits": "FITS", ".root": "ROOT", ".gz": "gzip",
    ".bz2": "bzip2", ".xz": "xz", ".zst": "Zstandard", ".lz4": "LZ4", ".zip": "ZIP", ".7z": "7-Zip", ".tar": "tar",
    ".tgz": "tar",
}  # fmt: skip
"""File name extensions of formats in which outputs cannot be written."""
_SCAN_FORMATS = {".nii": "NIfTI", ".mrc": "MRC"}  # .map and .rec have other uses too
_HDF5_EXTENSIONS = (".h5", ".hdf5", ".hdf", ".he5", ".nc", ".nc4")


def names_other_format(path: str) -> bool:
    """Whether the extension of ``path`` is that of a format other than HDF5."""
    return extension_of(path) in (*FLAT_FORMATS, *_OTHER_FORMATS)


def target_of(path: str) -> str:
    """The file that is created or replaced by writing to ``path``: the target of ``path`` if it is a symbolic link.

    Raises ArgumentError if links form a cycle.
    """
    path = path.rstrip(SEPARATORS) if is_zarr_name(path) else path
    if not os.path.islink(path):
        return path
    target = os.path.realpath(path)
    if os.path.islink(target):
        found = f"{path}, a link in a cycle of links"
        sentence = f"{path} is part of a cycle of symbolic links"
        raise ArgumentError("out", found, "a new file", "Choose another name.", sentence=sentence)
    return target


def check_name(path: str) -> None:
    """Raise ArgumentError if ``path`` cannot name an output: it names another format, or a dataset in a file."""
    expected = "the name of a new HDF5, netCDF-4, .npy or safetensors file, or Zarr store"
    if not can_name_a_file(path):
        raise ArgumentError("out", ascii(path), expected, sentence=f"no file can have the name {path!a}")
    extension = extension_of(path)
    if extension in (PART_SUFFIX, JOB_SUFFIX):
        found = f"{path}, which has the extension of unfinished outputs"
        sentence = f"{path} has an extension that is reserved for unfinished outputs"
        raise ArgumentError("out", found, expected, "Choose another one.", sentence=sentence)
    other_format = _OTHER_FORMATS.get(extension)
    if extension in _SCAN_FORMATS and format_of_file(path) is None:  # an existing scan gets its own refusal
        is_of_earlier_release = has_hdf5_signature(path) or _has_unfinished_job(path)
        other_format = None if is_of_earlier_release else _SCAN_FORMATS[extension]
    if other_format:
        stem = os.path.splitext(path.rstrip(SEPARATORS))[0].removesuffix(".h5")
        remedy = f"Write {stem}.h5, and convert it afterwards."
        if extension == ".npz":
            remedy += f" The result of an operation can also go to {stem}.npy."
        found = f"{path}, which has the extension of {other_format} files"
        sentence = f"{path} has the extension of {other_format} files, which cannot be written"
        raise ArgumentError("out", found, expected, remedy, sentence=sentence)
    # "out.h5:/result" names a dataset, as for an input. "a.h5:b.h5" is only a file with a colon in its name.
    file, colon, rest = path.rpartition(":")
    if colon and file.lower().endswith(_HDF5_EXTENSIONS) and not rest.lower().endswith(_HDF5_EXTENSIONS):
        instead = file
        if os.path.lexists(file):
            instead = f"a new name, such as {os.path.splitext(file)[0]}-out.h5"
        remedy = (
            "To fill a dataset of your own, pass it as an open h5py dataset in Python. "
            f"A named output is a separate file, with fixed names for its datasets: pass {instead}."
        )
        sentence = f"{path} names a dataset in a file, but a path must name a whole file"
        raise ArgumentError("out", f"{path}, a dataset in a file", expected, remedy, sentence=sentence)
    fault = host.name_fault(os.path.basename(path.rstrip(SEPARATORS)))
    if fault is not None:
        raise ArgumentError("out", path, expected, f"{fault}.", sentence=f"{path} is not a valid name")


def check_netcdf_dtype(path: str, dtype: np.dtype) -> None:
    """Raise ArgumentError if ``path`` names a netCDF file, and that format lacks ``dtype``."""
    if is_netcdf_name(path) and dtype_name(dtype) in ("float16", "bfloat16"):
        remedy = Phrase.of("Pass ", Choice("dtype", "float32"), ", or write an HDF5 file.")
        found = f"{dtype_name(dtype)} for {path}, but netCDF has no 16-bit floats"
        sentence = f"{path} cannot hold {dtype_name(dtype)}, because netCDF has no 16-bit floats"
        raise ArgumentError("dtype", found, "float32 or float64", remedy, sentence=sentence)


def check_target(path: str, inputs: Sequence[str], *, overwrite: bool, of_job: bool = False) -> None:
    """Raise ArgumentError unless a new file can be created at ``path``. It must not be one of ``inputs``.

    An unfinished job at ``path`` is an error, unless ``of_job`` says that the new file belongs to a job.
    """
    check_name(path)
    if path.endswith(tuple(SEPARATORS)):
        found = f"{path}, a directory"
        sentence = f"{path} names a directory"
        raise ArgumentError("out", found, "the name of a file", "Name a file in it.", sentence=sentence)
    _check_folder(path)
    if not of_job:  # a job checks the paths of its own files
        check_path_length("out", path, _STORE_CHARACTERS if is_zarr_name(path) else len(PART_SUFFIX))
    if _has_unfinished_job(path) and not of_job:
        restart = Choice("restart", True, rare=True)
        remedy = Phrase.of(
            "Finish it with ", Call("resume", path), ", or discard it with ", restart,
            ". If its inputs were in memory, only the call that started it can finish it.",
        )  # fmt: skip
        sentence = f"{path} has an unfinished job"
        raise ArgumentError("out", f"{path}, which has an unfinished job", "a new file", remedy, sentence=sentence)
    refuse_inputs(path, inputs)
    if is_zarr_name(path):
        zarr_output.check_replaceable(path)
    else:
        _check_replaceable_file(path)
    _check_replaceable_file(path + PART_SUFFIX)
    if is_taken(path) and not overwrite:
        remedy = Phrase.of("Choose another name, or replace it with ", Choice("overwrite", True, rare=True), ".")
        raise ArgumentError("out", f"{path}, which exists", "a new file", remedy, sentence=f"{path} already exists")
    if not of_job:
        check_part(path + PART_SUFFIX, of_job=False)


def refuse_inputs(path: str, inputs: Sequence[str]) -> None:
    """Raise ArgumentError if an output at ``path``, or its unfinished file, would replace one of ``inputs``."""
    if is_zarr_name(path):
        zarr_output.refuse_inputs(path, inputs)
    else:
        _refuse_input_file(path, inputs)
    _refuse_input_file(path + PART_SUFFIX, inputs)


def _refuse_input_file(path: str, inputs: Sequence[str]) -> None:
    if os.path.isdir(path):  # _check_replaceable_file refuses a directory
        return
    if os.path.exists(path) and any(os.path.exists(file) and os.path.samefile(path, file) for file in inputs):
        found = f"{path}, which is an input"
        sentence = f"{path} is an input, and inputs are never overwritten"
        raise ArgumentError("out", found, "another file", "Choose another name.", sentence=sentence)


def note_image_name(out: object) -> None:
    """Log a remark if ``out`` names an output that is about to be begun, and has the extension of an image format."""
    if not isinstance(out, str):
        return
    image_format = format_of_name(out)
    if image_format is None or _has_unfinished_job(out):
        return
    if names_other_format(out) or format_of_file(out) is not None:  # these are refused
        return
    text = "%s will be an HDF5 file, although its name says %s. To get that format, save the result with %s"
    logger.info(text, out, image_format.name, image_format.library)


def is_taken(path: str) -> bool:
    """Whether an output at ``path`` would replace something. A Zarr store may take the place of an empty folder."""
    if is_zarr_name(path):
        with suppress(OSError):
            return bool(os.listdir(path))
    return os.path.lexists(path)


def _check_folder(path: str) -> None:
    """Raise ArgumentError unless the folder of ``path`` exists, is writable, and is outside any Zarr store."""
    folder = os.path.dirname(absolute_path(path))
    if not os.path.isdir(folder):
        found = "is not a directory" if os.path.exists(folder) else "does not exist"
        sentence = f"the folder of {path} {found}"
        remedy = "Choose another one." if os.path.exists(folder) else f"Create {folder} first."
        raise ArgumentError("out", f"{path}, whose folder {found}", "an existing folder", remedy, sentence=sentence)
    if not os.access(folder, os.W_OK | os.X_OK):
        found = f"{path}, whose folder is not writable"
        sentence = f"the folder of {path} is not writable"
        raise ArgumentError("out", found, "a writable folder", "Choose another one.", sentence=sentence)
    store = enclosing_store(folder)
    if store is not None:
        found = f"{path}, a file in the Zarr store {store}"
        sentence = f"{path} is inside the Zarr store {store}"
        raise ArgumentError("out", found, "a place outside of it", "Choose another folder.", sentence=sentence)


def _has_unfinished_job(path: str) -> bool:
    records = (
        os.path.join(path + JOB_SUFFIX, "job"),
        os.path.join(path + JOB_SUFFIX, "ledger.sqlite"),
        os.path.join(path + PASSES_SUFFIX, "call"),
    )
    return any(map(os.path.exists, records))


def _check_replaceable_file(path: str) -> None:
    """Raise ArgumentError if something is at ``path`` that must not be replaced, even with ``overwrite``."""
    if os.path.isdir(path):
        found = f"{path}, a directory"
        sentence = f"{path} is a directory"
        raise ArgumentError("out", found, "the name of a file", "Name a file in it.", sentence=sentence)
    if os.path.exists(path) and not os.path.isfile(path):  # --overwrite would put a file in place of /dev/null
        found = f"{path}, which is not a regular file"
        sentence = f"{path} exists, and is not a regular file"
        raise ArgumentError("out", found, "a new file", "Choose another name.", sentence=sentence)
    image_format = format_of_file(path)
    if image_format is not None:
        remedy = "Choose another name."
        found = f"{path}, which is {image_format.description}"
        sentence = f"{path} is {image_format.description}, which an output never replaces"
        raise ArgumentError("out", found, "a new file", remedy, sentence=sentence)
