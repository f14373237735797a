"""Tell ``a and b`` from ``if a:``, for which Python calls the same ``__bool__``."""

from __future__ import annotations

import dis
from functools import lru_cache
from types import CodeType


@lru_cache(maxsize=256)
def is_dropped_by_and(code: CodeType, offset: int) -> bool:
    """Whether the truth test at ``offset`` is that of ``a`` in a value ``a and b``, where ``b`` does not name ``a``.

    False for bytecode of an unknown form.
    """
    steps = [step for step in dis.get_instructions(code) if step.opname not in ("TO_BOOL", "EXTENDED_ARG")]
    at = sum(step.offset < offset for step in steps)
    match [step.opname for step in steps[at - 1 : at + 1]]:
        case [_, "JUMP_IF_FALSE_OR_POP"]:  # Python 3.11
            left = steps[at - 1]
        case ["COPY", "POP_JUMP_IF_FALSE"]:
            left = steps[at - 2]
        case _:
            return False
    right = {name for step in steps[at:] if step.offset < steps[at].argval for name in _names(step)}
    return right.isdisjoint(_names(left)[-1:])


def _names(step: dis.Instruction) -> tuple[object, ...]:
    """Return what an instruction loads. From Python 3.13 on, that may be two variables."""
    if "LOAD" not in step.opname:
        return ()
    return step.argval if isinstance(step.argval, tuple) else (step.argval,)
