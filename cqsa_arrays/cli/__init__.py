"""The command ``cqsa``."""

from .main import main, run_as_process

__all__ = ["main", "run_as_process"]
