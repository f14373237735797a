"""Compares the outlines of a call in docs/design/index.md with the stacks of a real call."""

import re
import sys
from pathlib import Path
from typing import NamedTuple

import h5py
import numpy as np

import cqsa_arrays as cqsa
from cqsa_arrays.system.caches import clear_plan_caches

PAGE = Path(__file__).parents[2] / "docs/design/index.md"
PACKAGE = Path(cqsa.__file__).parent
_LINE = re.compile(r"(?P<indent> *)(?P<name>\[.*?\]|\S+) +(?P<file>\S+)")


class Function(NamedTuple):
    """A qualified name, and a path in the package. A name in brackets stands for compiled code, which has no frame."""

    name: str
    file: str


def outline(heading):
    """Return a chain for each line of the outline under ``heading``: the function's callers, and then itself."""
    section = PAGE.read_text(encoding="utf-8").split(f"### {heading}\n")[1]
    block = re.search(r"^```text\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)[1]
    chains = []
    chain = ()
    for line in map(_LINE.match, block.splitlines()):
        depth = len(line["indent"]) // 2
        chain = (*chain[:depth], Function(line["name"], line["file"]))
        chains.append(chain)
    return chains


def trace_attention(folder, device, *, durable=False):
    """Run attention from file to file, and return all stacks of this thread, each with its outermost function first."""
    with h5py.File(folder / "x.h5", "w") as file:
        file["x"] = np.random.default_rng(0).standard_normal((200, 16), "float32")
    x = f"{folder / 'x.h5'}:/x"
    options = cqsa.Options(threads=1, durable=durable, overwrite=True, sync=False)

    def call():
        cqsa.attention(x, x, x, device=device, out=folder / f"durable-{durable}.h5", options=options)

    call()  # tracing the imports and the compilation would be slow
    clear_plan_caches()
    return stacks_of(call)


def stacks_of(call):
    """Return all stacks of this thread during ``call()``."""
    stacks = set()

    def record(frame, event, argument):
        if event == "call" and frame.f_code.co_filename.startswith(str(PACKAGE)):
            stacks.add(_stack(frame))

    previous = sys.getprofile()
    sys.setprofile(record)
    try:
        call()
    finally:
        sys.setprofile(previous)
    return stacks


def _stack(frame):
    functions = []
    while frame is not None:
        path = frame.f_code.co_filename
        if path.startswith(str(PACKAGE)):
            file = path.removeprefix(str(PACKAGE)).replace("\\", "/").lstrip("/")
            functions.append(Function(frame.f_code.co_qualname, file))
        frame = frame.f_back
    return tuple(reversed(functions))


def wrong_lines(chains, stacks):
    """Return the functions that no stack reaches through their callers, and compiled code whose source is missing."""
    wrong = []
    for chain in chains:
        function = chain[-1]
        if function.name.startswith("["):
            is_right = (PACKAGE / function.file).exists()
        else:
            is_right = any(_has_in_order(stack, chain) for stack in stacks)
        if not is_right:
            wrong.append(function)
    return wrong


def _has_in_order(stack, chain):
    remaining = iter(stack)
    return all(function in remaining for function in chain)
