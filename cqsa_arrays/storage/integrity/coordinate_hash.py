"""The hash by which a full check of the inputs covers the coordinates that an output has copied from them."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from hashlib import sha256

import numpy as np

from ...system.errors import CqsaError
from ..metadata.coordinate_variable import TEXT, Variable

ATTRIBUTE = "coordinates_hash"


def coordinate_hash(coordinates: Sequence[Variable]) -> str:
    """Return a hash of the names, labels and attributes of ``coordinates``; "" if there are none."""
    if not coordinates:
        return ""
    digest = sha256()
    for variable in sorted(coordinates, key=lambda variable: variable.name):
        attributes = {name: np.asarray(value).tolist() for name, value in variable.attributes.items()}
        description = variable.name, variable.dimensions, variable.shape, variable.dtype.name, attributes
        digest.update(json.dumps((*description, *(variable.role or ())), sort_keys=True, default=int).encode())
        with suppress(CqsaError):  # the output lacks a coordinate that cannot be read
            for key in variable.blocks():
                digest.update(_bytes_of(variable.read(key)))
    return digest.hexdigest()


def hash_attributes(digest: str) -> dict[str, str]:
    """Return the attribute with which an output records a ``coordinate_hash``."""
    return {ATTRIBUTE: digest} if digest else {}


def _bytes_of(block: np.ndarray) -> bytes:
    if block.dtype == TEXT:
        return "".join(f"{text}\0" for text in block.flat).encode()
    return block.tobytes()
