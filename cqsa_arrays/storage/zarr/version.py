"""Refuse zarr-python 2, whose arrays and stores have another interface."""

from __future__ import annotations

import sys

from ...system.errors import ArgumentError


def require_zarr_3(argument: str) -> None:
    """Raise ArgumentError if the package zarr is of version 2. Does not import it."""
    version = _version()
    if version.startswith("2."):
        sentence = f"Zarr arrays need version 3 of the package zarr, but {version} is installed"
        remedy = 'Upgrade it: pip install "zarr>=3". It also reads the stores that version 2 has written.'
        raise ArgumentError(argument, f"zarr {version}", "version 3", remedy, sentence=sentence)


def _version() -> str:
    if "zarr" in sys.modules:
        return str(getattr(sys.modules["zarr"], "__version__", ""))
    from importlib import metadata  # slow to import

    try:
        return metadata.version("zarr")
    except metadata.PackageNotFoundError:
        return ""
