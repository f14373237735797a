"""Measurements on the CPU. Those with ``--device`` also run on a GPU."""
