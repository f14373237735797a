"""The block statistics as plain Numba loops: the reference of ``verify``, and the fallback of the vector kernel."""
