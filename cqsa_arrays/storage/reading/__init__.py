"""Read blocks and selections of an open array, contiguous or in chunks."""
