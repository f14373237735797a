"""Assembles a parsed module for the interpreter: lays out its functions, variables and registers.

There is no recursion, so the registers, local variables and parameters of each function have fixed places.
"""

import graphlib
import re
from collections import defaultdict
from dataclasses import dataclass

import numpy as np

from support.ptx.ptx_instructions import CONSTANT, LOCAL, SCRATCH, Kind, Step, lower

SPECIAL = ("%tid.x", "%laneid", "%ctaid.x", "%ntid.x", "%nctaid.x")  # as in machine.h
_NAME = re.compile(r"[%\w$@]+")
_UNSUPPORTED = (Kind.UNSUPPORTED, 0, [])


@dataclass
class Kernel:
    start: int
    max_threads: int
    parameters: list  # the offset in constant memory and the size of each


class Code:
    """The arrays and sizes that machine.h's Launch needs. ``listing`` has a line for each instruction."""

    def __init__(self, program):
        assembler = _Assembler(program)
        self.kernels, self.constants, self.local_bytes = assembler.kernels, assembler.constants, assembler.local_bytes
        self.instructions, self.operands = np.array(assembler.instructions, "i8"), np.array(assembler.operands, "i8")
        self.literals = np.array(list(assembler.literals), "u8")
        self.registers = assembler.registers + len(self.literals)
        self.static_shared_bytes, self.listing = program.static_shared_bytes, "\n".join(assembler.listing)


class _Assembler:
    def __init__(self, program):
        self.instructions, self.operands, self.listing, self.literals, self.kernels = [], [], [], {}, {}
        self.constants, self.local_bytes, self.registers = bytearray(), 0, len(SPECIAL) + len(SCRATCH)
        self._functions, self._starts = program.functions, {}
        self._globals = program.shared | {name: self._constant(value) for name, value in program.constants.items()}
        self._addresses = {name: self._place_variables(one) for name, one in program.functions.items()}
        self._slots = {name: self._place_registers(one) for name, one in program.functions.items()}
        # Callees come first. Lanes in a call are then behind the others, which wait for them.
        callees = {name: one.callees & program.functions.keys() for name, one in program.functions.items()}
        for name in graphlib.TopologicalSorter(callees).static_order():
            self._assemble(program.functions[name])

    def _constant(self, value):
        address = CONSTANT + len(self.constants)
        self.constants += value + bytes(-len(value) % 16)
        return address

    def _place_variables(self, function):
        addresses, local = dict(self._globals), function.local | dict(function.returns)
        if function.is_kernel:
            addresses |= {name: self._constant(bytes(size)) for name, size in function.parameters}
        else:
            local |= dict(function.parameters)
        for name, size in local.items():
            addresses[name] = LOCAL + self.local_bytes
            self.local_bytes += size + -size % 16
        return addresses

    def _new_register(self):
        self.registers += 1
        return self.registers - 1

    def _place_registers(self, function):
        """Most registers live within one basic block. These share slots, so that a warp fits the processor's cache."""
        first, last, label_at, block = {}, {}, set(function.labels.values()), 0
        for index, instruction in enumerate(function.instructions):
            block += index in label_at
            to, *sources = instruction.operands or [""]
            overwrites = not (instruction.guard or to[:1] == "[" or instruction.name.startswith(("wgmma", "bar")))
            for names, defined in ((" ".join([*sources, instruction.guard or ""]), False), (to, overwrites)):
                for name in _NAME.findall(names):
                    if name in function.registers:
                        first.setdefault(name, (index, block if defined else None))
                        last[name] = index, block
        slots = {name: slot for slot, name in enumerate((*SPECIAL, *SCRATCH))} | {"%return": self._new_register()}
        free, ending, released = [], defaultdict(list), 0
        for name, (start, block) in first.items():
            if block != last[name][1]:
                slots[name] = self._new_register()
                continue
            for index in range(released, start):
                free += ending.pop(index, ())
            slots[name], released = free.pop() if free else self._new_register(), start
            ending[last[name][0]].append(slots[name])
        return slots

    def _slot(self, function, operand):
        """The register of an operand. Numbers and addresses get registers too."""
        slots, addresses = self._slots[function.name], self._addresses[function.name]
        if operand not in slots:
            value = (
                addresses[operand] if operand in addresses else int(re.sub("^0[fFdD]", "0x", operand).rstrip("U"), 0)
            )
            slots[operand] = self.literals.setdefault(value % (1 << 64), self.registers + len(self.literals))
        return slots[operand]

    def _assemble(self, function):
        self._starts[function.name], starts, branches = len(self.instructions), [], []
        for instruction in function.instructions:
            starts.append(len(self.instructions))
            if instruction.name in ("bra", "bra.uni"):
                branches.append((len(self.operands), function.labels[instruction.operands[0]]))
            guard = self._slot(function, instruction.guard) if instruction.guard else -1
            for kind, address, operands in self._encode(function, instruction):
                self.instructions.append((kind, address, guard, instruction.negated, len(self.operands)))
                self.operands += operands
                self.listing.append(instruction.text)
        for position, target in branches:
            self.operands[position] = starts[target]
        if function.is_kernel:
            parameters = [(self._addresses[function.name][name] - CONSTANT, size) for name, size in function.parameters]
            self.kernels[function.name] = Kernel(starts[0], function.max_threads, parameters)

    def _encode(self, function, instruction):
        try:
            return [
                (kind, address, [self._slot(function, one) if isinstance(one, str) else one for one in operands])
                for kind, address, operands in self._steps(function, instruction)
            ]
        except (LookupError, ValueError):  # an error only if a thread gets there
            return [_UNSUPPORTED]

    def _steps(self, function, instruction):
        match instruction.name.removesuffix(".uni"):
            case "bra":
                return [Step(Kind.BRANCH, 0, [0])]
            case "ret":
                return [Step(Kind.EXIT if function.is_kernel else Kind.RETURN, 0, ["%return"])]
            case "call":
                return self._call(function, instruction.operands)
        return lower(instruction)

    def _call(self, caller, operands):
        results, name, *arguments = operands if operands[0][0] == "(" else ["()", *operands]
        callee, ours, theirs = self._functions[name], self._addresses[caller.name], self._addresses[name]
        passed = zip(callee.parameters, _NAME.findall("".join(arguments)), strict=True)
        returned = zip(callee.returns, _NAME.findall(results), strict=True)
        return_to = len(self.instructions) + len(callee.parameters) + 2
        return [
            *(Step.operate("copy_parameter", theirs[to], ours[source], size) for (to, size), source in passed),
            Step.compute("mov", self._slots[name]["%return"], str(return_to)),
            Step(Kind.BRANCH, 0, [self._starts[name]]),
            *(Step.operate("copy_parameter", ours[to], theirs[source], size) for (source, size), to in returned),
        ]
