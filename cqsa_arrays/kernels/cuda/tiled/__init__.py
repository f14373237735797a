"""The CUDA kernels that share one tile of scores: gradients, column sums and top-k."""
