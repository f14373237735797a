"""Linear attention. docs/design/linear-attention.md explains its three passes."""

from .reduction import LinearAttention

__all__ = ["LinearAttention"]
