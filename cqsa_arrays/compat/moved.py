"""Keep the released names of modules, functions and classes that have moved, for imports and for pickles."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from operator import attrgetter
from types import ModuleType
from typing import Any

from ..system.deprecation import warn_deprecated
from ..system.lazy_loading import preload

_PREFIX = "cqsa_arrays."
MOVED = {
    "block_statistics": "scoring.block_statistics",
    "calls.direct": "compat.retired",
    "calls.doctor": "diagnostics.doctor",
    "calls.job": "calls.prepare",
    "calls.jobs": "calls.resumable.control",
    "calls.reading": "diagnostics.reading",
    "calls.tuning": "diagnostics.tuning",
    "comparison": "verification.comparison",
    "compat.deprecation": "system.deprecation",
    "compat.earlier_masks": "calls.earlier_masks",
    "compat.format1": "durable.format1",
    "compat.pickles": "system.pickles",
    "compat.records": "durable.records.earlier_records",
    "cover.check": "compat.cover_check",
    "cover.report": "compat.cover_check",
    "cover.residues": "compat.cover_check",
    "demo.mask_plot": "plotting.masks",
    "demo.plots": "plotting.cover",
    "demo.timeline_plot": "plotting.timeline",
    "durable.checkpoint": "durable.workers.checkpoint",
    "jobs": "calls.resumable",
    "jobs.control": "calls.resumable.control",
    "jobs.durable_passes": "calls.resumable.work",
    "jobs.passes": "calls.run",
    "jobs.resumable": "calls.resumable.share",
    "jobs.workers": "calls.resumable.control",
    "operations.column_sums": "operations.backward",
    "operations.column_sums.api": "operations.backward.api",
    "operations.column_sums.reduction": "operations.backward.column_sums",
    "options": "calls.options",
    "planner.whole": "planner.whole_plan",
    "plots": "plotting.cover",
    "proof": "verification",
    "proof.attention_partial": "verification.attention_partial",
    "proof.attention_recomputation": "verification.attention_recomputation",
    "proof.comparison": "verification.comparison",
    "proof.error_report": "verification.error_report",
    "proof.output_differences": "verification.output_differences",
    "proof.outputs_report": "verification.outputs_report",
    "proof.partial": "verification.partial",
    "proof.recomputation": "verification.recomputation",
    "proof.reference": "operations.attention.reference.rows",
    "proof.tolerance": "verification.tolerance",
    "proof.tuples": "verification.tuples",
    "proof.two_outputs": "verification.two_outputs",
    "proof.verification": "verification.api",
    "ranges": "scoring.ranges",
    "reference": "compat.reference",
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
    "storage.adapters": "storage.opening.adapters",
    "storage.array_library": "storage.libraries.result_arrays",
    "storage.arrays": "storage.libraries.host",
    "storage.chunked": "storage.h5.chunked",
    "storage.chunkmap": "storage.h5.chunkmap",
    "storage.create": "storage.h5.create",
    "storage.device": "storage.libraries.device",
    "storage.dlpack": "storage.libraries.dlpack",
    "storage.filters": "storage.h5.filters",
    "storage.hdf5": "storage.disk_array",
    "storage.indexing": "storage.h5.indexing",
    "storage.info": "storage.opening.info",
    "storage.links": "storage.h5.links",
    "storage.opened": "storage.opening.opened",
    "storage.overlap": "storage.libraries.overlap",
    "storage.slabs": "storage.h5.slabs",
    "storage.sliced": "storage.libraries.sliced",
    "storage.stored": "storage.h5.stored",
    "storage.synthetic": "storage.writing.synthetic",
    "storage.zarr_store": "storage.zarr.store",
    "system.moved": "compat.moved",
}
# Names that a module exported and no longer imports: the module that has them, and the attribute if it is another.
NAMES = {
    "cover": dict.fromkeys(("CoverError", "CoverReport", "check_cover"), "compat.cover_check"),
    "durable": {
        "attend": "compat.retired",
        "read_saved": "compat.retired",
        "require_hdf5_name": ".format1",
        "upgraded": ".records.earlier_records",
    },
    "engine": {"StatisticsResults": "compat.retired"},
    "operations.attention": dict.fromkeys(("LogSumExp", "SoftmaxAttention", "Statistics"), ".reduction"),
    "operations.backward": {
        "ColumnSums": ".column_sums",
        **dict.fromkeys(("FusedGradients", "KeyGradients", "QueryGradients"), ".reduction"),
    },
    "operations.layers": dict.fromkeys(("FeedForward", "Linear", "Norm", "Rotary", "RowFunction"), ".reduction"),
    "operations.linear_attention": {"LinearAttention": ".reduction"},
    "operations.top_k": {"TopK": ".reduction", "top_k": ".api"},
    "planner": {
        "mask_from_dict": "scoring.masking.base:Mask.from_dict",
        "mask_to_dict": "compat.retired",
        "output_piece_rows": "compat.retired",
        "priced_on": ".gpu_rates:estimated_on",
        "take_over": ".choose:adopt_plan",
    },
    "planner.problem": {"INPUTS": "planner.operands"},
    "planner.whole_plan": {"Stateless": "planner.whole_plan:HasWholeKernel"},
    "planner.reduction": {
        **dict.fromkeys(("Problem", "visible_pairs"), "planner.problem"),
        **dict.fromkeys(("Blocked", "Compiled", "Fusing", "OnGpu"), "planner.protocols"),
        **dict.fromkeys(("Reshaping", "Scored", "StateOutputs", "Verified"), "planner.protocols"),
    },
    "plotting.cover": {"FAINT": "plotting.figures", "SECOND": "plotting.figures", "plot_demo": "demo.picture"},
    "storage": {
        **dict.fromkeys(("ComputedPairs", "NewDataset", "PartFile", "output_staging_bytes"), "compat.retired"),
    },
    "verification": {"verify": ".api"},
    "verification.comparison": {
        "compare_rows": "verification.attention_rows",
        **dict.fromkeys(("ElementError", "RowError"), "verification.error_report"),
        **dict.fromkeys(("HEADINGS", "TOLERANCES", "Verdict", "worst_verdict"), "verification.tolerance"),
    },
    "verification.partial": dict.fromkeys(("PartialReport", "PlaceReport"), "verification.attention_partial"),
    "verification.recomputation": {"PathComparison": "verification.attention_recomputation"},
}
# These warn, and name what to use instead.
DEPRECATED = {
    "demo.plots": "cqsa_arrays.plotting.cover",
    "plots": "cqsa_arrays.plotting.cover",
    "reference": "cqsa_arrays.verify, or attention of float64 arrays",
}


class _NamesLoader(SourceFileLoader):
    """Loads a module whose ``NAMES`` are imported at their first use."""

    def exec_module(self, module: ModuleType) -> None:
        names = NAMES[self.name.removeprefix(_PREFIX)]

        def released(name: str) -> Any:
            if name == "__all__":  # for ``import *``
                return [key for key in (*vars(module), *names) if not key.startswith("_")]
            if name not in names:
                raise AttributeError(f"module {self.name!r} has no attribute {name!r}")
            place, _, attribute = names[name].partition(":")
            base = self.name if place.startswith(".") else _PREFIX
            return attrgetter(attribute or name)(preload(base + place))

        super().exec_module(module)
        vars(module)["__getattr__"] = released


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
        if name in DEPRECATED:
            warn_deprecated(module.__name__, DEPRECATED[name])
        sys.modules[module.__name__] = import_module(_PREFIX + MOVED[name])

    def get_code(self, name: str) -> Any:
        """Return the code that ``python -m`` runs: that of the module, within its present package."""
        inner = name.removeprefix(_PREFIX)
        if inner in DEPRECATED:
            warn_deprecated(name, DEPRECATED[inner])
        return compile(f"import runpy; runpy.run_module({_PREFIX + MOVED[inner]!r}, None, '__main__')", name, "exec")


def install() -> None:
    """Add the importer before all others, which would load the files of a moved package again under its old name."""
    sys.meta_path.insert(0, _AliasImporter())
