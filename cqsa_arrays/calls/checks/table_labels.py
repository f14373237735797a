"""Refuse a formula that looks up a table whose labels contradict those of the inputs."""

from __future__ import annotations

from ...scoring.expressions.tree import Node, walk
from ...storage.arguments.matching import compare_parameters
from ...storage.arguments.parameter_labels import Parameter
from ..request import Request

_PARTNERS = {"batch": "qb", "head": "qh", "query": "qn", "key": "kn"}


def labelled_tables(node: Node, argument: str) -> list[Parameter]:
    """Return the tables with labels that a tree indexes by an axis of the inputs."""
    # Tables are equal if their numbers are, so ``nodes_of`` would drop some labels.
    entries = [part for part in walk(node) if isinstance(part, tuple) and part[0] == "table"]
    parameters = {
        (index, id(table)): Parameter(f"{argument}, table[{index}]", table.axes, (_PARTNERS[index],))
        for _, index, table in entries
        if table.axes and index in _PARTNERS
    }
    return list(parameters.values())


def check_table_labels(request: Request, node: Node, argument: str) -> None:
    """Raise ArgumentError if a table of the mask or score ``argument`` has labels that contradict the inputs."""
    parameters = labelled_tables(node, argument) if request.needs_matching else []
    if parameters:
        compare_parameters(parameters, request.opened_qkv(), request.layout)
