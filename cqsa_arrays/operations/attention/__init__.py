"""Softmax attention, its block statistics and its log-sum-exp. They share the kernels in ``kernels``."""
