"""Checks of results: comparison, the float64 reference, verification of output files and of unfinished jobs."""
