"""An emulator that runs the PTX of the CUDA kernels with NumPy."""
