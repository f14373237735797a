"""The attention that each key receives; see docs/design/backward.md."""

from .reduction import ColumnSums

__all__ = ["ColumnSums"]
