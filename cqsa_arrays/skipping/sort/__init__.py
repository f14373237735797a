"""Sorts points in space, in memory or through files, and restores the order of the results."""
