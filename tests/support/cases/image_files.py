"""Random NIfTI, MRC and TIFF files. Each is written by its format's library, which also gives the expected array."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import mrcfile
import nibabel
import numpy as np
import tifffile
from numpy.lib.recfunctions import structured_to_unstructured, unstructured_to_structured


class Written(NamedTuple):
    """A file, the array that its library reads from it, and the ``traits`` that a test counts."""

    path: Path
    expected: np.ndarray
    traits: set[str]


def random_values(rng: np.random.Generator, shape, dtype) -> np.ndarray:
    dtype = np.dtype(dtype)
    if dtype.kind == "f":
        return rng.normal(0, 100, shape).astype(dtype)
    if dtype.kind == "b":
        return rng.random(shape) < 0.5
    limits = np.iinfo(dtype)
    return rng.integers(limits.min, limits.max, shape, dtype.newbyteorder("="), endpoint=True).astype(dtype)


def pick(rng: np.random.Generator, *choices):
    return choices[rng.integers(len(choices))]


def chosen(**traits) -> set[str]:
    return {name for name, holds in traits.items() if holds}


def write_nifti(rng: np.random.Generator, stem: Path) -> Written:
    path = stem.with_name(stem.name + pick(rng, ".nii", ".nii.gz", ".NII", ".NII.GZ"))
    shape = tuple(rng.integers(1, 7, rng.integers(2, 6)))
    kind = pick(rng, "plain", "plain", "scaled", "colour")
    image_class = pick(rng, nibabel.Nifti1Image, nibabel.Nifti2Image)
    header = image_class.header_class(endianness=pick(rng, "<", ">"))
    if kind == "colour":
        shape = shape[:4]
        names = list(pick(rng, "RGB", "RGBA"))
        values = unstructured_to_structured(random_values(rng, (*shape, len(names)), "u1"), names=names)
    else:
        values = random_values(rng, shape, "f4" if kind == "scaled" else pick(rng, "u1", "i2", "u2", "i8", "f4", "f8"))
    header.set_data_dtype("i2" if kind == "scaled" else values.dtype)  # nibabel scales floats into integers
    if rng.random() < 0.3:
        header.extensions.append(nibabel.nifti1.Nifti1Extension("comment", b"moves the voxels"))
    nibabel.save(image_class(values, np.eye(4), header), path)
    expected = np.asarray(nibabel.load(path, mmap=False).dataobj)
    traits = chosen(
        compressed=path.suffix.lower() == ".gz", big_endian=header.endianness == ">", five_axes=len(shape) == 5,
        version_2=image_class is nibabel.Nifti2Image,
    )  # fmt: skip
    return Written(path, structured_to_unstructured(expected) if kind == "colour" else expected, {kind, *traits})


def write_mrc(rng: np.random.Generator, stem: Path) -> Written:
    compression = pick(rng, None, "gzip")
    name = pick(rng, ".mrc", ".map", ".rec") + (".gz" if compression else "")
    path = stem.with_name(stem.name + pick(rng, name, name.upper()))
    shape = tuple(rng.integers(1, 9, rng.integers(2, 5)))
    byte_order = pick(rng, "<", ">")
    values = random_values(rng, shape, byte_order + pick(rng, "i1", "i2", "u2", "f2", "f4"))
    has_extension = rng.random() < 0.3
    with mrcfile.new(path, compression=compression) as file, np.errstate(over="ignore"):
        file.set_data(values)
        if has_extension:
            file.set_extended_header(np.ones(24, "u1"))
    traits = chosen(
        compressed=compression, big_endian=values.dtype.byteorder == ">", volume_stack=len(shape) == 4,
        extended_header=has_extension,
    )  # fmt: skip
    return Written(path, mrcfile.read(path), traits)


def write_tiff(rng: np.random.Generator, stem: Path) -> Written:
    path = stem.with_name(stem.name + pick(rng, ".tif", ".tiff", ".TIF", ".TIFF"))
    flavour = pick(rng, "shaped", "shaped", "plain", "ome", "imagej")
    colour = pick(rng, None, None, "contig") if flavour == "imagej" else pick(rng, None, None, "contig", "separate")
    compression = pick(rng, None, None, "zlib", "lzw", "zstd", "jpeg")
    is_8_bit = compression == "jpeg" or (colour and flavour == "imagej")
    plane = tuple(rng.integers(5, 40, 2))
    page = {None: plane, "contig": (*plane, 3), "separate": (3, *plane)}[colour]
    shape = (*rng.integers(2, 4, rng.integers(0, 6 - len(page))), *page)
    tile = pick(rng, None, None, (16, 16), (32, 16))
    is_volumetric = flavour == "shaped" and not colour and len(shape) > 2 and compression != "jpeg" and tile
    byte_order = pick(rng, "<", ">")
    tifffile.imwrite(
        path, random_values(rng, shape, "u1" if is_8_bit else pick(rng, "u1", "u2", "i2", "f4")),
        photometric="rgb" if colour else "minisblack", planarconfig=colour, compression=compression,
        predictor=compression in ("zlib", "lzw") and byte_order == "<" and rng.random() < 0.5,
        tile=(2, *tile) if is_volumetric else tile, volumetric=bool(is_volumetric), rowsperstrip=pick(rng, None, 16),
        byteorder=byte_order, bigtiff=flavour != "imagej" and rng.random() < 0.3, imagej=flavour == "imagej",
        ome=flavour == "ome", metadata=None if flavour == "plain" else {},
    )  # fmt: skip
    with tifffile.TiffFile(path) as file:
        expected = file.asarray()
        is_bigtiff = file.is_bigtiff
    traits = chosen(
        compressed=compression, tiled=tile, big_endian=byte_order == ">", colour=colour, five_axes=expected.ndim == 5,
        volumetric=is_volumetric, bigtiff=is_bigtiff,
    )  # fmt: skip
    return Written(path, expected, {flavour, *traits})


def write_scan(path: str, values: np.ndarray) -> None:
    """Write ``values`` in the format of the extension, with its library's defaults."""
    if ".nii" in path:
        nibabel.save(nibabel.Nifti1Image(values, np.eye(4)), path)
    elif ".tif" in path:
        tifffile.imwrite(path, values, photometric="minisblack")
    else:
        with mrcfile.new(path, compression="gzip" if path.endswith(".gz") else None) as file:
            file.set_data(values)
