"""Reads PTX, the text that NVRTC makes of a CUDA kernel, as far as our kernels and CuPy's use it."""

from __future__ import annotations

import re
from dataclasses import dataclass, field

SIZES = {"8": 1, "16": 2, "32": 4, "64": 8}
_VARIABLE = re.compile(r"\.align (\d+) \.(\w+)\s+([\w$]+)(?:\[(\d*)\])?(?:\s*=\s*(.*))?$", re.S)
_OPERAND = re.compile(r"\{[^}]*\}|\([^)]*\)|\[[^\]]*\]|[^\s,]+")
_GUARD = re.compile(r"@(!?)(%?[\w$]+)\s+")


@dataclass(slots=True)
class Instruction:
    name: str
    operands: list[str]
    guard: str | None  # the predicate without which it does nothing
    negated: bool
    text: str


@dataclass(slots=True)
class Function:
    name: str
    parameters: list[tuple[str, int]]
    returns: list[tuple[str, int]]
    is_kernel: bool
    max_threads: int
    registers: set[str] = field(default_factory=set)
    instructions: list[Instruction] = field(default_factory=list)
    labels: dict[str, int] = field(default_factory=dict)
    callees: set[str] = field(default_factory=set)
    local: dict[str, int] = field(default_factory=dict)  # bytes by name, also of the arguments of calls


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
    # Global tables of bytes, such as those of CUDA's sine, are only read.
    for space, rest in re.findall(r"^[ \t]*\.(shared|const|global(?=.* = \{\d))\s+([^;]*);", text, re.M):
        align, kind, name, count, value = _VARIABLE.match(rest).groups()
        if space != "shared":
            if kind == "b8":
                constants[name] = bytes(map(int, re.findall(r"\d+", value or ""))).ljust(size_of(kind, count), b"\0")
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
    return Function(
        found[2], parameters(found[3]), parameters(found[1]), ".entry" in head, int(bound[1]) if bound else 1024
    )


def _read_body(function: Function, body: str) -> None:
    """Read the statements of ``body``. Names that an inner scope declares are renamed."""
    scopes: list[dict[str, str]] = [{}]
    for number, statement in enumerate(re.split(r";|(?<=:)\n", body)):
        statement = " ".join(statement.split())
        while statement[:1] in ("{", "}"):
            if statement[0] == "{":
                scopes.append({})
            else:
                scopes.pop()
            statement = statement[1:].strip()
        if statement.endswith(":"):
            function.labels[statement[:-1]] = len(function.instructions)
        elif statement.startswith("."):
            _declare(function, scopes, statement, number)
        elif statement:
            function.instructions.append(instruction := _instruction(statement, scopes))
            if instruction.name.startswith("call"):
                function.callees.add(next(one for one in instruction.operands if one[0] != "("))
    function.instructions.append(_instruction("ret", scopes))


def _declare(function: Function, scopes: list[dict[str, str]], statement: str, number: int) -> None:
    if register := re.fullmatch(r"\.reg ?\.\w+ (.+)", statement):
        for name in register[1].replace(" ", "").split(","):
            if counted := re.fullmatch(r"(%\w+)<(\d+)>", name):
                function.registers.update(f"{counted[1]}{i}" for i in range(int(counted[2])))
            else:
                scopes[-1][name] = name if len(scopes) == 1 else f"{name}@{number}"
                function.registers.add(scopes[-1][name])
    elif variable := re.match(r"\.(?:local|param) (?:\.align \d+ )?\.(\w+) ([\w$]+)(?:\[(\d+)\])?", statement):
        kind, name, count = variable.groups()
        function.local[name] = max(size_of(kind, count), function.local.get(name, 0))


def _instruction(statement: str, scopes: list[dict[str, str]]) -> Instruction:
    def renamed(name: str) -> str:
        return next((scope[name] for scope in reversed(scopes) if name in scope), name)

    guard = _GUARD.match(statement)
    name, _, operands = statement[guard.end() if guard else 0 :].partition(" ")
    if len(scopes) > 1:
        operands = re.sub(r"%?[A-Za-z_$][\w$]*", lambda match: renamed(match[0]), operands)
    negated = bool(guard and guard[1])
    return Instruction(name, _OPERAND.findall(operands), guard and renamed(guard[2]), negated, statement)
