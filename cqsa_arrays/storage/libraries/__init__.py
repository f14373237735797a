"""Arrays of NumPy, CuPy and other libraries."""
