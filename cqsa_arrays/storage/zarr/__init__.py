"""Zarr stores as inputs and outputs."""
