"""Refuse a GeoTIFF whose gaps or scale GDAL takes from a mask, or from a file beside it. A copy would lack them."""

from __future__ import annotations

import os
from typing import Any
from xml.etree import ElementTree

import numpy as np
import tifffile

from ...system.errors import ArgumentError
from ...system.platforms import host
from .no_data import parse_no_data
from .scaling import Scaling
from .tiff_pixels import series_runs

# GDAL puts the mask behind the image, or behind its overviews.
_SEARCHED_PAGES = 32


def refuse_masked_cells(path: str, image: Any, *, has_other_pages: bool) -> None:
    """Raise ArgumentError if a mask in the file ``path``, or beside it, hides cells of its page ``image``."""
    holders = [path] if has_other_pages else []
    for holder in filter(os.path.isfile, (*holders, f"{path}.msk")):
        with tifffile.TiffFile(holder) as file:
            pages: Any = file.pages[:_SEARCHED_PAGES]
            masks = [page for page in pages if page.keyframe.is_mask or holder != path]
            if any(_hides_cells(mask) for mask in masks if mask.keyframe.shaped[2:4] == image.shaped[2:4]):
                sentence = f"{holder} has a mask for missing cells, which would look like data in the copy"
                values = f"rasterio.open({path!r}).read(masked=True).astype(float).filled(np.nan)"
                remedy = f"Read it with {values}, and save that with np.save."
                raise ArgumentError("source", "a mask", "a no-data value", remedy, sentence=sentence)


def _hides_cells(mask: Any) -> bool:
    runs = series_runs(tifffile.TiffPageSeries([mask]), mask.dtype.type(0))
    return not all(run.values.all() for run in runs)


def refuse_other_meaning(path: str, dtype: np.dtype, marker: np.generic | None, scaling: Scaling | None) -> None:
    """Raise ArgumentError if GDAL's sidecar has another ``marker`` of gaps, or another ``scaling``, than the tags."""
    sidecar = f"{path}.aux.xml"
    try:
        bands = ElementTree.parse(sidecar).findall("PAMRasterBand")
    except (FileNotFoundError, ElementTree.ParseError):  # GDAL ignores a damaged one, too
        return
    for band in bands:
        no_data = parse_no_data(band.findtext("NoDataValue") or "nan", dtype)
        has_other_gaps = no_data is not None and not np.isnan(no_data.value) and no_data.value != marker
        index = int(band.get("band", 1)) - 1
        own = (1.0, 0.0) if scaling is None else (scaling.scale[index], scaling.offset[index])
        stated = float(band.findtext("Scale") or own[0]), float(band.findtext("Offset") or own[1])
        if has_other_gaps or not np.allclose(stated, own, rtol=1e-12, atol=0):
            sentence = f"{sidecar} gives a no-data value, a scale or an offset, which the copy would lack"
            remedy = f"Store them in the image, and convert that: gdal_translate {host.quote(path)} whole.tif"
            raise ArgumentError("source", f"the file {sidecar}", "the image's own tags", remedy, sentence=sentence)
