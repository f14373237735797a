"""What the engine computes: a folder for each operation, with its reductions, kernels and reference."""
