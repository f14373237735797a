"""Carries out a PTX kernel on the CPU: all lanes of all thread blocks at once, with NumPy.

Each lane has its own place in the program. The lanes that are furthest behind go on first, so that they meet again
after a branch, and instructions of a warp wait until its lanes are together. With ``random``, some warps pause now and
then, and a missing barrier shows as a wrong result. Copies to shared memory arrive as late as the program allows.
"""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from support.ptx.ptx_code import Writer
from support.ptx.ptx_memory import Memory
from support.ptx.ptx_text import Function, Program, parse

# Where arrays may be, if that is not known.
ANYWHERE = ((1 << 16, 1 << 47),)
# Steps without any progress but asking for a barrier: a deadlock.
PATIENCE = 20_000
# Lanes that go through a kernel together: more would need much memory.
MAX_LANES = 8192


@functools.lru_cache(maxsize=64)
def program_of(text: str) -> Code:
    return Code(parse(text))


class Code:
    """A program, and the functions of Python that its blocks have become."""

    def __init__(self, program: Program) -> None:
        self.program = program
        self.local_bytes = sum(-(-size // 16) * 16 for one in program.functions.values() for size in one.local.values())
        self._writers = {name: Writer(program, function) for name, function in program.functions.items()}
        self._blocks: dict[tuple[str, int], Any] = {}

    def has_barrier(self, name: str | None) -> bool:
        """Whether all lanes of a thread block must call the function together."""
        blocks = () if name is None else self.program.functions[name].blocks
        return any(one.name in ("bar.sync", "bar.red.or.pred") for block in blocks for one in block.instructions)

    def block(self, function: Function, number: int) -> Any:
        if (function.name, number) not in self._blocks:
            self._blocks[function.name, number] = self._writers[function.name].compiled(function.blocks[number])
        return self._blocks[function.name, number]


@dataclass
class Copies:
    """Copies that some lanes have begun, and the group that each lane has put them in."""

    lanes: np.ndarray
    group: np.ndarray
    carry_out: Any


@dataclass
class Barriers:
    """Named barriers of all thread blocks, and lanes that wait at one."""

    arrived: np.ndarray
    at: np.ndarray  # of each lane: the barrier that it waits at, or -1
    votes: dict[int, Any] = field(default_factory=dict)


def launch(text: str, blocks: int, threads: int, shared_bytes: int, *arguments: bytes, **options: Any) -> None:
    """Run a grid of any size, in parts of at most ``MAX_LANES`` lanes. The arguments are those of ``Machine``."""
    step = MAX_LANES // max(32, threads)
    for first in range(0, blocks, step):
        count = min(step, blocks - first)
        Machine(text, count, threads, shared_bytes, *arguments, first_block=first, grid=blocks, **options).run()


class Machine:
    """Runs ``text``'s kernel ``entry`` for ``blocks`` thread blocks of ``threads`` threads."""

    def __init__(
        self, text: str, blocks: int, threads: int, shared_bytes: int, *arguments: bytes, entry: str = "attend",
        first_block: int = 0, grid: int | None = None, arrays: Sequence[tuple[int, int]] = ANYWHERE,
        backing_offset: int = 0, random: np.random.Generator | None = None,
    ) -> None:  # fmt: skip
        """``first_block`` is the number of the first thread block, of ``grid`` in all. Global addresses must lie in one
        of ``arrays``, each given by its start and end. The bytes of an address are ``backing_offset`` further on.
        """
        self.code = program_of(text)
        program = self.code.program
        self.entry = program.functions[entry]
        active_threads, threads = threads, -(-threads // 32) * 32
        self.lanes, self.threads, self.random = blocks * threads, threads, random
        constants, self.constant_at = b"", {}
        for name, value in program.constants.items():
            self.constant_at[name] = len(constants)
            constants += value + b"\0" * (-len(value) % 16)
        self.argument, self.argument_at = b"", {}
        for (name, _), value in zip(self.entry.parameters, arguments, strict=True):
            self.argument_at[name] = len(self.argument)
            self.argument += value + b"\0" * (-len(value) % 16)
        sizes = program.static_shared_bytes + shared_bytes, self.code.local_bytes
        self.memory = Memory(self.lanes, blocks, *sizes, self.argument, constants, arrays, backing_offset)
        lane = np.arange(self.lanes, dtype="u4")
        self.special = {
            "%tid.x": lane % threads,
            "%ctaid.x": lane // threads + np.uint32(first_block),
            "%laneid": lane % 32,
            "%ntid.x": np.full(self.lanes, active_threads, "u4"),
            "%nctaid.x": np.full(self.lanes, grid or blocks, "u4"),
        }
        self.every = np.ones(self.lanes, bool)
        self.block_of = lane // threads
        self.gone = lane % threads >= active_threads
        self.named = Barriers(np.zeros((blocks, 16), int), np.full(self.lanes, -1))
        self.asking = np.zeros(self.lanes, bool)  # for a barrier that was not passed
        self._sleep = np.zeros(self.lanes // 32, int)  # steps that a warp pauses
        self._copies: list[Copies] = []
        self._uncommitted: list[Copies] = []
        self._groups = np.zeros(self.lanes, int)
        self._phases: dict[tuple[int, int], list[int]] = {}

    def asleep(self) -> np.ndarray:
        """The lanes of warps that pause; sometimes half of the warps begin to."""
        if self.random is None:
            return ~self.every
        self._sleep -= 1
        if self.random.random() < 0.02:
            chosen = self.random.random(len(self._sleep)) < 0.5
            self._sleep[chosen] = self.random.integers(1, 300)
        return np.repeat(self._sleep > 0, 32)

    def run(self) -> None:
        with np.errstate(all="ignore"):
            Frame(self, self.entry, {}, 0).run(~self.gone)
        assert not self._uncommitted, "copies that nobody waits for"

    # ---- asynchronous copies

    def copy(self, to, source, size: int, read, mask) -> None:
        mask = self.every if mask is None else mask.copy()
        to, source, read = (np.broadcast_to(one, self.lanes) for one in (to, source, read))
        self.memory.check(source[mask & (read > 0)])
        self._uncommitted.append(
            Copies(mask, np.zeros(0), lambda lanes: self.memory.copy_words(to, source, size, read, lanes))
        )

    def commit_copies(self, mask) -> None:
        mask = self.every if mask is None else mask
        self._groups = self._groups + mask
        kept = []
        for one in self._uncommitted:
            now = one.lanes & mask
            if now.any():
                self._copies.append(Copies(now, self._groups.copy(), one.carry_out))
            if (rest := one.lanes & ~mask).any():
                kept.append(Copies(rest, one.group, one.carry_out))
        self._uncommitted = kept

    def wait_copies(self, left: int, mask) -> None:
        """All groups of each lane have arrived but for its last ``left``."""
        mask, kept = self.every if mask is None else mask, []
        for one in self._copies:
            now = one.lanes & mask & (one.group <= self._groups - left)
            if now.any():
                one.carry_out(now)
            if (rest := one.lanes & ~now).any():
                kept.append(Copies(rest, one.group, one.carry_out))
        self._copies = kept

    # ---- barriers

    def arrive(self, number, count: int | None, mask, *, waits: bool, vote=None) -> None:
        """Lanes arrive at named barriers; where enough have, those that wait go on."""
        mask = self.every if mask is None else mask
        number = np.broadcast_to(number, self.lanes).astype(int)
        if waits:
            self.named.at = np.where(mask, number, self.named.at)
        if vote is not None:
            registers, to, value = vote
            said = self.named.votes.setdefault(to, [registers, np.zeros(self.lanes, bool)])
            said[1] = np.where(mask, value, said[1])
        np.add.at(self.named.arrived, (self.block_of[mask], number[mask]), 1)
        for block, barrier in {*zip(self.block_of[mask].tolist(), number[mask].tolist(), strict=True)}:
            inside = self.block_of == block
            needed = int(count) if count is not None else int((inside & ~self.gone).sum())
            if self.named.arrived[block, barrier] >= needed:
                assert self.named.arrived[block, barrier] == needed, "more than were expected"
                self._release(inside & (self.named.at == barrier), block, barrier)

    def _release(self, lanes: np.ndarray, block: int, barrier: int) -> None:
        self.named.arrived[block, barrier] = 0
        self.named.at[lanes] = -1
        for to, (registers, said) in self.named.votes.items():
            registers[to] = np.where(lanes, said[lanes].any(), registers[to])

    def begin_barrier(self, address, count, mask) -> None:
        for key, wanted in self._barriers(address, count, mask):
            self._phases[key] = [int(wanted), int(wanted), 0]  # expected, missing, phase

    def pass_barrier(self, address, mask) -> None:
        self.asking[:] = False
        for key, _ in self._barriers(address, 0, mask):
            state = self._phases[key]
            state[1] -= 1
            if not state[1]:
                state[1], state[2] = state[0], state[2] ^ 1

    def _barriers(self, address, value, mask):
        mask = self.every if mask is None else mask
        address, value = np.broadcast_to(address, self.lanes), np.broadcast_to(value, self.lanes)
        for lane in np.flatnonzero(mask):
            yield (int(self.block_of[lane]), int(address[lane])), value[lane]

    def has_passed(self, address, parity, mask) -> np.ndarray:
        """Whether the phase of ``parity`` has ended: the barrier is in the other one."""
        found = np.zeros(self.lanes, bool)
        mask = self.every if mask is None else mask
        address, parity = np.broadcast_to(address, self.lanes), np.broadcast_to(parity, self.lanes)
        for lane in np.flatnonzero(mask):
            found[lane] = self._phases[int(self.block_of[lane]), int(address[lane])][2] != parity[lane]
        self.asking |= mask & ~found
        return found


class Frame:
    """A call of a function, by some lanes."""

    def __init__(self, machine: Machine, function: Function, given: dict[str, np.ndarray], local: int) -> None:
        self.machine, self.function, self.memory = machine, function, machine.memory
        self.lanes, self.every, self.special = machine.lanes, machine.every, machine.special
        self.taking_part = lambda mask: machine.every if mask is None else mask
        self._given, self._out = given, defaultdict[str, np.ndarray](lambda: np.zeros((self.lanes, 64), "u1"))
        self._local, self._end = {}, local
        for name, size in function.local.items():
            self._end = -(-self._end // 16) * 16
            self._local[name], self._end = self._end, self._end + size
        assert self._end <= machine.code.local_bytes, "a recursive call"
        garbage = {kind: _garbage(kind, self.lanes) for kind in set(function.registers.values())}
        self.registers = [garbage[kind] for kind in function.registers.values()]

    # ---- addresses and parameters

    def address(self, name: str) -> int:
        """That of a variable in its space; parameters of a call begin at 2^40."""
        program = self.machine.code.program
        if name in self._local:
            return self._local[name]
        if name in program.shared:
            return program.shared[name]
        if name in program.constants:
            return self.machine.constant_at[name]
        names = [each for each, _ in self.function.parameters]
        assert name in names, name
        return self.machine.argument_at.get(name, 1 << 40 | names.index(name) << 10)

    def parameter(self, name: str, offset: int, kind: str, count: int) -> list[Any]:
        """Numbers of a parameter, or of what a call returned."""
        if name in self.machine.argument_at:
            return list(np.frombuffer(self.machine.argument, kind, count, self.machine.argument_at[name] + offset))
        data = self._out[name] if name in self._out else self._given[name]
        size = np.dtype(kind).itemsize
        return [
            np.ascontiguousarray(data[:, at : at + size]).view(kind)[:, 0]
            for at in range(offset, offset + size * count, size)
        ]

    def parameter_at(self, address, offset: int, kind: str, count: int, mask) -> list[Any]:
        one = int(np.broadcast_to(address, self.lanes)[mask][0]) + offset
        if one < 1 << 40:
            return self.memory.load("param", address, offset, kind, count, mask)
        name, _ = self.function.parameters[one >> 10 & 0xFFFF]
        return self.parameter(name, one & 1023, kind, count)

    def pass_on(self, name: str, offset: int, kind: str, values: list[Any], mask) -> None:
        size = np.dtype(kind).itemsize
        for number, value in enumerate(values):
            column = np.ascontiguousarray(np.broadcast_to(value, self.lanes)).astype(kind).view("u1").reshape(-1, size)
            self._out[name][:, offset + number * size : offset + (number + 1) * size] = column

    def call(self, name: str, given: list[str], returned: list[str], mask) -> None:
        function = self.machine.code.program.functions[name]
        parameters = {to: self._out[one].copy() for (to, _), one in zip(function.parameters, given, strict=True)}
        frame = Frame(self.machine, function, parameters, self._end)
        frame.run(self.every if mask is None else mask)
        for (one, _), to in zip(function.returns, returned, strict=True):
            self._out[to] = frame._out[one]

    # ---- the course of the program

    def run(self, lanes: np.ndarray) -> None:
        """Until all of ``lanes`` have returned."""
        machine, place = self.machine, np.where(lanes, 0, -1)
        patience = PATIENCE
        while (place >= 0).any():
            ready = (place >= 0) & (machine.named.at < 0)
            if not ready.any():
                raise AssertionError(f"all lanes wait at barriers: a deadlock in {self.function.name}")
            if (ready & ~machine.asking).any():
                ready &= ~machine.asking
            else:
                machine.asking[:] = False
                patience -= 1
                assert patience, f"barriers that are never passed: a deadlock in {self.function.name}" + self.where(
                    place
                )
            following = self._next(place, ready & ~machine.asleep()) or self._next(place, ready)
            if following is None:
                raise AssertionError(
                    f"lanes wait for each other: a deadlock in {self.function.name}{self.where(place)}"
                )
            self._step(place, *following)

    def where(self, place: np.ndarray) -> str:
        """What every warp was about to do."""
        lines = []
        for number in np.unique(place[place >= 0]):
            block = self.function.blocks[number]
            text = "; ".join(one.text for one in block.instructions[:3])
            lines.append(f"warps {np.unique(np.flatnonzero(place == number) // 32)}: block {number}: {text}")
        return "\n".join(["", *lines])

    def _next(self, place: np.ndarray, ready: np.ndarray) -> tuple[int, np.ndarray] | None:
        """The block that is furthest behind, and the lanes that are there; of whole warps, if it needs them."""
        for number in np.unique(place[ready]):
            mask = ready & (place == number)
            block = self.function.blocks[number]
            if block.together:
                size = self.machine.threads if self.machine.code.has_barrier(block.calls) else 32
                missing = ((place >= 0) & ~mask).reshape(-1, size).any(1)
                mask = mask & ~np.repeat(missing, size)
            if mask.any():
                return int(number), mask
        return None

    def _step(self, place: np.ndarray, number: int, mask: np.ndarray) -> None:
        """Carry out a block and say where its lanes go on."""
        block = self.function.blocks[number]
        if not block.instructions:
            place[mask] = number + 1 if number + 1 < len(self.function.blocks) else -1
            return
        last = block.instructions[-1]
        found = self.machine.code.block(self.function, number)(self, self.registers, None if mask.all() else mask)
        if last.name.startswith("bra"):
            taken = mask if last.guard is None else mask & found
            place[mask] = number + 1
            place[taken] = self.function.labels[last.operands[0]]
        elif last.name == "ret":
            gone = mask if last.guard is None else mask & found
            place[mask] = number + 1
            place[gone] = -1
            if self.function is self.machine.entry:
                self.machine.gone |= gone
        else:
            place[mask] = number + 1


@functools.lru_cache(maxsize=64)
def _garbage(kind: str, lanes: int) -> np.ndarray:
    """What registers hold before they are written."""
    random = np.random.default_rng(7).integers(0, 256, lanes * 8, "u1")
    found = random[:lanes] % 2 == 1 if kind == "?" else random[: lanes * np.dtype(kind).itemsize].view(kind)
    found.flags.writeable = False
    return found
