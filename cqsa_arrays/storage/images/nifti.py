"""Read NIfTI files through nibabel, once and in the order of the file."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import ExitStack
from io import BufferedIOBase
from typing import Any

import nibabel
import numpy as np
from numpy.lib.recfunctions import structured_to_unstructured

from ..base.image_formats import open_unpacked
from ..base.tiles import key_of, whole
from .image import ElementBox, Image, check_size, piece_elements, read_to_end, slabs

# A CIFTI file is also a NIfTI-2 file, so it comes first, as in nibabel.load.
_CLASSES: tuple[Any, ...] = (nibabel.Nifti1Image, nibabel.Cifti2Image, nibabel.Nifti2Image)
_HEADER_BYTES = 540


def read(path: str, stack: ExitStack) -> Image:
    """Open the file, which ``stack`` closes. Colours become a last axis."""
    # With its own streams, nibabel would go by the extension, and would stop before the checksum of gzip.
    stream = stack.enter_context(open_unpacked(path))
    start = stream.read(_HEADER_BYTES)
    stream.seek(0)
    image_class = next((kind for kind in _CLASSES if kind.header_class.may_contain_header(start)), None)
    if image_class is None:
        raise ValueError("it does not begin with a header of that format")
    proxy = image_class.from_stream(stream).dataobj
    shape = tuple(map(int, proxy.shape))
    if min(shape, default=0) <= 0:
        raise ValueError(f"its shape {shape} has no elements")
    check_size(path, stream, _end_of_voxels(proxy))
    if proxy.offset == 0:  # nibabel would read the header as voxels
        raise ValueError("its header does not say where the voxels begin")
    voxel = _values(proxy, (slice(0, 1),) * len(shape))  # scaling changes the type
    colours = voxel.shape[len(shape) :]
    return Image(shape + colours, voxel.dtype, _boxes(proxy, stream, voxel.nbytes, colours))


def _end_of_voxels(proxy: Any) -> int:
    return int(proxy.offset + math.prod(map(int, proxy.shape)) * proxy.dtype.itemsize)


def _boxes(proxy: Any, stream: BufferedIOBase, voxel_bytes: int, colours: tuple[int, ...]) -> Iterator[ElementBox]:
    for reversed_box in slabs(proxy.shape[::-1], piece_elements(voxel_bytes)):  # the first axis varies fastest
        box = reversed_box[::-1]
        yield ElementBox(box + whole(colours), _values(proxy, key_of(box)))
    stream.seek(_end_of_voxels(proxy))  # a memory map of nibabel may have moved the position
    read_to_end(stream, math.prod(map(int, proxy.shape[:2])) * proxy.dtype.itemsize, "nibabel")


def _values(proxy: Any, key: tuple[slice, ...]) -> np.ndarray:
    values = proxy[key]
    return structured_to_unstructured(values) if values.dtype.names else values
