"""The reductions of the layers. ``Reduction.from_dict`` imports this module."""

from .dense import FeedForward, Linear
from .function import RowFunction
from .norm import Norm
from .rotation import Rotary

__all__ = ["FeedForward", "Linear", "Norm", "Rotary", "RowFunction"]
