"""Compute rows again on a device, and check them beside the stored ones."""
