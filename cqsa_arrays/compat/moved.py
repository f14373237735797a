"""Keep the released names of modules that have moved, for imports and for pickles."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from .deprecation import warn_deprecated

_PREFIX = "cqsa_arrays."
MOVED = {
    "block_statistics": "scoring.block_statistics",
    "calls.doctor": "diagnostics.doctor",
    "calls.job": "calls.prepare",
    "calls.jobs": "calls.resumable.control",
    "calls.reading": "diagnostics.reading",
    "calls.tuning": "diagnostics.tuning",
    "comparison": "proof.comparison",
    "cover.report": "compat.retired",
    "demo.mask_plot": "plotting.masks",
    "demo.plots": "compat.plots",
    "demo.timeline_plot": "plotting.timeline",
    "jobs": "calls.resumable",
    "jobs.control": "calls.resumable.control",
    "jobs.durable_passes": "calls.resumable.work",
    "jobs.passes": "calls.run",
    "jobs.resumable": "calls.resumable.share",
    "jobs.workers": "calls.resumable.workers",
    "operations.column_sums": "operations.backward",
    "operations.column_sums.api": "operations.backward.api",
    "operations.column_sums.reduction": "operations.backward.column_sums",
    "options": "calls.options",
    "plots": "compat.plots",
    "reference": "compat.reference",
    "proof.reference": "operations.attention.reference.rows",
    "scoring.band": "scoring.masking.band",
    "scoring.condition": "scoring.masking.condition",
    "scoring.distance": "scoring.scores.bias",
    "scoring.expression": "scoring.expressions.tree",
    "scoring.formula": "scoring.expressions.formula",
    "scoring.head_masks": "scoring.masking.head_masks",
    "scoring.mask": "scoring.masking.base",
    "scoring.masks": "scoring.masking.intervals",
    "scoring.patterns": "scoring.masking.patterns",
    "scoring.score": "scoring.scores.score",
    "scoring.tables": "scoring.masking.tables",
    "scoring.visible": "scoring.masking.visible",
    "storage.array_library": "storage.libraries.results",
    "storage.arrays": "storage.libraries.host",
    "storage.chunked": "storage.h5.chunked",
    "storage.chunkmap": "storage.h5.chunkmap",
    "storage.create": "storage.h5.create",
    "storage.device": "storage.libraries.device",
    "storage.dlpack": "storage.libraries.dlpack",
    "storage.filters": "storage.h5.filters",
    "storage.hdf5": "storage.disk_array",
    "storage.indexing": "storage.h5.indexing",
    "storage.links": "storage.h5.links",
    "storage.overlap": "storage.libraries.overlap",
    "storage.slabs": "storage.h5.slabs",
    "storage.sliced": "storage.libraries.sliced",
    "storage.stored": "storage.h5.stored",
    "storage.zarr_store": "storage.zarr.store",
    "system.deprecation": "compat.deprecation",
    "system.moved": "compat.moved",
    "verification": "proof.verification",
}
# These warn, and name what to use instead.
DEPRECATED = {
    "demo.plots": "cqsa_arrays.plotting.cover",
    "plots": "cqsa_arrays.plotting.cover",
    "reference": "cqsa_arrays.verify, or attention of float64 arrays",
}


class _AliasImporter:
    """Imports a module under its earlier name. Both names then mean the same object."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        is_moved = name.startswith(_PREFIX) and name.removeprefix(_PREFIX) in MOVED
        return ModuleSpec(name, self) if is_moved else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        if (name := module.__name__.removeprefix(_PREFIX)) in DEPRECATED:
            warn_deprecated(module.__name__, DEPRECATED[name])
        sys.modules[module.__name__] = import_module(_PREFIX + MOVED[name])

    def get_code(self, name: str) -> Any:
        """Return the code that ``python -m`` runs."""
        import_module(name)  # warns
        spec = sys.modules[name].__spec__
        return spec.loader.get_code(spec.name)  # type: ignore[union-attr]


def install() -> None:
    """Add the importer before all others, which would load the files of a moved package again under its old name."""
    sys.meta_path.insert(0, _AliasImporter())
