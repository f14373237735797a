"""Lets a real GPU run the tiles and instructions of an older one: ``pytest --tiles-of=86 tests/gpu``."""


def pretend(architecture):
    """Report ``architecture`` to the library, and hand the driver its PTX. CuPy's own kernels stay as they are."""
    import cupy

    from cqsa_arrays.kernels.cuda import cubin
    from support.nvrtc import compile_ptx

    properties = cupy.cuda.runtime.getDeviceProperties
    capability = dict(zip(("major", "minor"), divmod(architecture, 10), strict=True))
    cupy.cuda.runtime.getDeviceProperties = lambda index: properties(index) | capability
    cubin.nvrtc_version = lambda: "PTX"  # keeps these apart from machine code in the cache
    cubin.compile_cubin = lambda text, options: compile_ptx(text, f"sm_{architecture}", options[:-1]).encode() + b"\0"
