"""The scale and offset of the bands of a GeoTIFF. GDAL stores them as XML."""

from __future__ import annotations

from xml.etree import ElementTree

# The values that change nothing.
_NEUTRAL = {"scale": 1.0, "offset": 0.0}


def describe_scaling(xml: str) -> str:
    """Name the scales and offsets that change the stored numbers; "" if there are none.

    >>> items = '<Item sample="0" role="offset">0</Item><Item sample="0" role="scale">0.01</Item>'
    >>> describe_scaling(f"<GDALMetadata>{items}</GDALMetadata>")
    'scale 0.01'
    """
    try:
        items = ElementTree.fromstring(xml).findall("Item")
    except ElementTree.ParseError:
        return ""
    phrases = []
    for role, neutral in _NEUTRAL.items():
        values = {_number(item.text, neutral) for item in items if item.get("role", "").lower() == role}
        if len(values) > 1:
            phrases.append(f"{role} of each band")
        elif values and values != {neutral}:
            phrases.append(f"{role} {values.pop()}")
    return " and ".join(phrases)


def _number(text: str | None, default: float) -> float:
    try:
        return float((text or "").replace(",", "."))  # some programs follow the locale
    except ValueError:
        return default
