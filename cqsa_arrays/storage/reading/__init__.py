"""Read blocks and boxes of an open file, contiguous or in chunks."""
