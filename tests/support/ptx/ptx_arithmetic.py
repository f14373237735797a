"""Instructions of one lane each, for arrays of lanes. Registers without a type are unsigned integers."""

from __future__ import annotations

import numpy as np

from support.ptx.ptx_warps import TYPES


def merged(mask, new, old):
    return new if mask is None else np.where(mask, new, old)


def both(mask, guard, lanes: int):
    """The lanes of ``mask`` where ``guard`` holds."""
    guard = np.broadcast_to(guard, lanes)
    return guard if mask is None else mask & guard


def fused(a, b, c):
    if a.dtype == np.float32:
        return (np.asarray(a, "f8") * b + c).astype("f4")
    return (np.asarray(a, np.longdouble) * b + c).astype("f8")


def fused_down(a, b, c):
    exact = np.asarray(a, "f8") * b + c
    found = exact.astype("f4")
    return np.where(found > exact, np.nextafter(found, np.float32(-np.inf)), found)


def power(x):
    found = np.exp2(np.asarray(x, "f8"))
    return np.where(found < 2.0**-126, 0, found).astype("f4")


def shifted_l(a, by):
    width = a.dtype.itemsize * 8
    return np.where(by < width, a << np.minimum(by, width - 1).astype(a.dtype), 0).astype(a.dtype)


def shifted_r(a, by):
    width = a.dtype.itemsize * 8
    shifted = a >> np.minimum(by, width - 1).astype(a.dtype)
    return shifted if a.dtype.kind == "i" else np.where(by < width, shifted, 0).astype(a.dtype)


def quotient(a, b):
    b = np.where(b == 0, 1, b).astype(a.dtype)
    return ((a - np.fmod(a, b)) // b).astype(a.dtype)


def remainder(a, b):
    return np.fmod(a, np.where(b == 0, 1, b).astype(a.dtype)).astype(a.dtype)


def high_product(a, b):
    width = a.dtype.itemsize * 8
    product = np.asarray(a).astype(object) * np.asarray(b).astype(object) >> width
    return np.asarray(product).astype(a.dtype)


def permuted(a, b, selector):
    """prmt.b32: each byte of the result is one of the eight of both words, or its sign."""
    words, selector = np.asarray(a, "u8") | np.asarray(b, "u8") << np.uint64(32), np.asarray(selector, "u8")
    found = np.uint64(0)
    for place in range(4):
        pick = selector >> np.uint64(4 * place)
        byte = words >> (pick & np.uint64(7)) * np.uint64(8) & np.uint64(255)
        if (pick & np.uint64(8)).any():
            byte = np.where(pick & np.uint64(8), (byte >> np.uint64(7)) * np.uint64(255), byte)
        found = found | byte << np.uint64(8 * place)
    return found.astype("u4")


def inserted(a, b, first, length):
    width = b.dtype.itemsize * 8
    mask = b.dtype.type((1 << int(length)) - 1 & (1 << width) - 1) << b.dtype.type(int(first))
    return (b & ~mask) | (a << b.dtype.type(int(first)) & mask)


def rounded(x, kind: str):
    """Bits of ``x`` as float16 or bfloat16."""
    return np.asarray(x).astype(TYPES[kind]).view("u2")


def widened(bits, kind: str):
    return np.asarray(bits, "u2").view(TYPES[kind]).astype("f4")


def pair(high, low, kind: str):
    return rounded(high, kind).astype("u4") << np.uint32(16) | rounded(low, kind)


def least_halves(a, b):
    found = np.minimum(*(np.array(one, "u4", ndmin=1).view("f2") for one in np.broadcast_arrays(a, b)))
    return found.view("u4")


def rough_reciprocal(x):
    """rcp.approx.ftz.f64: only the upper half of the result is set."""
    return ((1 / np.asarray(x, "f8")).view("u8") & np.uint64(0xFFFFFFFF00000000)).view("f8")


def unpacked(value, size: int) -> list:
    parts = np.atleast_1d(value).view(f"u{size}").reshape(-1, np.asarray(value).dtype.itemsize // size)
    return [parts[:, n] if np.ndim(value) else parts[0, n] for n in range(parts.shape[1])]


def packed(parts: list, size: int):
    kind = f"u{size * len(parts)}"
    found = np.asarray(parts[0]).astype(kind)
    for number, part in enumerate(parts[1:], 1):
        found = found | np.asarray(part).astype(kind) << np.dtype(kind).type(8 * size * number)
    return found


def to_integer(x, kind: str, way: str):
    x = np.asarray(x)
    x = {"rzi": np.trunc, "rni": np.rint, "rmi": np.floor, "rpi": np.ceil}[way](x)
    info = np.iinfo(kind)
    high, low = x >= float(info.max), x <= float(info.min)
    return np.where(high, info.max, np.where(low, info.min, np.nan_to_num(x))).astype(kind)


def logarithm(x):
    return np.log2(np.asarray(x, "f8")).astype("f4")
