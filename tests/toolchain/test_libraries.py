"""The package finds the libraries that its extras install. Each test has a process, because a library stays loaded."""

import importlib.util
import subprocess
import sys
import textwrap

import pytest
from support import mock_cuda, nvrtc
from support.command_line import environment

START = """
from cqsa_arrays.system import cupy_internals, gpu_health

def loaded(name):
    with open("/proc/self/maps") as maps:
        return {line.split()[-1] for line in maps if f"/{name}.so" in line}
"""


@pytest.fixture(autouse=True)
def real_cupy(request):
    is_required = request.config.getoption("--nvrtc") is not None
    if not is_required and (mock_cuda.enabled() or importlib.util.find_spec("cupy") is None):
        pytest.skip("needs the extra cuda12 or cuda13, without the mock")


def run(code):
    command = [sys.executable, "-c", START + textwrap.dedent(code)]
    ended = subprocess.run(command, env=environment(), capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


def test_cublas_is_loaded_with_all_that_the_layers_call():
    run("""
        assert gpu_health.cublas_obstacle() is None, gpu_health.cublas_obstacle()
        assert loaded("libcublas")
        cublas = cupy_internals.cublas()
        assert all(map(callable, (cublas.gemmEx, cublas.gemmStridedBatchedEx, cublas.getMathMode, cublas.setMathMode)))
        assert callable(cublas.getVersion)
        assert cublas.CUBLASError in cupy_internals.library_errors()
    """)


def test_a_missing_cublas_is_noticed():
    printed = run("""
        import cupy
        from cuda import pathfinder

        def not_found(name):
            raise pathfinder.DynamicLibNotFoundError(f"no {name}")

        pathfinder.load_nvidia_dynamic_lib = not_found
        print(gpu_health.cublas_obstacle())
    """)
    assert "cannot be loaded (no cublas)" in printed
    assert "[ctk]" in printed


def test_the_compiler_is_loaded_and_compiles_a_kernel():
    printed = run("""
        from cqsa_arrays.kernels.cuda.forward import forward_variant
        from cqsa_arrays.kernels.cuda.source import flattened

        assert gpu_health.kernel_obstacle((8, 9)) is None
        variant = forward_variant("float32", 8, 0, (8, 9))
        options = *variant.options, f"-arch={cupy_internals.architecture((8, 9))}"
        assert cupy_internals.compile_cubin(flattened(variant.path), options).startswith(b"\\x7fELF")
        print(cupy_internals.nvrtc_version())
    """)
    assert printed.strip() == nvrtc.version()


def test_a_gpu_that_is_newer_than_the_compiler_gets_a_remedy():
    printed = run("print(gpu_health.kernel_obstacle((12, 0)), gpu_health.kernel_obstacle((99, 0)))")
    assert ("'cuda-toolkit>=12.8'" in printed) == (120 not in nvrtc.architectures())
    assert f"NVRTC {nvrtc.version()} cannot compile for compute capability 99.0" in printed


def test_the_runtime_is_loaded_and_says_whether_there_is_a_driver():
    run("""
        obstacle = gpu_health.cupy_obstacle()
        assert obstacle is None or obstacle.ordinary, obstacle
    """)
