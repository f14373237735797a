"""Find classes and functions under the paths that the pickles of earlier releases contain."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any

_PREFIX = "cqsa_arrays."
# The present name of each module that has moved.
MOVED = {
    "block_statistics": "scoring.block_statistics",
    "calls.jobs": "calls.resumable.control",
    "comparison": "verification.comparison",
    "jobs": "calls.resumable",
    "jobs.control": "calls.resumable.control",
    "jobs.workers": "calls.resumable.control",
    "operations.column_sums": "operations.backward",
    "operations.column_sums.api": "operations.backward.api",
    "operations.column_sums.reduction": "operations.backward.column_sums",
    "options": "calls.options",
    "proof": "verification",
    "proof.attention_partial": "verification.unfinished.attention_partial",
    "proof.attention_recomputation": "verification.recomputing.attention_recomputation",
    "proof.comparison": "verification.comparison",
    "proof.error_report": "verification.reports.error_report",
    "proof.output_differences": "verification.comparing.output_differences",
    "proof.outputs_report": "verification.reports.outputs_report",
    "proof.partial": "verification.partial",
    "proof.recomputation": "verification.recomputation",
    "proof.tolerance": "verification.reports.tolerance",
    "proof.tuples": "verification.comparing.tuples",
    "proof.two_outputs": "verification.two_outputs",
    "proof.verification": "verification.api",
    "ranges": "scoring.ranges",
    "scoring.band": "scoring.masking.band",
    "scoring.condition": "scoring.masking.condition",
    "scoring.distance": "scoring.scores.bias",
    "scoring.expression": "scoring.expressions.tree",
    "scoring.formula": "scoring.expressions.formula",
    "scoring.head_masks": "scoring.masking.head_masks",
    "scoring.mask": "scoring.masking.base",
    "scoring.masks": "scoring.masking.intervals",
    "scoring.score": "scoring.scores.score",
    "scoring.visible": "scoring.masking.visible",
    "skipping.strips": "skipping.search.strips",
    "storage.coordinates.variable": "storage.metadata.coordinate_variable",
    "storage.disk_array": "storage.opening.disk_array",
    "storage.hdf5": "storage.opening.disk_array",
    "storage.layout": "storage.base.layout",
    "storage.opened": "storage.opening.opened",
    "storage.parts.placement": "storage.base.placement",
    "storage.stored": "storage.h5.stored",
    "storage.stored_array": "storage.sources.stored_array",
    "verification.attention_partial": "verification.unfinished.attention_partial",
    "verification.attention_recomputation": "verification.recomputing.attention_recomputation",
    "verification.coverage": "verification.reports.coverage",
    "verification.error_report": "verification.reports.error_report",
    "verification.first_array_report": "verification.comparing.first_array_report",
    "verification.output_differences": "verification.comparing.output_differences",
    "verification.outputs_report": "verification.reports.outputs_report",
    "verification.tolerance": "verification.reports.tolerance",
    "verification.tuples": "verification.comparing.tuples",
}
# The present module of each name that has left a module, which does not import it.
NAMES = {
    "masks": {"Full": "scoring.masking.intervals"},
    "planner.reduction": {"Problem": "planner.problem"},
    "verification": {"verify": "verification.api"},
    "verification.comparison": dict.fromkeys(("ElementError", "RowError"), "verification.reports.error_report"),
    "verification.partial": dict.fromkeys(
        ("PartialReport", "PlaceReport"), "verification.unfinished.attention_partial"
    ),
    "verification.recomputation": {"PathComparison": "verification.recomputing.attention_recomputation"},
}


class _NamesLoader(SourceFileLoader):
    """Loads a module whose ``NAMES`` are imported at their first use."""

    def exec_module(self, module: ModuleType) -> None:
        names = NAMES[self.name.removeprefix(_PREFIX)]

        def moved(name: str) -> Any:
            if name not in names:
                raise AttributeError(f"module {self.name!r} has no attribute {name!r}")
            return getattr(import_module(_PREFIX + names[name]), name)

        super().exec_module(module)
        vars(module)["__getattr__"] = moved


class _AliasImporter:
    """Imports a module under its earlier name. Both names then mean the same object.

    It also gives the modules in ``NAMES`` their loader.
    """

    def find_spec(self, name: str, path: Any, target: object = None) -> ModuleSpec | None:
        inner = name.removeprefix(_PREFIX) if name.startswith(_PREFIX) else ""
        if inner in NAMES:
            spec = PathFinder.find_spec(name, path)
            if spec is not None and isinstance(spec.loader, SourceFileLoader):
                spec.loader = _NamesLoader(name, spec.loader.path)
                return spec
        if inner in MOVED:
            return ModuleSpec(name, self)  # type: ignore[arg-type]
        if inner.rpartition(".")[0] in MOVED:  # Python would load a second copy, with classes of its own
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__.removeprefix(_PREFIX)
        sys.modules[module.__name__] = import_module(_PREFIX + MOVED[name])


def install() -> None:
    """Add the importer before all others, which would load the files of a moved package again under its old name."""
    sys.meta_path.insert(0, _AliasImporter())
