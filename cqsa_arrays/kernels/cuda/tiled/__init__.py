"""The tile of scores that the CUDA kernels of gradients, column sums and top-k share."""
