"""The "machine code" of a mock GPU is PTX. tests/kernels/cuda checks that the kernels also assemble."""

import re


def stop_at_ptx(nvrtc):
    """Make CuPy's module ``nvrtc`` leave out the assembler, which takes more than half of its time."""
    compile_program = nvrtc.compileProgram

    def compile_to_ptx(program, options):
        compile_program(program, [re.sub("^(-arch|--gpu-architecture)=sm_", r"\1=compute_", one) for one in options])

    nvrtc.compileProgram, nvrtc.getCUBIN = compile_to_ptx, nvrtc.getPTX
