"""The kernel that evaluates a condition: its text in C++, and the constants, tables and arrays that it reads."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from ...scoring.expressions.integers import MIN_OPERANDS
from ...scoring.expressions.tree import Node
from ...scoring.masking.base import Mask
from ...scoring.masking.condition import Condition
from .variant import Variant

FILL_MASK = "fill_mask.cu"
# The tree that holds for every pair.
ALWAYS = 1.0
# The 64-bit words in the record of each kind of operand; see ``Pair`` in fill_mask.cu.
RECORD_WORDS = {"table": 3, "array": 5, "within": 4}
_NAMES = {"and": "logical_and", "or": "logical_or", "not": "logical_not", "remainder": "remainder_of"}
_WARPS = 8


@dataclass(slots=True)
class MaskCode:
    """A C++ expression of ``at`` (see fill_mask.cu), and the nodes that it reads from ``words`` words, in order."""

    text: str = ""
    operands: list[Any] = field(default_factory=list)
    words: int = 0

    @property
    def variant(self) -> Variant:
        """The kernel. Conditions that differ only in their operands share it."""
        return Variant(FILL_MASK, "float32", 0, 0, 1, 1, _WARPS, shared_bytes=0, hook=(f"CONDITION={self.text}",))

    def add_operand(self, node: Node) -> int:
        """Append a constant, or a node with a record, and return the index of its first word."""
        index = self.words
        self.operands.append(node)
        self.words += RECORD_WORDS[node[0]] if isinstance(node, tuple) else 1
        return index


def tree_within_intervals(mask: Mask) -> Node:
    """Return the tree that selects pairs within the intervals of ``mask``."""
    return mask.node if isinstance(mask, Condition) else ALWAYS


def mask_code(node: Node) -> MaskCode:
    """Return the code of the tree of a condition."""
    code = MaskCode()
    code.text = "1" if node == ALWAYS else _text(node, code)
    return code


def _text(node: Node, code: MaskCode) -> str:
    """Return the C++ expression of ``node``, and add its operands to ``code``."""
    match node:
        case str():
            return f"at.{node}"
        case ("array", number):
            return f"at.array({code.add_operand(node)},{number})"
        case ("table", index, _):
            return f"at.entry({code.add_operand(node)},{_text(index, code)})"
        case ("within", _, *indices):
            return f"at.within({code.add_operand(node)},{','.join(_text(index, code) for index in indices)})"
        case (str() as name, argument, float() as number) if name in MIN_OPERANDS:
            # The compiler turns a division by a literal into a product, which is several times as fast.
            return f"{_NAMES.get(name, name)}({_text(argument, code)},{int(number)})"
        case (str() as name, *arguments):
            return f"{_NAMES.get(name, name)}({','.join(_text(argument, code) for argument in arguments)})"
    return f"at.constant({code.add_operand(node)})"
