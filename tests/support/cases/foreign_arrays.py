"""GPU arrays of made-up libraries, each with one protocol. They hold a CuPy array that is computed on ``stream``."""

import sys
from types import SimpleNamespace


class Foreign:
    def __init__(self, array, stream=None):
        self.array, self.stream = array, stream or sys.modules["cupy"].cuda.get_current_stream(array.device.id)
        self.shape, self.ndim = array.shape, array.ndim

    def reshape(self, *shape):
        return type(self)(self.array.reshape(*shape), self.stream)


class ByDlpack(Foreign):
    def __dlpack_device__(self):
        return self.array.__dlpack_device__()

    def __dlpack__(self, **asked):
        with self.array.device, self.stream:
            return self.array.__dlpack__(**asked)

    def __array_namespace__(self):
        return SimpleNamespace(from_dlpack=lambda array: type(self)(sys.modules["cupy"].from_dlpack(array)))


class ByInterface(Foreign):
    @property
    def __cuda_array_interface__(self):
        return {**self.array.__cuda_array_interface__, "stream": self.stream.ptr or 1}


class LikeATensor(ByDlpack):
    """PyTorch has both protocols, and its array interface names no stream."""

    @property
    def __cuda_array_interface__(self):
        return {**self.array.__cuda_array_interface__, "version": 2, "stream": None}
