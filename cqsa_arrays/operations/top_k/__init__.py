"""The best keys of each query. docs/design/top-k.md explains the kernels."""
