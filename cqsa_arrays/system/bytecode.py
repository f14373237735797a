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
    index = sum(step.offset < offset for step in steps)  # the index of the jump that tests ``a``
    match [step.opname for step in steps[index - 1 : index + 1]]:
        case [_, "JUMP_IF_FALSE_OR_POP"]:  # Python 3.11
            left_operand = steps[index - 1]
        case ["COPY", "POP_JUMP_IF_FALSE"]:
            left_operand = steps[index - 2]
        case _:
            return False
    # The instructions of ``b`` are those that the jump skips.
    jump_target = steps[index].argval
    right_names = {name for step in steps[index:] if step.offset < jump_target for name in _names(step)}
    return right_names.isdisjoint(_names(left_operand)[-1:])


def _names(step: dis.Instruction) -> tuple[object, ...]:
    """Return what an instruction loads. From Python 3.13 on, that may be two variables."""
    if "LOAD" not in step.opname:
        return ()
    return step.argval if isinstance(step.argval, tuple) else (step.argval,)
