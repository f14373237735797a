"""Folders are layers: no module imports from a room above its own, in no function either."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from graphlib import TopologicalSorter
from pathlib import Path

import cqsa_arrays

ROOT = Path(cqsa_arrays.__file__).parent
# From the lowest; rooms of one line know nothing of each other.
LAYERS = (
    ("version", "system"),
    ("scoring",),
    ("storage", "cover", "kernels"),
    ("skipping",),
    ("planner",),
    ("engine",),
    ("durable",),
    ("calls",),
    ("diagnostics", "plotting"),
    ("operations",),
    ("api", "biases", "distances", "distributed", "files", "formulas", "masks", "errors"),
    ("proof",),
    ("testing", "compat"),
    ("demo",),
    ("cli",),
    ("__main__",),
)
HEIGHT = {room: height for height, layer in enumerate(LAYERS) for room in layer}


def imports(path: Path) -> Iterator[tuple[str, int]]:
    """The rooms that a module imports from by relative names, with the lines."""
    package = path.relative_to(ROOT).parts[:-1]
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ImportFrom) and node.level:
            base = package[: len(package) - node.level + 1]
            full = (*base, *(node.module.split(".") if node.module else ()))
            for room in [full[0]] if full else [alias.name for alias in node.names]:
                yield room, node.lineno


def test_imports_point_downward() -> None:
    seen, wrong = set(), []
    for path in sorted(ROOT.rglob("*.py")):
        own = path.relative_to(ROOT).parts[0].removesuffix(".py")
        if own != "__init__":  # of the package: it names what is public
            for room, line in imports(path):
                seen.add((own, room))
                if room != own and HEIGHT[room] >= HEIGHT[own]:
                    wrong.append(f"{path.relative_to(ROOT)}:{line} imports {room}")
    assert not wrong, "\n".join(wrong)
    assert ("engine", "planner") in seen  # it looks at something


def without_annotation_imports(source: str) -> ast.Module:
    """A reduction and its problem name each other in annotations, which no running code follows."""
    module = ast.parse(source)
    module.body = [
        node for node in module.body if not (isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING")
    ]
    return module


def test_no_modules_import_each_other() -> None:
    paths = {path.relative_to(ROOT).with_suffix("").parts: path for path in ROOT.rglob("*.py")}
    graph = {module: set() for module in paths}
    for module, path in paths.items():
        for node in ast.walk(without_annotation_imports(path.read_text())):
            if isinstance(node, ast.ImportFrom) and node.level:
                base = (*module[: -node.level], *(node.module.split(".") if node.module else ()))
                for name in (alias.name for alias in node.names):
                    places = (*base, name), (*base, name, "__init__"), base, (*base, "__init__")
                    graph[module].add(next(place for place in places if place in paths))
    assert len(list(TopologicalSorter(graph).static_order())) == len(paths)
