"""The inputs that the options for shapes describe: ``cqsa make`` writes them, and ``cqsa plan`` plans without them."""

from __future__ import annotations

from argparse import Namespace
from dataclasses import fields

from ..storage import InputSpec
from ..storage.reading.declared import DeclaredArray
from ..system.errors import ArgumentError
from .grid_inputs import has_grid
from .input_options import SHAPE_NAMES

# The name under which a plan shows the file that has not been written.
DECLARED_FILE = "qkv.h5"


def spec_to_make(arguments: Namespace) -> InputSpec:
    """Return the inputs that ``cqsa make`` is to write. Raises ArgumentError."""
    return _spec(arguments, [field.name for field in fields(InputSpec)])


def declared_inputs(arguments: Namespace) -> dict[str, DeclaredArray]:
    """Return q, k and v of the file that ``cqsa make`` would write with the same options. Raises ArgumentError."""
    if has_grid(arguments):
        sentence = "it cannot be combined with the options for a grid"
        remedy = "Name the file that holds the grid instead."
        raise ArgumentError("tokens", "options for a grid", "none with --tokens", remedy, sentence=sentence)
    spec = _spec(arguments, [*SHAPE_NAMES, "dtype", "layout"])  # --scale has another meaning in "cqsa make"
    return {array.name: DeclaredArray(DECLARED_FILE, array) for array in spec.arrays}


def _spec(arguments: Namespace, names: list[str]) -> InputSpec:
    given = vars(arguments)
    return InputSpec(**{name: given[name] for name in names if given[name] is not None})
