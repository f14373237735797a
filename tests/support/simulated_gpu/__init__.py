"""A stand-in for CuPy, on which the GPU engine runs without its kernels."""
