"""Translates an instruction of PTX into steps of the interpreter, whose functions are in the C headers."""

import enum
import functools
import re
from typing import NamedTuple

from support.ptx.ptx_library import function_address

SHARED, LOCAL, CONSTANT = (space << 60 for space in (1, 2, 3))  # as in machine.h
SCRATCH = DISCARD, TEMPORARY = "_", "%temporary"
Kind = enum.IntEnum("Kind", "COMPUTE OPERATE BRANCH RETURN EXIT UNSUPPORTED", start=0)

_ANY_WIDTH = {"add", "sub", "mul", "mad", "neg", "and", "or", "xor", "not", "shl", "bfi", "prmt"}
_DEFAULT_MODIFIERS = {"rn", "lo", "ftz", "approx", "full"}
# The interpreter's comparison, whether the operands are swapped, and whether the result is negated.
_COMPARISONS = {
    "eq": ("eq", 0, 0), "ne": ("ne", 0, 0), "lt": ("lt", 0, 0), "le": ("le", 0, 0), "gt": ("lt", 1, 0),
    "ge": ("le", 1, 0), "equ": ("ne", 0, 1), "neu": ("eq", 0, 1), "ltu": ("le", 1, 1), "leu": ("lt", 1, 1),
    "gtu": ("le", 0, 1), "geu": ("lt", 0, 1), "nan": ("nan", 0, 0), "num": ("nan", 0, 1),
}  # fmt: skip
_INTEGER_COMPARISONS = {"ne": "neu", "lo": "lt", "ls": "le", "hi": "gt", "hs": "ge"}
_BITS_OF_ONE = {"f16": "0x3C00", "bf16": "0x3F80", "f32": "0x3F800000"}


class Step(NamedTuple):
    """An operand that is a string becomes a register. An integer reaches the function as it is."""

    kind: Kind
    function: int
    operands: list

    @classmethod
    def compute(cls, name, to, a, b="0", c="0", d="0"):
        return cls(Kind.COMPUTE, function_address(name), (to, a, b, c, d))

    @classmethod
    def operate(cls, name, *operands):
        return cls(Kind.OPERATE, function_address(name), operands)


compute, operate = Step.compute, Step.operate


def lower(instruction):
    """Return the steps. Raises LookupError or ValueError for what the interpreter lacks."""
    name, *parts = instruction.name.split(".")
    if name in _LOWERINGS:
        return _LOWERINGS[name](parts, *instruction.operands)
    return [compute(_arithmetic(name, *parts), *instruction.operands)]


def _type(name, parts=()):
    if name == "f32" and "ftz" in parts:
        return "ftz"
    return f"u{name[1:]}" if name[0] == "b" and name[1] != "f" else name


def _is_integer(kind):
    return kind[0] in "sup"


def _vector(operand):
    return operand.strip("{}").replace(",", " ").split()


def _address(operand, parts):
    base, _, offset = operand.strip("[]").partition("+")
    return base.strip(), int(offset or 0), "shared" in parts


@functools.cache
def _arithmetic(name, *parts):
    kind, modifiers = _type(parts[-1], parts), [part for part in parts[:-1] if part not in _DEFAULT_MODIFIERS]
    if name == "selp":
        return name
    if name in _ANY_WIDTH and _is_integer(kind) and not modifiers:
        return f"{name}_int"
    if (name, parts[0], kind) == ("rcp", "approx", "f64"):
        return "rcp_approx_f64"
    return "_".join([name, *modifiers, kind])


def _mov(parts, to, source):
    if to[0] == "{":
        width = int(parts[0][1:]) // len(_vector(to))
        yield from (compute("shr_u64", one, source, str(n * width)) for n, one in enumerate(_vector(to)))
    elif source[0] == "{":
        first, *others = _vector(source)
        width = int(parts[0][1:]) // (1 + len(others))
        for n, one in enumerate(others, 1):
            yield compute("bfi_int", to, one, first if n == 1 else to, str(n * width), str(width))
    else:
        yield compute("mov", to, source)


def _setp(parts, to, a, b, other=None):
    kind = _type(parts[-1], parts)
    name, swapped, negated = _COMPARISONS[
        _INTEGER_COMPARISONS.get(parts[0], parts[0]) if _is_integer(kind) else parts[0]
    ]
    yield compute(f"{name}_{kind}", TEMPORARY if other else to, *((b, a) if swapped else (a, b)), d=str(negated))
    if other:
        yield compute(f"{parts[1]}_int", to, TEMPORARY, other)


def _set(parts, to, a, b):
    """A comparison whose result is a number: 1 of a floating-point type, or 0."""
    yield from _setp(parts, TEMPORARY, a, b)
    yield compute("selp", to, _BITS_OF_ONE[parts[-2]], "0", TEMPORARY)


def _cvt(parts, to, *sources):
    """Every conversion goes by way of a 64-bit integer or a float64."""
    target, origin = (_type(part, parts) for part in parts[-2:])
    modifiers = [part for part in parts[:-2] if part not in _DEFAULT_MODIFIERS]
    if target.endswith("x2"):
        yield compute("_".join(["pack", *modifiers, target]), to, *sources)
        return
    yield compute(f"widen_{origin}", to, *sources)
    if not _is_integer(origin):
        names = [*(f"{modifier}_f64" for modifier in modifiers), f"narrow_{target}"]
    elif modifiers:
        raise ValueError(modifiers)
    elif _is_integer(target):
        names = [f"widen_{target}"] if int(target[1:]) < 32 else []  # the register may be wider than the type
    elif target.endswith("16"):
        names = [f"{origin[0]}64_to_f64", f"narrow_{target}"]
    else:
        names = [f"{origin[0]}64_to_{target}"]
    yield from (compute(name, to, to) for name in names)


def _cvta(parts, to, source):
    """Addresses of all spaces but shared memory are generic from the start."""
    offset = SHARED if "shared" in parts else 0
    yield compute("sub_int" if parts[0] == "to" else "add_int", to, source, str(offset))


def _ld(parts, to, address):
    kind = parts[-1] if parts[-1][0] == "s" else f"u{parts[-1][1:]}"
    yield operate(f"ld_{kind}", *_address(address, parts), len(_vector(to)), *_vector(to))


def _st(parts, address, source):
    yield operate(f"st_u{parts[-1][1:]}", *_address(address, parts), len(_vector(source)), *_vector(source))


def _atom(parts, to, address, number):
    yield operate(f"atom_{parts[-2]}_{parts[-1]}", *_address(address, parts), to, number)


def _cp(parts, *operands):
    if parts[1] in ("ca", "cg"):
        to, source, size = operands[:3]
        yield operate("cp_async", *_address(to, parts), *_address(source, ()), int(size), operands[-1])
    elif parts[1:4] == ["bulk", "tensor", "3d"]:
        to, tensor, barrier = operands
        tensor_map, *coordinates = re.findall(r"[%\w]+", tensor)
        addresses = *_address(barrier, ["shared"]), *_address(to, ["shared"]), *_address(tensor_map, ())
        yield operate("copy_tensor", *addresses, *coordinates)
    else:
        yield operate(f"cp_{parts[1]}", *map(int, operands))


def _bar(parts, *operands):
    match parts, operands:
        case ["warp", "sync"], [members]:
            yield operate("converge", members)
        case ["red", "or", "pred"], [to, barrier, *threads, vote]:
            yield operate("bar_arrive", barrier, *(threads or ["0"]), vote, True)
            yield operate("bar_wait", barrier, to)
        case ["sync"], [barrier, *threads]:
            yield operate("bar_arrive", barrier, *(threads or ["0"]), "0", True)
            yield operate("bar_wait", barrier, DISCARD)
        case ["arrive"], [barrier, threads]:
            yield operate("bar_arrive", barrier, threads, "0", False)
        case _:
            raise ValueError(parts)


def _mbarrier(parts, *operands):
    match parts[0], operands:
        case "init", [address, count]:
            yield operate("mbarrier_init", *_address(address, parts), count)
        case "arrive", ["_", address, *expected_bytes]:
            yield operate("mbarrier_arrive", *_address(address, parts), *(expected_bytes or ["0"]))
        case "try_wait", [to, address, parity]:  # it never times out
            yield operate("mbarrier_wait", *_address(address, parts), parity)
            yield compute("mov", to, "1")
        case _:
            raise ValueError(parts)


def _together(name, *operands, members="-1"):
    return operate("converge", members), operate(name, *operands)


def _shfl(parts, results, value, b, c, members):
    to, _, in_range = results.partition("|")
    return _together(f"shfl_{parts[1]}", to, value, b, c, in_range or DISCARD, members=members)


def _vote(parts, to, value, members):
    return _together(f"vote_{parts[1]}", to, value, members=members)


def _redux(parts, to, value, members):
    return _together(f"redux_{parts[1]}_{parts[2]}", to, value, members=members)


def _ldmatrix(parts, to, address):
    return _together("ldmatrix", *_address(address, parts), "trans" in parts, len(_vector(to)), *_vector(to))


def _mma(parts, *operands):
    d, a, b, c = map(_vector, operands)
    return _together(f"mma_{parts[-2]}", len(d) // 2, len(b), *d, *a, *b, *c)


def _wgmma(parts, *operands):
    if parts[0] != "mma_async":
        return [operate("converge", "-1")]
    d, a, b, accumulate = map(_vector, operands[:4])
    return _together("wgmma", parts[-1] == "bf16", operands[-1] == "1", len(d) // 4, len(a), *accumulate, *b, *a, *d)


_LOWERINGS = {
    function.__name__[1:]: function
    for function in (
        _mov,
        _set,
        _setp,
        _cvt,
        _cvta,
        _ld,
        _st,
        _atom,
        _cp,
        _bar,
        _mbarrier,
        _shfl,
        _vote,
        _redux,
        _ldmatrix,
        _mma,
        _wgmma,
    )
} | dict.fromkeys(["fence", "membar", "setmaxnreg"], lambda *_: ())
