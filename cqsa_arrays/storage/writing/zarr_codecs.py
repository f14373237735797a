"""Find the codecs of a Zarr array that change the values which they store."""

from __future__ import annotations

from typing import Any

import numpy as np

_LOSSLESS = (
    "bytes", "transpose", "shuffle", "blosc", "bz2", "gzip", "lz4", "lzma", "pcodec", "zlib", "zstd",
    "adler32", "crc32", "crc32c", "fletcher32", "jenkinslookup3",
)  # fmt: skip
# The settings that name the stored type: those of numcodecs, and that of Zarr's own CastValue.
_STORED_TYPES = ("astype", "encode_dtype", "data_type")


def lossy_filter(array: Any) -> str | None:
    """Return the name of a codec of ``array`` that is not known to keep all values; None if it has none."""
    return next((name for name in map(_name_of, _codecs_of(array)) if name.lower() not in _LOSSLESS), None)


def integer_filter(array: Any) -> str | None:
    """Return the name of a codec that stores the elements of ``array`` as integers; None if it has none."""
    return next((_name_of(codec) for codec in _codecs_of(array) if _stores_integers(codec)), None)


def _codecs_of(array: Any) -> list[Any]:
    if hasattr(array, "compressors"):
        codecs = [*array.filters, array.serializer, *array.compressors]
    else:  # zarr-python 2
        codecs = [*(array.filters or ()), array.compressor]
    return [codec for codec in codecs if codec is not None]


def _name_of(codec: Any) -> str:
    return type(codec).__name__.removesuffix("Codec")


def _stores_integers(codec: Any) -> bool:
    settings = codec.get_config() if hasattr(codec, "get_config") else codec.to_dict().get("configuration", {})
    if settings.get("scalar_map"):  # it names the integers that stand for NaN and infinities
        return False
    decoded = settings.get("dtype") or settings.get("decode_dtype")
    if decoded and np.dtype(decoded).kind != "f":  # it works on the bits, or on the result of an earlier codec
        return False
    return any(np.dtype(settings[name]).kind in "biu" for name in _STORED_TYPES if settings.get(name))
