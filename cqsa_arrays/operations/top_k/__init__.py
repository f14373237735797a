"""The best keys of each query. docs/design/top-k.md explains the kernels."""

from .api import top_k
from .reduction import TopK

__all__ = ["TopK", "top_k"]
