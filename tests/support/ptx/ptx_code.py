"""Turns blocks of PTX into functions of Python, which compute an instruction for all lanes at once."""

from __future__ import annotations

import re
import struct
from collections.abc import Callable

import numpy as np

from support.ptx import ptx_arithmetic
from support.ptx import ptx_warps as warps
from support.ptx.ptx_memory import TAGS
from support.ptx.ptx_text import Block, Function, Instruction, Program

SIGNED = {"s": "i", "u": "u", "b": "u", "f": "f"}
COMPARE = {"eq": "==", "ne": "!=", "lt": "<", "le": "<=", "gt": ">", "ge": ">="}
COMPARE |= {"lo": "<", "ls": "<=", "hi": ">", "hs": ">="}
NEGATED = {"equ": "!=", "neu": "==", "ltu": ">=", "leu": ">", "gtu": "<=", "geu": "<"}
PLAIN = {"add": "+", "sub": "-", "and": "&", "or": "|", "xor": "^", "mul": "*"}


def dtype_of(kind: str) -> str:
    return "?" if kind == "pred" else f"{SIGNED[kind[0]]}{int(re.sub(chr(92) + 'D', '', kind)) // 8}"


HELPERS = {name: value for name, value in vars(ptx_arithmetic).items() if callable(value)} | {"np": np, "warps": warps}


class Writer:
    """Writes the function of one block."""

    def __init__(self, program: Program, function: Function) -> None:
        self._program, self._function = program, function
        self._numbers = {name: number for number, name in enumerate(function.registers)}
        self._constants: list[object] = []

    def compiled(self, block: Block) -> Callable[..., object]:
        """A function of the frame, its registers and the mask; it returns the last instruction's predicate."""
        lines = ["def run(f, R, M):", "  L = f.lanes"]
        for instruction in block.instructions:
            lines += [f"  {line}" for line in self._lines(instruction)]
        names = {**HELPERS, "K": self._constants}
        exec(compile("\n".join(lines), f"<{self._function.name[:30]}>", "exec"), names)
        return names["run"]

    # ---- operands

    def _constant(self, value: object) -> str:
        self._constants.append(value)
        return f"K[{len(self._constants) - 1}]"

    def _get(self, operand: str, want: str) -> str:
        """An expression of ``operand`` as numbers of dtype ``want``."""
        if operand in self._numbers:
            has, name = self._function.registers[operand], f"R[{self._numbers[operand]}]"
            if has == want:
                return name
            return f"{name}.view({want!r})" if has[1:] == want[1:] else f"{name}.astype({want!r})"
        if operand[0] == "%":
            return f"f.special[{operand!r}].astype({want!r})"
        if operand[:2] in ("0f", "0F", "0d", "0D") and len(operand) > 9:
            kind, size = ("f", 4) if operand[1] in "fF" else ("d", 8)
            value = struct.unpack(f">{kind}", bytes.fromhex(operand[2:]))[0]
            return self._constant(np.dtype(f"f{size}").type(value).astype(want))
        if re.fullmatch(r"-?(0x)?[0-9A-Fa-f]+U?", operand):
            value = int(operand.rstrip("U"), 0)
            if want == "?":
                return self._constant(np.bool_(value))
            size = int(want[1]) * 8
            return self._constant(np.array(value % (1 << size), f"u{want[1]}").view(want)[()])
        return f"{want and 'np.' + np.dtype(want).name}(f.address({operand!r}))"

    def _set(self, operand: str, value: str, has: str, mask: str = "M") -> str:
        """A statement that writes ``value``, numbers of dtype ``has``, to a register."""
        if operand == "_" or operand not in self._numbers:
            assert operand == "_", operand
            return value
        wants, number = self._function.registers[operand], self._numbers[operand]
        if wants != has:
            value = f"({value}).view({wants!r})" if wants[1:] == has[1:] else f"({value}).astype({wants!r})"
        return f"R[{number}] = merged({mask}, {value}, R[{number}])"

    @staticmethod
    def _list(operand: str) -> list[str]:
        return [one.strip() for one in operand.strip("{}()").split(",") if one.strip()]

    # ---- instructions

    def _lines(self, instruction: Instruction) -> list[str]:
        name, *parts = instruction.name.split(".")
        mask, lines = "M", []
        if instruction.guard is not None:
            predicate, negated = instruction.guard
            guard = f"{'~' * negated}{self._get(predicate, '?')}"
            if name in ("bra", "ret"):
                return [f"return {guard}"]
            lines, mask = [f"G = both(M, {guard}, L)", "if not G.any(): G = None", "if G is not None:"], "G"
        elif name in ("bra", "ret"):
            return []
        method = getattr(self, f"_{name}", None)
        body = method(parts, instruction.operands, mask) if method else self._computed(name, parts, instruction, mask)
        return lines + [f"  {line}" for line in body] if instruction.guard is not None else body

    def _computed(self, name: str, parts: list[str], instruction: Instruction, mask: str) -> list[str]:
        to, *operands = instruction.operands
        kind = dtype_of(parts[-1])
        if name in PLAIN and "wide" not in parts and "hi" not in parts:
            kind = kind.replace("i", "u")
            a, b = (self._get(one, kind) for one in operands)
            return [self._set(to, f"{a} {PLAIN[name]} {b}", kind, mask)]
        if name == "mul":
            a, b = (self._get(one, kind) for one in operands)
            if "hi" in parts:
                return [self._set(to, f"high_product({a}, {b})", kind, mask)]
            wide = f"{kind[0]}{2 * int(kind[1])}"
            return [self._set(to, f"{a}.astype({wide!r}) * {b}.astype({wide!r})", wide, mask)]
        if name in ("shl", "shr"):
            value, by = self._get(operands[0], kind), self._get(operands[1], "u4")
            return [self._set(to, f"shifted_{name[2]}({value}, {by})", kind, mask)]
        values = [self._get(one, kind) for one in operands]
        if name in ("min", "max") and parts[-1] == "f16x2":
            return [self._set(to, f"least_halves({', '.join(self._get(one, 'u4') for one in operands)})", "u4", mask)]
        functions = {
            "mad": "{} * {} + {}", "fma": "fused_down({}, {}, {})" if "rm" in parts else "fused({}, {}, {})",
            "min": "np.minimum({}, {})" if kind[0] != "f" or "NaN" in parts else "np.fmin({}, {})",
            "max": "np.maximum({}, {})" if kind[0] != "f" or "NaN" in parts else "np.fmax({}, {})",
            "neg": "-{}", "abs": "np.abs({})", "not": "~{}", "ex2": "power({})", "lg2": "logarithm({})",
            "rcp": "rough_reciprocal({})" if "approx" in parts and kind == "f8" else "(1 / {}).astype({}.dtype)",
            "div": "{} / {}" if kind[0] == "f" else "quotient({}, {})", "rem": "remainder({}, {})",
            "sqrt": "np.sqrt({})", "rsqrt": "1 / np.sqrt({})", "copysign": "np.copysign({1}, {0})",
        }  # fmt: skip
        if name not in functions:
            raise NotImplementedError(instruction.text)
        return [self._set(to, f"({functions[name].format(*values, *values)})", kind, mask)]

    def _mov(self, parts, operands, mask):
        to, source = operands
        kind = dtype_of(parts[0])
        if to[0] == "{":
            names = self._list(to)
            size = int(kind[1]) // len(names)
            sets = [self._set(one, f"P[{n}]", f"u{size}", mask) for n, one in enumerate(names) if one != "_"]
            return [f"P = unpacked({self._get(source, kind)}, {size})", *sets]
        if source[0] == "{":
            names = self._list(source)
            size = int(kind[1]) // len(names)
            return [
                self._set(
                    to,
                    f"packed([{', '.join(self._get(one, f'u{size}') for one in names)}], {size})",
                    f"u{kind[1]}",
                    mask,
                )
            ]
        return [self._set(to, self._get(source, kind), kind, mask)]

    def _setp(self, parts, operands, mask):
        to, a, b, *rest = operands
        compare, kind = parts[0], dtype_of(parts[-1])
        a, b = self._get(a, kind), self._get(b, kind)
        if compare in ("num", "nan"):
            value = f"(np.isnan({a}) | np.isnan({b}))"
            value = f"~{value}" if compare == "num" else value
        else:
            value = f"({a} {COMPARE[compare]} {b})" if compare in COMPARE else f"~({a} {NEGATED[compare]} {b})"
        if compare == "ne" and kind[0] == "f":
            value = f"({value} & ~np.isnan({a}) & ~np.isnan({b}))"
        if compare == "neu":
            value = f"({a} != {b})"
        if compare == "equ":
            value = f"~(({a} != {b}) & ~np.isnan({a}) & ~np.isnan({b}))"
        if rest:
            value = f"({value} {PLAIN[parts[1]]} {self._get(rest[0], '?')})"
        return [self._set(to, value, "?", mask)]

    def _selp(self, parts, operands, mask):
        to, a, b, p = operands
        kind = dtype_of(parts[0])
        return [self._set(to, f"np.where({self._get(p, '?')}, {self._get(a, kind)}, {self._get(b, kind)})", kind, mask)]

    def _cvt(self, parts, operands, mask):
        to, *sources = operands
        ends, begins = parts[-2], parts[-1]
        if ends in ("f16x2", "bf16x2"):
            values = ", ".join(self._get(one, "f4") for one in sources)
            return [self._set(to, f"pair({values}, {ends[:-2]!r})", "u4", mask)]
        if ends in warps.TYPES:
            return [self._set(to, f"rounded({self._get(sources[0], dtype_of(begins))}, {ends!r})", "u2", mask)]
        if begins in warps.TYPES:
            return [self._set(to, f"widened({self._get(sources[0], 'u2')}, {begins!r})", "f4", mask)]
        kind, has = dtype_of(ends), dtype_of(begins)
        value = self._get(sources[0], has)
        way = next((part for part in parts if part in ("rzi", "rni", "rmi", "rpi")), None)
        if kind[0] != "f" and has[0] == "f":
            return [self._set(to, f"to_integer({value}, {kind!r}, {way!r})", kind, mask)]
        if way:
            value = f"np.{ {'rzi': 'trunc', 'rni': 'rint', 'rmi': 'floor', 'rpi': 'ceil'}[way] }({value})"
        if "sat" in parts:
            value = f"np.clip(np.nan_to_num({value}), 0, 1)"
        return [self._set(to, f"({value}).astype({kind!r})", kind, mask)]

    def _cvta(self, parts, operands, mask):
        to, source = operands
        value, space = self._get(source, "u8"), parts[1] if parts[0] == "to" else parts[0]
        if space == "global":
            return [self._set(to, value, "u8", mask)]
        tag = self._constant(np.uint64(TAGS[space]))
        return [self._set(to, f"{value} & ~{tag}" if parts[0] == "to" else f"{value} | {tag}", "u8", mask)]

    def _prmt(self, parts, operands, mask):
        to, *rest = operands
        return [self._set(to, f"permuted({', '.join(self._get(one, 'u4') for one in rest)})", "u4", mask)]

    def _popc(self, parts, operands, mask):
        value = self._get(operands[1], dtype_of(parts[0]))
        return [self._set(operands[0], f"np.bitwise_count({value}).astype('u4')", "u4", mask)]

    def _bfi(self, parts, operands, mask):
        to, a, b, *rest = operands
        kind = dtype_of(parts[0])
        return [self._set(to, f"inserted({self._get(a, kind)}, {self._get(b, kind)}, {', '.join(rest)})", kind, mask)]

    def _place(self, operand: str) -> tuple[str, int]:
        base, _, offset = operand.strip("[]").partition("+")
        return base.strip(), int(offset or 0)

    def _ld(self, parts, operands, mask):
        to, place = operands
        base, offset = self._place(place)
        kind, space = (
            dtype_of(parts[-1]),
            parts[0] if parts[0] in ("global", "shared", "local", "param", "const") else "generic",
        )
        names, everyone = self._list(to), f"f.taking_part({mask})"
        if space == "param" and base not in self._numbers:
            found = f"P = f.parameter({base!r}, {offset}, {kind!r}, {len(names)})"
        elif space == "param":
            found = f"P = f.parameter_at({self._get(base, 'u8')}, {offset}, {kind!r}, {len(names)}, {everyone})"
        else:
            address = self._get(base, "u8")
            found = f"P = f.memory.load({space!r}, {address}, {offset}, {kind!r}, {len(names)}, {everyone})"
        return [found, *(self._set(one, f"P[{n}]", kind, mask) for n, one in enumerate(names))]

    def _st(self, parts, operands, mask):
        place, source = operands
        base, offset = self._place(place)
        kind, space = dtype_of(parts[-1]), parts[0] if parts[0] in ("global", "shared", "local", "param") else "generic"
        values = f"[{', '.join(self._get(one, kind) for one in self._list(source))}]"
        if space == "param":
            return [f"f.pass_on({base!r}, {offset}, {kind!r}, {values}, {mask})"]
        return [
            f"f.memory.store({space!r}, {self._get(base, 'u8')}, {offset}, {kind!r}, {values}, f.taking_part({mask}))"
        ]

    def _call(self, parts, operands, mask):
        returned = self._list(operands.pop(0)) if operands[0][0] == "(" else []
        name, *given = operands
        return [f"f.call({name!r}, {self._list(given[0]) if given else []!r}, {returned!r}, {mask})"]

    # ---- by warps

    def _shfl(self, parts, operands, mask):
        to, value, by, clamp, _ = operands
        values = ", ".join(self._get(one, "u4") for one in (value, by, clamp))
        return [self._set(to.partition("|")[0], f"warps.shuffle({parts[1]!r}, {values}, L)", "u4", mask)]

    def _vote(self, parts, operands, mask):
        to, value, _ = operands
        value = self._get(value, "?")
        return [
            self._set(
                to,
                f"warps.{'any_of' if parts[1] == 'any' else 'ballot'}({value}, L)",
                "?" if parts[1] == "any" else "u4",
                mask,
            )
        ]

    def _redux(self, parts, operands, mask):
        return [self._set(operands[0], f"warps.largest({self._get(operands[1], 'u4')}, L)", "u4", mask)]

    def _mma(self, parts, operands, mask):
        to, a, b, sums = map(self._list, operands)
        real = dtype_of(parts[-1])
        kind = {"f16": "u4", "bf16": "u4", "tf32": "f4", "f64": "f8"}[parts[-2]]
        a, b = ([self._get(one, kind) for one in each] for each in (a, b))
        function = {"tf32": "product_tf32", "f64": "product_f64"}.get(parts[-2], "product_16")
        named = f", {parts[-2]!r}" if function == "product_16" else ""
        given = f"[{', '.join(self._get(one, real) for one in sums)}], [{', '.join(a)}], [{', '.join(b)}]{named}, L"
        return [f"P = warps.{function}({given})", *(self._set(one, f"P[{n}]", real, mask) for n, one in enumerate(to))]

    def _ldmatrix(self, parts, operands, mask):
        to, (base, offset) = self._list(operands[0]), self._place(operands[1])
        address = f"{self._get(base, 'u4')} + K[{int(self._constant(np.uint32(offset))[2:-1])}]"
        found = f"P = warps.load_matrices(f.memory, {address}, {'trans' in parts}, f.taking_part({mask}))"
        return [found, *(self._set(one, f"P[{n}]", "u4", mask) for n, one in enumerate(to))]

    def _wgmma(self, parts, operands, mask):
        if parts[0] != "mma_async":
            return []
        sums, a, b, add, *rest = operands
        names = self._list(sums)
        given = f"[{', '.join(self._get(one, 'u4') for one in self._list(a))}]" if a[0] == "{" else self._get(a, "u8")
        before = ", ".join(self._get(one, "f4") for one in names)
        kept = f"[np.where({self._get(add, '?')}, one, np.float32(0)) for one in ({before},)]"
        told = f"{parts[-1]!r}, {rest[-1] == '1'}, f.taking_part({mask})"
        lines = [f"P = warps.warpgroup_product(f.memory, {kept}, {given}, {self._get(b, 'u8')}, {told})"]
        return [*lines, *(self._set(one, f"P[{n}].astype('f4')", "f4", mask) for n, one in enumerate(names))]

    # ---- what the machine does

    def _cp(self, parts, operands, mask):
        if parts[1] == "commit_group":
            return [f"f.machine.commit_copies({mask})"]
        if parts[1] == "wait_group":
            return [f"f.machine.wait_copies({int(operands[0])}, {mask})"]
        to, source, size, *read = operands
        (to, ahead), (source, behind) = self._place(to), self._place(source)
        read = self._get(read[0], "u4") if read else size
        places = f"{self._get(to, 'u4')} + np.uint32({ahead}), {self._get(source, 'u8')} + np.uint64({behind})"
        return [f"f.machine.copy({places}, {size}, {read}, {mask})"]

    def _bar(self, parts, operands, mask):
        if parts[0] == "warp":
            return []
        if parts[0] == "red":
            to, barrier, value = operands
            vote = f"(R, {self._numbers[to]}, {self._get(value, '?')})"
            return [f"return f.machine.arrive({barrier}, None, M, waits=True, vote={vote})"]
        number = self._get(operands[0], "u4")
        count = operands[1] if len(operands) > 1 else None
        return [f"return f.machine.arrive({number}, {count}, M, waits={parts[0] == 'sync'})"]

    def _mbarrier(self, parts, operands, mask):
        to, place, value = (None, *operands) if parts[0] == "init" else (*operands, "0")[:3]
        barrier, value = self._get(self._place(place)[0], "u4"), self._get(value, "u4")
        if parts[0] == "init":
            return [f"f.machine.begin_barrier({barrier}, {value}, {mask})"]
        if parts[0] == "arrive":
            return [f"f.machine.pass_barrier({barrier}, {mask})"]
        return [self._set(to, f"f.machine.has_passed({barrier}, {value}, {mask})", "?", mask)]

    def _fence(self, parts, operands, mask):
        return []

    _setmaxnreg = _membar = _fence
