"""A fuzzer of input files and command lines."""
