"""Instructions that a warp carries out together: arrays of all lanes in, arrays of all lanes out.

The places of matrix elements in registers are those of the PTX ISA, "Warp level matrix instructions".
"""

from __future__ import annotations

import ml_dtypes
import numpy as np

TYPES = {"f16": np.dtype("f2"), "bf16": np.dtype(ml_dtypes.bfloat16)}
LANE = np.arange(32)
GROUP, THREAD = LANE // 4, LANE % 4


def by_warp(values, lanes: int) -> np.ndarray:
    """(warps, 32) of a register."""
    if np.shape(values) != (lanes,):
        values = np.ascontiguousarray(np.broadcast_to(values, lanes))
    return values.reshape(-1, 32)


def together(registers: list, lanes: int) -> np.ndarray:
    """(warps, 32, registers)."""
    found = np.empty((lanes // 32, 32, len(registers)), np.asarray(registers[0]).dtype)
    for number, one in enumerate(registers):
        found[:, :, number] = one if np.ndim(one) == 0 else one.reshape(-1, 32)
    return found


def apart(numbers: np.ndarray, lanes: int) -> list[np.ndarray]:
    """The registers of (warps, 32, registers)."""
    return [np.ascontiguousarray(numbers[:, :, n]).reshape(lanes) for n in range(numbers.shape[2])]


def shuffle(kind: str, values, by, clamp, lanes: int) -> np.ndarray:
    """shfl.sync.idx and .bfly, where every lane takes part."""
    values, by, clamp = (
        by_warp(one, lanes).astype("i8") if one is not values else by_warp(one, lanes) for one in (values, by, clamp)
    )
    segment, limit = clamp >> 8 & 31, clamp & 31
    last = LANE & segment | limit & ~segment
    source = (LANE & segment) | (by & 31 & ~segment) if kind == "idx" else LANE ^ by
    source = np.where(source <= last, source, LANE)
    return np.take_along_axis(values, source, 1).reshape(-1)


def any_of(values, lanes: int) -> np.ndarray:
    return np.repeat(by_warp(values, lanes).any(1), 32)


def ballot(values, lanes: int) -> np.ndarray:
    return np.repeat((by_warp(values, lanes).astype("u8") << LANE.astype("u8")).sum(1).astype("u4"), 32)


def largest(values, lanes: int) -> np.ndarray:
    return np.repeat(by_warp(values, lanes).max(1), 32)


# Where registers have their numbers, (lane, register) or (lane, register, half): rows and columns of a fragment.
_LANE, _REGISTER, _HALF = np.ogrid[:32, :4, :2]
LEFT_16 = _LANE // 4 + _REGISTER % 2 * 8 + 0 * _HALF, _LANE % 4 * 2 + _HALF + _REGISTER // 2 * 8
RIGHT_16 = (_LANE % 4 * 2 + _HALF + _REGISTER * 8)[:, :2], (_LANE // 4 + 0 * _REGISTER + 0 * _HALF)[:, :2]
SUMS = (_LANE // 4 + _REGISTER // 2 * 8)[:, :, 0], (_LANE % 4 * 2 + _REGISTER % 2)[:, :, 0]


def halves(registers: list, kind: str, lanes: int) -> np.ndarray:
    """(warps, 32, registers, 2) numbers of registers that hold two each."""
    words = together(registers, lanes)
    return words.view("u2").reshape(*words.shape, 2).view(TYPES[kind]).astype("f4")


def left_of_registers(a: list, kind: str, lanes: int) -> np.ndarray:
    left = np.empty((lanes // 32, 16, 16), "f4")
    left[:, LEFT_16[0], LEFT_16[1]] = halves(a, kind, lanes)
    return left


def product_16(sums: list, a: list, b: list, kind: str, lanes: int) -> list[np.ndarray]:
    """mma.m16n8k16 of 16-bit elements."""
    right = np.empty((lanes // 32, 16, 8), "f4")
    right[:, RIGHT_16[0], RIGHT_16[1]] = halves(b, kind, lanes)
    return _with_sums(sums, left_of_registers(a, kind, lanes) @ right, lanes)


def _with_sums(sums: list, product: np.ndarray, lanes: int) -> list[np.ndarray]:
    return apart(product[:, SUMS[0], SUMS[1]] + together(sums, lanes), lanes)


def product_tf32(sums: list, a: list, b: list, lanes: int) -> list[np.ndarray]:
    """mma.m16n8k8 of float32 elements, of which the tensor cores see 10 digits."""
    left, right = np.empty((lanes // 32, 16, 8), "f4"), np.empty((lanes // 32, 8, 8), "f4")
    a, b = ((together(each, lanes).view("u4") & np.uint32(0xFFFFE000)).view("f4") for each in (a, b))
    for register in range(4):
        left[:, GROUP + register % 2 * 8, THREAD + register // 2 * 4] = a[:, :, register]
    for register in range(2):
        right[:, THREAD + register * 4, GROUP] = b[:, :, register]
    return _with_sums(sums, left @ right, lanes)


def product_f64(sums: list, a: list, b: list, lanes: int) -> list[np.ndarray]:
    """mma.m16n8k16 of float64 elements, or k8, k4, or m8n8k4."""
    if len(a) == 1:
        left, right = by_warp(a[0], lanes).reshape(-1, 8, 4), by_warp(b[0], lanes).reshape(-1, 8, 4).swapaxes(1, 2)
        product = left @ right
        return [(by_warp(sums[n], lanes) + product[:, GROUP, THREAD * 2 + n]).reshape(-1) for n in range(2)]
    left, right = np.empty((lanes // 32, 16, 2 * len(a))), np.empty((lanes // 32, 2 * len(a), 8))
    for register in range(len(a)):
        left[:, GROUP + register % 2 * 8, THREAD + register // 2 * 4] = by_warp(a[register], lanes)
    for register in range(len(b)):
        right[:, THREAD + register * 4, GROUP] = by_warp(b[register], lanes)
    return _with_sums(sums, left @ right, lanes)


def load_matrices(memory, address, transposed: bool, mask: np.ndarray) -> list[np.ndarray]:
    """ldmatrix.x4: lane i names row i % 8 of matrix i / 8."""
    lanes = len(mask)
    rows = np.stack(memory.load("shared", address, 0, "u4", 4, mask), 1).view("u2").reshape(-1, 4, 8, 8)
    if transposed:
        rows = rows.swapaxes(2, 3)
    words = np.ascontiguousarray(rows).view("u4")  # (warps, matrix, row, 4)
    return [np.ascontiguousarray(words[:, matrix]).reshape(lanes) for matrix in range(4)]


def warpgroup_product(memory, sums: list, a, b, kind: str, transposed: bool, mask: np.ndarray) -> list[np.ndarray]:
    """wgmma.m64nNk16: every warp computes its 16 rows. ``a`` is four registers, or a matrix in shared memory."""
    lanes, columns = len(mask), len(sums) * 2
    if isinstance(a, list):
        left = left_of_registers(a, kind, lanes)
    else:
        warp = np.arange(lanes // 32) % 4
        left = _matrix(memory, a, 16 * warp[:, None] + np.arange(16), np.arange(16), False, kind, mask)
    every = np.broadcast_to(np.arange(columns), (lanes // 32, columns))
    right = _matrix(memory, b, every, np.arange(16), transposed, kind, mask)
    product = left @ right.swapaxes(1, 2)
    return [
        (by_warp(sums[n], lanes) + product[:, GROUP + n % 4 // 2 * 8, n // 4 * 8 + THREAD * 2 + n % 2]).reshape(-1)
        for n in range(len(sums))
    ]


def _matrix(memory, descriptor, rows: np.ndarray, steps: np.ndarray, transposed: bool, kind: str, mask) -> np.ndarray:
    """(warps, rows, steps) of a matrix in atoms of 64 columns with the 128-byte swizzle; ``transposed``: rows are there
    what columns are here.
    """
    words = np.where(mask, descriptor, 0).reshape(-1, 32)[:, 0].astype("i8")
    start, leading = (words & 0x3FFF) << 4, (words >> 16 & 0x3FFF) << 4
    row, column = (steps[None, None], rows[:, :, None]) if transposed else (rows[:, :, None], steps[None, None])
    offset = column // 64 * leading[:, None, None] + row // 8 * 1024 + row % 8 * 128 + column % 64 * 2
    address = start[:, None, None] + offset
    address ^= (address >> 7 & 7) << 4
    memory_bytes, first = memory._spaces["shared"]
    block = first.reshape(-1, 32)[:, 0]
    return memory_bytes.view("u2")[(address + block[:, None, None]) // 2].view(TYPES[kind]).astype("f4")
