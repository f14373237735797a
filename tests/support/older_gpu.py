"""Lets a real GPU run the tiles and instructions of an older one: ``pytest --tiles-of=86 tests/gpu``."""

# By this first line, the mock tells PTX that is meant as such from its own "machine code".
FOR_THE_DRIVER = b"// for the compiler of the driver\n"


def pretend(architecture):
    """Report ``architecture`` to the library, and hand the driver its PTX. CuPy's own kernels stay as they are."""
    import cupy

    from cqsa_arrays.kernels.cuda import cubin
    from support.nvrtc import compile_ptx

    properties = cupy.cuda.runtime.getDeviceProperties
    capability = dict(zip(("major", "minor"), divmod(architecture, 10), strict=True))
    cupy.cuda.runtime.getDeviceProperties = lambda index: properties(index) | capability
    cubin.nvrtc_version = lambda: "PTX"  # keeps these apart from machine code in the cache

    def compile_for_driver(text, options):
        return FOR_THE_DRIVER + compile_ptx(text, f"sm_{architecture}", options[:-1]).encode() + b"\0"

    cubin.compile_cubin = compile_for_driver
