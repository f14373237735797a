"""Limit the chunk cache of a variable of netCDF4. It takes up to 64 MiB, which no budget has room for."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any


def has_fixed_cache(variable: Any) -> bool:
    """Whether the cache of ``variable`` must not be changed. The caller holds the lock of netCDF's library.

    To change a cache, that library opens the dataset again by the variable's name. If a dimension has that name, and
    the variable is not its coordinate, it opens the dimension instead.
    """
    return variable.name in variable.group().dimensions and variable.dimensions[:1] != (variable.name,)


@contextmanager
def limited_cache(variable: Any, size_bytes: int, lock: AbstractContextManager[Any]) -> Iterator[None]:
    """Limit the cache of a chunked ``variable``, unless it is fixed, and restore the caller's setting afterwards.

    ``lock`` is that of netCDF's library. It is not held in between.
    """
    with lock:
        own_bytes, *other_settings = variable.get_var_chunk_cache()
        is_limited = own_bytes > size_bytes and not has_fixed_cache(variable)
        if is_limited:
            variable.set_var_chunk_cache(size_bytes)
    try:
        yield
    finally:
        if is_limited:
            with lock:
                variable.set_var_chunk_cache(own_bytes, *other_settings)
