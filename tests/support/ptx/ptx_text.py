"""Reads PTX, the text that NVRTC makes of a CUDA kernel, as far as our kernels and CuPy's use it."""

from __future__ import annotations

import re
from dataclasses import dataclass, field

KINDS = {"pred": "?", "b8": "u1", "b16": "u2", "b32": "u4", "b64": "u8", "f32": "f4", "f64": "f8"}
SIZES = {"8": 1, "16": 2, "32": 4, "64": 8}
# All lanes of a warp carry out these together.
TOGETHER = ("shfl.", "vote.", "redux.", "mma.", "ldmatrix.", "wgmma.", "bar.warp.sync", "call")
# After these a lane may have to wait, or go on elsewhere.
ENDS = ("bra", "ret", "bar.sync", "bar.red", "bar.arrive")
_VARIABLE = re.compile(r"\.align (\d+) \.(\w+)\s+([\w$]+)(?:\[(\d*)\])?(?:\s*=\s*(.*))?$", re.S)
_GUARD = re.compile(r"@(!?)(%?[\w$]+)\s+")


@dataclass(slots=True)
class Instruction:
    """``guard``: the predicate without which it does nothing, and whether that is negated."""

    name: str
    operands: list[str]
    guard: tuple[str, bool] | None
    text: str


@dataclass(slots=True)
class Block:
    """Instructions that follow each other; the last one may lead elsewhere."""

    instructions: list[Instruction] = field(default_factory=list)
    together: bool = False
    calls: str | None = None


@dataclass(slots=True)
class Function:
    name: str
    parameters: list[tuple[str, int]]
    returns: list[tuple[str, int]]
    max_threads: int
    registers: dict[str, str] = field(default_factory=dict)  # dtype by name
    blocks: list[Block] = field(default_factory=list)
    labels: dict[str, int] = field(default_factory=dict)
    local: dict[str, int] = field(default_factory=dict)  # bytes by name


@dataclass(slots=True)
class Program:
    functions: dict[str, Function]
    shared: dict[str, int]  # offsets
    constants: dict[str, bytes]
    static_shared_bytes: int  # the dynamic part begins here


def size_of(kind: str, count: str | None) -> int:
    return SIZES[re.sub(r"\D", "", kind)] * int(count or 1)


def parse(text: str) -> Program:
    """The functions and variables of a module."""
    text = re.sub(r"//[^\n]*", "", text).replace(".volatile.", ".")
    shared, constants, offset = {}, {}, 0
    functions = {}
    for head, body in _functions(text):
        function = _signature(head)
        _read_body(function, body)
        functions[function.name] = function
    for space, rest in re.findall(r"^\s*\.(shared|const)\s+([^;]*);", text, re.M):
        align, kind, name, count, value = _VARIABLE.match(rest).groups()
        if space == "const":
            constants[name] = bytes(int(x) for x in value.strip("{} \n").split(","))
            continue
        offset = -(-offset // int(align)) * int(align)
        shared[name], offset = offset, offset + size_of(kind, count)
    for align, name in re.findall(r"\.extern \.shared \.align (\d+) \.\w+ ([\w$]+)", text):
        shared[name] = offset = -(-offset // int(align)) * int(align)
    return Program(functions, shared, constants, offset)


def _functions(text: str):
    """Head and body of every function that has one."""
    for match in re.finditer(r"^(?:\.visible\s+)?\.(?:entry|func)\b", text, re.M):
        opening, ending = text.find("{", match.start()), text.find(";", match.start())
        if 0 <= ending < opening:
            continue  # a declaration
        depth, at = 1, opening + 1
        while depth:
            brace = re.compile(r"[{}]").search(text, at)
            depth, at = depth + (1 if brace[0] == "{" else -1), brace.end()
        yield text[match.start() : opening], text[opening + 1 : at - 1]


def _signature(head: str) -> Function:
    found = re.match(r"(?:\.visible\s+)?\.(?:entry|func)\s+(?:\((.*?)\)\s*)?([\w$]+)\s*(?:\((.*?)\))?", head, re.S)

    def parameters(text: str | None) -> list[tuple[str, int]]:
        text = re.sub(r"\.align\s+\d+|\.ptr|\.global", "", text or "")
        each = re.findall(r"\.param\s+\.(\w+)\s+([\w$]+)(?:\[(\d+)\])?", text)
        return [(name, size_of(kind, count)) for kind, name, count in each]

    bound = re.search(r"\.maxntid (\d+)", head)
    return Function(found[2], parameters(found[3]), parameters(found[1]), int(bound[1]) if bound else 1024)


def _read_body(function: Function, body: str) -> None:
    """Blocks of ``body``. Names that an inner scope declares are renamed."""
    scopes: list[dict[str, str]] = [{}]
    function.blocks.append(Block())
    for number, statement in enumerate(re.split(r";|(?<=:)\n", body)):
        statement = " ".join(statement.split())
        while statement[:1] in ("{", "}"):
            if statement[0] == "{":
                scopes.append({})
            else:
                scopes.pop()
            statement = statement[1:].strip()
        if label := re.fullmatch(r"(\$?[\w$]+):", statement):
            if function.blocks[-1].instructions:
                function.blocks.append(Block())
            function.labels[label[1]] = len(function.blocks) - 1
        elif statement.startswith("."):
            _declare(function, scopes, statement, number)
        elif statement:
            _add(function, _instruction(statement, scopes))


def _declare(function: Function, scopes: list[dict[str, str]], statement: str, number: int) -> None:
    if register := re.fullmatch(r"\.reg ?\.(\w+) (.+)", statement):
        kind = KINDS[re.sub(r"^[us](?=\d)", "b", register[1])]
        for name in register[2].replace(" ", "").split(","):
            if counted := re.fullmatch(r"(%\w+)<(\d+)>", name):
                function.registers |= {f"{counted[1]}{i}": kind for i in range(int(counted[2]))}
            else:
                own = name if len(scopes) == 1 else f"{name}@{number}"
                scopes[-1][name], function.registers[own] = own, kind
    elif variable := re.match(r"\.local\s+(?:\.align \d+ )?\.(\w+) ([\w$]+)(?:\[(\d+)\])?", statement):
        function.local[variable[2]] = size_of(variable[1], variable[3])


def _instruction(statement: str, scopes: list[dict[str, str]]) -> Instruction:
    def renamed(match: re.Match[str]) -> str:
        return next((scope[match[0]] for scope in reversed(scopes) if match[0] in scope), match[0])

    guard = _GUARD.match(statement)
    rest = statement[guard.end() :] if guard else statement
    name, _, operands = rest.partition(" ")
    operands = re.sub(r"%?[A-Za-z_$][\w$]*", renamed, operands)
    parts = re.findall(r"\{[^}]*\}|\([^)]*\)|\[[^\]]*\]|[^\s,]+", operands)
    named = None if guard is None else (renamed(re.match(r".*", guard[2])), guard[1] == "!")
    return Instruction(name, parts, named, statement)


def _add(function: Function, instruction: Instruction) -> None:
    block = function.blocks[-1]
    block.instructions.append(instruction)
    block.together |= instruction.name.startswith(TOGETHER)
    if instruction.name.startswith("call"):
        block.calls = next(one for one in instruction.operands if one[0] != "(")
    if instruction.name.startswith(ENDS):
        function.blocks.append(Block())
