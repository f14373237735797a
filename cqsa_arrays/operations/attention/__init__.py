"""Softmax attention, its block statistics and its log-sum-exp. They share the kernels in ``kernels``."""

from .reduction import LogSumExp, SoftmaxAttention, Statistics

__all__ = ["LogSumExp", "SoftmaxAttention", "Statistics"]
