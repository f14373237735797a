"""Launches of the CUDA kernels in the PTX emulator, on NumPy arrays and without CuPy."""

from types import SimpleNamespace
from unittest.mock import patch

import numpy as np

from cqsa_arrays.kernels.cuda import tensor_maps
from cqsa_arrays.kernels.cuda.call import fields_of
from cqsa_arrays.kernels.cuda.few import few_variant
from cqsa_arrays.kernels.cuda.forward import forward_variant
from cqsa_arrays.kernels.cuda.variants import choose_variant, rows_variant
from support.ptx import tensor_map
from support.ptx.compiled_kernels import compiled_text
from support.ptx.ptx_machine import Machine

AMPERE, HOPPER = (8, 0), (9, 0)
VARIANTS = {
    "half": choose_variant("float16", 64, 64, AMPERE),
    "half, long": choose_variant("bfloat16", 192, 96, AMPERE),
    "hopper": choose_variant("float16", 64, 64, HOPPER, aligned=True),
    "hopper, long": choose_variant("bfloat16", 128, 128, HOPPER, aligned=True),
    "hopper, two long stages": choose_variant("float16", 256, 256, HOPPER, aligned=True),
    "split": choose_variant("float32", 64, 64, HOPPER),
    "split_wide": choose_variant("float32", 192, 192, HOPPER),
    "double": choose_variant("float64", 64, 64, HOPPER),
    "forward": forward_variant("float32", 16, 16, HOPPER),
    "rows": rows_variant("float32", 3, 5),
    "few": few_variant("float16", 64, 64, 5),
    "few, long": few_variant("bfloat16", 128, 128, 20),
    "few, float32": few_variant("float32", 64, 64, 7),
    "few, float64": few_variant("float64", 64, 64, 1),
}


def aligned(array: np.ndarray) -> np.ndarray:
    memory = np.zeros(array.nbytes + 64, np.uint8)
    start = -memory.ctypes.data % 64
    copy = memory[start : start + array.nbytes].view(array.dtype).reshape(array.shape)
    copy[...] = array
    return copy


def device_array(array: np.ndarray) -> SimpleNamespace:
    """What ``pack_call`` asks of a CuPy array."""
    return SimpleNamespace(
        data=SimpleNamespace(ptr=array.ctypes.data), shape=array.shape, strides=array.strides, dtype=array.dtype,
        itemsize=array.itemsize, size=array.size,
    )  # fmt: skip


def launch(variant, call: np.ndarray, arrays, *, text: str | None = None, seed: int = 0) -> int:
    """Run a kernel, or ``text`` with its options, on one batch entry. It may touch nothing but ``arrays``."""
    entry = call[0]
    blocks = -(-int(entry["query_tokens"]) // variant.block_rows) * int(entry["heads"]) * max(1, int(entry["parts"]))
    with (
        patch.object(tensor_maps, "encode", tensor_map.encode),
        patch.object(tensor_maps, "_map", tensor_maps._map.__wrapped__),
    ):
        maps = [tensor_maps.tensor_maps(fields_of(call), variant).tobytes()] if variant.uses_maps else []
    return Machine(
        compiled_text(variant, text), blocks, variant.threads, variant.shared_bytes, call.tobytes(), *maps,
        arrays=[(one.ctypes.data, one.ctypes.data + one.nbytes) for one in arrays],
        random=np.random.default_rng(seed),
    ).run()  # fmt: skip
