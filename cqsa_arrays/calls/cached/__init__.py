"""Repeat a small call in memory without its checks and its plan."""
