"""Layers that compute each row from that row alone. docs/design/layers.md explains them."""

from .dense import FeedForward, Linear
from .function import RowFunction
from .norm import Norm
from .rotation import Rotary

__all__ = ["FeedForward", "Linear", "Norm", "Rotary", "RowFunction"]
