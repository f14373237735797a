"""The functions that emit the CPU kernels as LLVM IR. The modules one folder up compile and run them."""
