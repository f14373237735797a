"""Tensor maps for the emulator, with the limits that the driver documents for cuTensorMapEncodeTiled."""

import struct


def encode(address, shape, strides, tile_tokens):
    """Like ``tensor_maps.encode``; the result is machine.h's TensorMap."""
    assert address % 16 == 0
    assert all(0 < length <= 1 << 32 for length in shape)
    assert all(0 < stride < 1 << 40 and stride % 16 == 0 for stride in strides)
    assert 0 < tile_tokens <= 256
    return struct.pack("7Q72x", address, *shape, *strides, tile_tokens)
