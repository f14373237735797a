"""Reads the points, values and masks of a call in slices, and keeps arrays in scratch files."""
