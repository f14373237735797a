"""Folders are layers: no module imports from a folder above its own, in no function either."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from graphlib import TopologicalSorter
from importlib.util import resolve_name
from pathlib import Path

import pytest

import cqsa_arrays

ROOT = Path(cqsa_arrays.__file__).parent
# From the lowest; folders of one line know nothing of each other.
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
    ("api", "biases", "distances", "distributed", "division", "files", "formulas", "grids", "masks", "errors"),
    ("verification",),
    ("testing",),
    ("demo",),
    ("cli",),
    ("__main__",),
)
HEIGHT = {folder: height for height, layer in enumerate(LAYERS) for folder in layer}


def imports(path: Path) -> Iterator[tuple[str, int]]:
    """The folders that a module imports from by relative names, with the lines."""
    package = path.relative_to(ROOT).parts[:-1]
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.ImportFrom) and node.level:
            base = package[: len(package) - node.level + 1]
            full = (*base, *(node.module.split(".") if node.module else ()))
            for folder in [full[0]] if full else [alias.name for alias in node.names]:
                yield folder, node.lineno


def test_imports_point_downward() -> None:
    seen, wrong = set(), []
    for path in sorted(ROOT.rglob("*.py")):
        own = path.relative_to(ROOT).parts[0].removesuffix(".py")
        if own != "__init__":  # of the package: it names what is public
            for folder, line in imports(path):
                seen.add((own, folder))
                if folder != own and HEIGHT[folder] >= HEIGHT[own]:
                    wrong.append(f"{path.relative_to(ROOT)}:{line} imports {folder}")
    assert not wrong, "\n".join(wrong)
    assert ("engine", "planner") in seen  # it looks at something


def is_for_checkers(node: ast.stmt) -> bool:
    """With an ``else``, the statement declares lazy modules."""
    return isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"


def test_lazy_modules_are_those_that_checkers_see() -> None:
    checked = 0
    for path in sorted(ROOT.rglob("*.py")):
        package = ".".join(path.relative_to(ROOT.parent).parts[:-1])
        for block in filter(is_for_checkers, ast.parse(path.read_text(encoding="utf-8")).body):
            declared = {}
            for node in block.body:
                origin = "." * node.level + (node.module or "") if isinstance(node, ast.ImportFrom) else ""
                prefix = resolve_name(origin, package) + "." if origin else ""
                declared |= {alias.asname or alias.name: prefix + alias.name for alias in getattr(node, "names", ())}
            for node in block.orelse:
                if ast.unparse(node.value).startswith("LazyModule("):
                    assert declared[node.targets[0].id] == resolve_name(node.value.args[0].value, package), path
                    checked += 1
    assert checked > 20


def test_no_module_of_ours_is_loaded_by_a_fixed_text() -> None:
    """No editor could follow it. ``LazyModule`` has the import statement beside it."""
    by_text = re.compile(r"""preload\(f?"(cqsa_arrays|\{__package__\})[\w.]*"\)""")
    assert [path.name for path in ROOT.rglob("*.py") if by_text.search(path.read_text(encoding="utf-8"))] == []


# A problem holds its reduction, whose methods take that problem. Annotations name it before it can be imported.
FORWARD_REFERENCES = {
    ("planner.protocols", "planner.problem"),
    ("planner.protocols", "planner.reduction"),
    ("planner.reduction", "planner.problem"),
}


def import_graph(nodes_of=ast.walk) -> dict[str, set[str]]:
    """The modules that each module imports. By default: at its top, in functions, lazily, or only for annotations."""
    paths = {path.relative_to(ROOT).with_suffix("").parts: path for path in ROOT.rglob("*.py")}
    graph = {}
    for module, path in paths.items():
        imported = set()
        for node in nodes_of(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.ImportFrom) and node.level:
                base = (*module[: -node.level], *(node.module.split(".") if node.module else ()))
                for name in (alias.name for alias in node.names):
                    places = (*base, name), (*base, name, "__init__"), base, (*base, "__init__")
                    imported.add(".".join(next(place for place in places if place in paths)))
        graph[".".join(module)] = imported
    return graph


def test_no_modules_import_each_other() -> None:
    graph = import_graph()
    for module, imported in FORWARD_REFERENCES:
        graph[module].remove(imported)
    TopologicalSorter(graph).prepare()  # raises CycleError, which lists the modules of a cycle


@pytest.mark.parametrize(
    ("package", "known_pair"),
    [
        ("storage", ("storage.h5.chunked", "storage.base.dtypes")),
        ("skipping", ("skipping.search.boxes", "skipping.sort.clouds")),
        ("verification", ("verification.api", "verification.reports.tolerance")),
    ],
    ids=["storage", "skipping", "verification"],
)
def test_subfolders_are_layers_in_the_order_of_the_map(package: str, known_pair: tuple[str, str]) -> None:
    from_the_top = ["", *(folder[1] for folder in mapped_folders() if folder[0] == package and folder[1:])]
    depths = {}
    graph = import_graph()
    for module in graph:
        top, *folders, _ = ["", module] if "." not in module else module.split(".")
        if top == package:
            depths[module] = from_the_top.index("".join(folders))
    if package == "skipping":
        depths["skipping.errors"] = len(from_the_top)  # every layer may raise them
    pairs = [(module, imported) for module in depths for imported in graph[module] if imported in depths]
    assert [(module, imported) for module, imported in pairs if depths[imported] < depths[module]] == []
    assert known_pair in pairs  # it looks at something


def test_forward_references_are_only_for_checkers() -> None:
    for module, imported in FORWARD_REFERENCES:
        source = ROOT.joinpath(*module.split(".")).with_suffix(".py").read_text(encoding="utf-8")
        running = ast.Module([node for node in ast.parse(source).body if not is_for_checkers(node)], [])
        origins = {node.module for node in ast.walk(running) if isinstance(node, ast.ImportFrom) and node.level == 1}
        assert imported.rpartition(".")[2] not in origins, module


def test_the_modules_of_the_layers_have_an_order() -> None:
    """The GPU code knows no layer, and ``Layer`` knows none of its subclasses."""
    order = [
        "activations", "rounding", "step", "cuda", "self_test", "layer", "held_values", "mixed_rows", "function",
        "norm", "rotation", "dense", "reduction", "api", "check",
    ]  # fmt: skip
    prefix = "operations.layers."
    inside = {module: imported for module, imported in import_graph().items() if module.startswith(prefix)}
    assert inside.keys() == {prefix + name for name in ("__init__", *order)}
    for position, name in enumerate(order):
        later = {prefix + other for other in order[position:]}
        assert not inside[prefix + name] & later, name


DESIGN = Path(__file__).parents[2] / "docs" / "design"


def mapped_folders() -> list[tuple[str, ...]]:
    """The folders in the map of the design page, from the top. Two spaces of indentation are one level."""
    section = (DESIGN / "index.md").read_text(encoding="utf-8").partition("## Folders")[2]
    folders: list[tuple[str, ...]] = []
    for indentation, name in re.findall(r"^( *)(\w+)/ ", section.split("```")[1], re.MULTILINE):
        parents = folders[-1][: len(indentation) // 2] if indentation else ()
        folders.append((*parents, name))
    return folders


def test_the_map_lists_every_folder_in_the_order_of_imports() -> None:
    folders = mapped_folders()
    packages = {path.parent.relative_to(ROOT).parts for path in ROOT.glob("*/**/__init__.py")}
    assert set(folders) == packages - {("data",)}
    heights = [HEIGHT[folder[0]] for folder in folders]
    assert heights == sorted(heights, reverse=True)


def run_on_import(node: ast.AST) -> Iterator[ast.AST]:
    """The statements of a module, but for those in functions and those for type checkers."""
    children = node.orelse if is_for_checkers(node) else ast.iter_child_nodes(node)
    for child in children:
        if not isinstance(child, ast.FunctionDef):
            yield child
            yield from run_on_import(child)


def test_the_main_job_imports_optional_folders_only_where_the_design_says() -> None:
    section = (DESIGN / "index.md").read_text(encoding="utf-8").partition("## What you can ignore")[2]
    _, folder_table, _, exception_table, *_ = section.strip().split("\n\n")

    def paths_in(text: str) -> tuple[str, ...]:
        return tuple(re.findall(r"`([\w/.]+)`", text))

    optional = paths_in(folder_table)
    assert all((ROOT / folder).is_dir() for folder in optional)
    needed = {
        (f"{module.replace('.', '/')}.py", f"{name.replace('.', '/')}.py")
        for module, imported in import_graph(run_on_import).items()
        for name in imported
    }
    crossing = {
        (module, name) for module, name in needed if name.startswith(optional) and not module.startswith(optional)
    }
    excused = set()
    for row in exception_table.splitlines()[2:]:
        modules, names, *_ = map(paths_in, row.split("|")[1:])
        matching = {pair for pair in crossing if pair[0].startswith(modules or "") and pair[1].startswith(names)}
        assert matching, row
        excused |= matching
    assert crossing == excused


def test_the_source_files_that_design_pages_name_exist() -> None:
    source_file = re.compile(rf"(?<![\w/])(?:{'|'.join(HEIGHT)})/[\w/]+\.(?:py|cuh?)\b")
    named = {name for page in DESIGN.glob("*.md") for name in source_file.findall(page.read_text(encoding="utf-8"))}
    assert "calls/run.py" in named
    named = {name for name in named if not name.startswith("operations/potential/")}  # the example of add-operation.md
    assert sorted(name for name in named if not (ROOT / name).exists()) == []
