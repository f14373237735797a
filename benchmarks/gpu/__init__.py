"""Measurements on GPUs, and a simulation of a cluster of them."""
