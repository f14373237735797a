"""Simulated disks: a network file system, and a disk that loses power."""
