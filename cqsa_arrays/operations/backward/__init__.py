"""The gradients of attention by q, k and v; see docs/design/backward.md."""

from .reduction import FusedGradients, KeyGradients, QueryGradients

__all__ = ["FusedGradients", "KeyGradients", "QueryGradients"]
