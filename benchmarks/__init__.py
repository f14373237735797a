"""The benchmarks. Run one from the root of a checkout, as in ``python -m benchmarks.cpu.large_calls``.

``gpu_all.py`` is a script that runs the GPU tests and benchmarks, and ``results`` holds the published results.
"""
