"""The scale and offset of the bands of a GeoTIFF. GDAL stores them as XML."""

from __future__ import annotations

from typing import NamedTuple
from xml.etree import ElementTree

import numpy as np

# The values that change nothing.
_NEUTRAL = {"scale": 1.0, "offset": 0.0}


class Scaling(NamedTuple):
    """A stored number means ``number * scale + offset``, with an entry of each for each band.

    In the C order of a page, ``band_elements`` of one band follow each other.
    """

    scale: np.ndarray
    offset: np.ndarray
    band_elements: int

    def applied(self, numbers: np.ndarray, start: int) -> np.ndarray:
        """Return the values of a vector of ``numbers``, which begins at the element ``start`` of the image."""
        bands: int | np.ndarray = 0
        if np.ptp(self.scale) or np.ptp(self.offset):
            bands = np.arange(start, start + numbers.size) // self.band_elements % len(self.scale)
        values = numbers.astype(np.float64)
        values *= self.scale[bands]
        values += self.offset[bands]
        return values


def parse_scaling(xml: str, bands: int, band_elements: int) -> Scaling | None:
    """Return the scaling of a page with so many ``bands``; None if it changes no number.

    >>> items = '<Item sample="0" role="offset">0</Item><Item sample="1" role="scale">0.01</Item>'
    >>> parse_scaling(f"<GDALMetadata>{items}</GDALMetadata>", 2, 1).scale.tolist()
    [1.0, 0.01]
    """
    try:
        items = ElementTree.fromstring(xml).findall("Item")
    except ElementTree.ParseError:
        return None
    factors = {role: np.full(bands, neutral) for role, neutral in _NEUTRAL.items()}
    for item in items:
        role = item.get("role", "").lower()
        if role in factors:
            sample = item.get("sample")
            of_bands = slice(None) if sample is None else slice(int(sample), int(sample) + 1)
            factors[role][of_bands] = float((item.text or "").replace(",", "."))  # some programs follow the locale
    if all((factors[role] == neutral).all() for role, neutral in _NEUTRAL.items()):
        return None
    return Scaling(factors["scale"], factors["offset"], band_elements)
