"""Finds the segments of a call, and decides whether its mask survives sorting."""
