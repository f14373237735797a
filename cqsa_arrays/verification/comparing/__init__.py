"""Compare all rows of two results."""
