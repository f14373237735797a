"""Images of kernels: NVRTC's machine code, followed by the PTX that the emulator needs."""

import ctypes
import struct

from support.mock_cuda.abi import Status, require

_MARK = b"mock PTX"


def append_ptx(nvrtc):
    """Make CuPy's module ``nvrtc`` return such images."""
    get_cubin = nvrtc.getCUBIN

    def get_image(program):
        cubin = get_cubin(program)
        size = _elf_size(cubin)
        return cubin[:size].ljust(size, b"\0") + _MARK + nvrtc.getPTX(program) + b"\0"

    nvrtc.getCUBIN = get_image


def image_at(address):
    size = _elf_size(ctypes.string_at(address, 64))
    return ctypes.string_at(address, size) + ctypes.string_at(address + size) + b"\0"


def ptx_of(image):
    tail = image[_elf_size(image) :]
    require(tail.startswith(_MARK) and tail.endswith(b"\0"), Status.INVALID_IMAGE, "cut short, or not compiled here")
    return tail.removeprefix(_MARK).rstrip(b"\0").decode()


def _elf_size(image):
    """The file ends with its table of segments or that of sections."""
    require(image.startswith(b"\x7fELF") and len(image) >= 64, Status.INVALID_IMAGE)
    segments, sections, *sizes = struct.unpack_from("QQ6xHHHH", image, 32)
    return max(segments + sizes[0] * sizes[1], sections + sizes[2] * sizes[3])
