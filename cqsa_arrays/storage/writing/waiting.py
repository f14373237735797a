"""Decide whether the caller's arrays on disk can be written while the inputs are read."""

from __future__ import annotations

from collections.abc import Sequence

from ..arguments.places import places_of_source
from ..kinds.file_libraries import is_netcdf_variable
from ..libraries.backing import backing_arrays
from ..metadata.conventions import library_of
from ..sources.inputs import Inputs
from ..sources.source import Source
from .targets import DiskTarget


def must_wait_for_inputs(targets: Sequence[DiskTarget], inputs: Inputs) -> bool:
    """Whether the ``targets`` may only be written once all inputs have been read."""
    sources = (source.innermost for source in inputs.named.values())
    return any(_disturbs(target, source) for source in sources for target in targets)


def _disturbs(target: DiskTarget, source: Source) -> bool:
    """Whether a write to ``target`` could make a read of ``source`` fail."""
    array = getattr(source, "array", None)
    if is_netcdf_variable(array):  # it is read under the lock that writes take, and watched by its elements
        return False
    if is_netcdf_variable(target.array) and library_of(array) in ("xarray", "dask"):
        # They may use netCDF's library without our lock, and it crashes if two threads do.
        backing = list(backing_arrays(array))
        if not backing or any(map(is_netcdf_variable, backing)):
            return True
    if source.is_writable or target.place is None:
        return False
    # Any write to a file that we have opened for reading counts as a change of the input.
    return any(map(target.place.is_in_file_of, places_of_source(source)))


def may_share_place_with_target(source: Source) -> bool:
    """Whether ``source`` is a Variable of xarray. That is safe, because such a target waits for the inputs."""
    array = getattr(source.innermost, "array", None)
    return library_of(array) == "xarray" and not hasattr(array, "variable")  # a DataArray has one
