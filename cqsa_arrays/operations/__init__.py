"""A folder for each operation, with its function, command, reductions, kernels and reference."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from ..system.lazy_loading import preload


@dataclass(frozen=True, slots=True)
class Command:
    """A subcommand of ``cqsa`` that runs the public ``function`` on the datasets ``arrays``, as a durable job.

    ``summary`` is its line in ``cqsa --help``. ``description`` opens its own help, by default with the summary.
    ``options`` has the keywords of ``add_argument`` for each flag that only this command has. A flag sets the
    function's argument of the same name. A "type" names a ``Kind`` of ``cli/values.py`` in lower case. The parser is
    built before NumPy may be imported, so ``command.py`` and ``__init__.py`` of an operation import only this class.
    """

    name: str
    function: str
    arrays: tuple[str, ...]
    outputs: str
    summary: str
    example: str
    options: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    # The groups of ``cqsa attend``'s options that it omits.
    lacks: tuple[Literal["masks", "grids", "scores", "dtype"], ...] = ()
    description: str = ""


@dataclass(frozen=True, slots=True)
class Case:
    """A problem with which ``cqsa doctor --check`` tests a family of kernels; see ``check.py`` of each operation.

    ``build`` gets random q, k and v of two heads, and returns a ``Request``. On the ``route`` "matrix", its q and k are
    the points of a kernel matrix, and v its columns. A call in memory is repeated with ``added_keys`` more keys.
    The route "planes" is that of ``verification/sliding_case.py``.
    """

    name: str
    dtypes: tuple[str, ...]
    dim: int
    build: Callable[[Any, Any, Any], Any]
    route: Literal["memory", "file", "resume", "matrix", "planes"] = "memory"
    queries: int = 270
    keys: int = 270
    added_keys: int = 0


def collect(module: str, name: str) -> Iterator[Any]:
    """Yield the entries of the sequence ``name`` in ``module`` of each operation that has this module."""
    for path in sorted(path for folder in __path__ for path in Path(folder).glob(f"*/{module}.py")):
        yield from getattr(preload(f"{__name__}.{path.parent.name}.{module}"), name)
