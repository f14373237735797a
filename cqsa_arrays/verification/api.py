"""Verify a result: compare sampled rows with the float64 reference of its inputs, which an output file names."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Any

import numpy as np

from ..calls.arguments import check_depth, check_progress, checked_integer, promoted
from ..calls.earlier_jobs import misreading
from ..calls.inputs.large_integers import centred, has_large_integers
from ..calls.scores import exceeds_float32
from ..durable import (
    Depth,
    Finder,
    KnownInput,
    named_inputs,
    read_call,
    read_inputs,
    refuse_unused_places,
    require_finished,
)
from ..durable.provenance.finished import written_time_ns
from ..durable.records.job_record import stored_locking
from ..durable.records.versions import MOVED_TO
from ..engine import Inputs
from ..planner.kernel import NUMBA
from ..planner.reduction import Reduction
from ..planner.sample import HeadChoice
from ..scoring.attention import Attention
from ..storage import DiskArray, Locking, dataset_in, describe
from ..storage.base.dtypes import SUPPORTED
from ..storage.base.kept_files import keeps_files, stop_keeping_files
from ..storage.grids.geometry import PatchGeometry
from ..storage.grids.patches import Patches, cells_of
from ..storage.integrity import coordinate_hash
from ..storage.metadata.conventions import trusting_scale_factors
from ..storage.sources.inputs import PAIRS
from ..system.earlier_releases import Quirks, misread_output_error
from ..system.errors import ArgumentError
from ..system.lost_threads import warns_of_lost_threads
from ..system.untraced import untraced
from ..system.wording import Call, Phrase
from .files.changed_inputs import refuse_edited_inputs, with_input_note
from .files.coordinates import all_coordinates, check_coordinates
from .files.grid_reports import with_grid
from .files.result_files import check_written_by_call, output_file_of
from .files.unfinished_replacement import note_unfinished_replacement
from .reports.tolerance import Report
from .sampling.checks import Computation, RowChoice, StoredArrays, sampled
from .sampling.chosen_heads import with_true_heads
from .sampling.in_memory import request_of, verify_result
from .sampling.row_search import MAX_PLACES
from .sampling.samples import check_sample


@untraced
@warns_of_lost_threads
@keeps_files
def verify(
    path: Any,
    *arguments: Any,
    rows: int | None = 256,
    seed: int = 0,
    tolerance: float | None = None,
    locking: Locking = None,
    check_inputs: str = "sampled",
    q: Any = None,
    k: Any = None,
    v: Any = None,
    bias: Any = None,
    mask: Any = None,
    inputs: Mapping[str, Any] | None = None,
    progress: bool | None = None,
    **keywords: Any,
) -> Report:
    """Check a sample of the rows of a result against an independent float64 reference.

    There are three ways to call it:

    ``verify("out.h5")``
        Checks the output file of any operation. The file records its inputs and settings, so you do not repeat them.
        The inputs must have been files. You may also pass the `DiskArray` or the tuple that the operation returned.
    ``verify(result, q, k, v, causal=True)``
        Checks a result of `attention` or `statistics` that is in memory. Repeat the arguments of the original call.
    ``verify(result, cqsa.top_k, q, k, 10)``
        Checks a result of another operation that is in memory. Pass the operation, and then repeat its arguments.

    .. versionadded:: 0.1.0

    Parameters
    ----------
    path : str, path-like, array, tuple of arrays or BlockStatistics
        The output file, or the result that the operation returned.
    *arguments
        For a result in memory, the positional arguments of the original call, optionally preceded by the operation.
    rows : int or None, default 256
        The number of rows to check in each batch entry and head: the first row, the last row and a random sample. None
        checks all rows. If the sample of an array is all NaN, rows that hold numbers are looked for and added.
    seed : int, default 0
        The seed of the random sample.
    tolerance : float, optional
        The largest relative error that passes. The default is a bound on the relative Frobenius error that depends on
        the dtype, plus the error that rounding large scores causes in any computation of that precision.
    locking : bool, optional
        Whether to lock HDF5 files, as for `open`. By default the inputs are opened as in the original call.
    check_inputs : {"sampled", "full", "trust"}, default "sampled"
        How to check that the input files are unchanged. "sampled" detects a change in the size of a file or in a sample
        of its blocks. "full" compares a hash of all the data, if the original call stored one (see `Options`), and
        also the coordinates that the output has copied, if that call had "full" too. If the rows fail, stored hashes
        are compared in any case, and the report first names any input that differs or is newer than the output.
        If they pass, the inputs that are newer than the output are hashed, and a difference raises StorageError.
        Here "trust" means "sampled", and accepts a doubtful ``scale_factor`` or names that an earlier release has used.
    q, k, v, bias : str or DiskArray, optional
        For an output file, the new location of an input that has moved, such as "file.h5:/q". By default each input is
        looked for first at its old location relative to the output, and then at the path that was originally given.
    mask : str, DiskArray or list of them, optional
        For an output file, the new locations of the mask's arrays, in the order in which they were combined. Masks are
        not compared. A mask or a bias that the call did not have is refused.
    inputs : mapping, optional
        For an output file, the new locations of other inputs, by name, such as ``{"grad_output": "new.h5:/grad"}``.
    progress : bool, optional
        Whether to show a progress bar. By default it appears after five seconds, on a terminal or in a notebook.
    **keywords
        For a result in memory, the keyword arguments of the original call, such as ``causal=True``. In this case
        ``bias`` and ``mask`` also have their original meaning.

    Returns
    -------
    Report
        An `ErrorReport` for attention and its statistics, and an `OutputsReport` for other operations.
        ``report.passed`` is True if every error is within its tolerance. A row never passes if its scores are so large
        that rounding them may change its result by more than 1 %. The verdict is then "undetermined", as it is if
        all checked elements of an array are NaN.

    Raises
    ------
    ArgumentError
        If the file is not an output of this package, or if a result in memory does not match the arguments. Also if
        ``tolerance`` is NaN or negative, or if the arrays in files are not the results of one call.
    StorageError
        If an input file is missing or has changed, or if another file has taken the name of a `DiskArray`.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> x = np.random.default_rng(0).random((100, 8), dtype="float32")
    >>> np.save("x.npy", x)
    >>> out = cqsa.attention("x.npy", "x.npy", "x.npy", out="checked.h5")
    >>> cqsa.verify("checked.h5").passed
    True
    >>> cqsa.verify(cqsa.attention(x, x, x, causal=True), x, x, x, causal=True).passed
    True
    >>> cqsa.verify(cqsa.top_k(x, x, 10), cqsa.top_k, x, x, 10).passed
    True
    """
    if rows is not None:
        rows = checked_integer(rows, "rows", 1, "None checks all rows, but 256 are enough to find a systematic error.")
    seed = checked_integer(seed, "seed", 0, "Leave it out for 0.")
    check_depth(check_inputs)
    check_progress(progress)
    named = {"q": q, "k": k, "v": v, "bias": bias, "mask": mask, **(inputs or {})}
    chosen = sampled(rows, seed)
    reported_seed = None if rows is None else seed
    given = {name: value for name, value in named.items() if value is not None}
    results = path if isinstance(path, tuple) and path else (path,)
    is_stored_result = isinstance(results[0], DiskArray) and not (arguments or keywords or given)
    if is_stored_result:  # what a call with out= has returned
        path = output_file_of(results)
    if not isinstance(path, (str, bytes, os.PathLike)):  # a result in memory
        request = request_of(path, arguments, keywords | given)
        errors = verify_result(path, request, chosen, seed=reported_seed, tolerance=tolerance, progress=progress)
        return with_grid(errors, request.argument("q").given)
    if arguments or keywords:
        name = next(iter(keywords), "further")
        raise TypeError(f"verify() takes no {name} argument for an output file, which records its own call")
    is_full = check_inputs == "full"
    path = os.fsdecode(path)
    note_unfinished_replacement(path)
    with trusting_scale_factors(check_inputs):
        call = opened_inputs(path, locking, named, "full" if is_full else "sampled")
    call.refuse_misreading(is_trusted=check_inputs == "trust")
    refuse_unused_places(path, named, call.inputs, call.attention)
    if is_stored_result:
        check_written_by_call(results, call.output_names())
    report = verify_call(
        call, chosen, seed=reported_seed, tolerance=tolerance, progress=progress, with_coordinates=is_full
    )
    if report.passed and not is_full:  # a full check has compared the hashes already
        refuse_edited_inputs(call.inputs, call.arrays, path, written_time_ns(path))
    return report


def verify_call(
    call: StoredCall, rows: RowChoice, *, seed: int | None, progress: bool | None, tolerance: float | None = None,
    with_coordinates: bool = False, choice: HeadChoice | None = None, max_places: int = MAX_PLACES,
) -> Report:  # fmt: skip
    """Check ``rows`` of the output of ``call``, whose inputs are found: in all heads, or in a ``choice`` of them.

    If they are all NaN, look at up to ``max_places`` others.
    """
    with ExitStack() as stack:
        computation = replace(call.computation(stack), choice=choice)
        outputs, arrays = call.outputs(computation, stack)
        if with_coordinates:
            call.check_coordinates(arrays)
        report = check_sample(
            computation, outputs, rows, seed=seed, tolerance=tolerance, progress=progress, arrays=arrays,
            max_places=max_places,
        )  # fmt: skip
        report = with_true_heads(report, computation)
    if report.verdict == "failed":
        report = with_input_note(report, call.inputs, call.arrays, call.path, written_time_ns(call.path))
    return with_grid(report, call.arrays.get("q"))


@dataclass(frozen=True, slots=True)
class StoredCall:
    """The call that wrote the output file ``path``, as the attributes of the file describe it.

    ``inputs`` identify the inputs, and ``records`` are their stored descriptions. ``arrays`` are the inputs themselves,
    once ``opened_inputs`` has found them.
    """

    path: str
    reduction: Reduction
    read_attention: Callable[[], Attention]  # on demand: a copy of the file may have lost its long tables
    inputs: Mapping[str, KnownInput]
    records: Mapping[str, Any]
    device: str  # that computed it (a GPU if it was begun on or moved to one), or "" if the file does not say
    by_numba: bool
    dtype: np.dtype  # the dtype of the inputs
    locking: Locking
    is_widened: bool  # the inputs were read as float64, for a result of that dtype
    arrays: StoredArrays = field(default_factory=dict)

    @property
    def attention(self) -> Attention:
        """The mask and the score. Raises ArgumentError if their record is invalid, StorageError for a lost table."""
        return self.read_attention()

    @property
    def quirks(self) -> Quirks:
        """Those of the release that began the file."""
        return Quirks.of_output(describe(self.path, locking=self.locking).attributes)

    def array(self, name: str) -> DiskArray:
        """Open an array of the file."""
        return dataset_in(self.path, f"/{name}", locking=self.locking, argument="path")

    def rows(self, name: str) -> DiskArray | Patches:
        """Open an array of the file with a row for each token, also if it has the axes of a grid."""
        array = self.array(name)
        queries = self.inputs[self.reduction.inputs[0].name].patches
        if queries is None:
            return array
        rank = len(queries.grid)
        if array.shape[:rank] != queries.grid:
            found = f"{array.stored.label} of shape {array.shape}"
            sentence = f"{array.stored.label} has the shape {array.shape}, but its inputs give the grid {queries.grid}"
            remedy = "It has changed: compute it again."
            raise ArgumentError("path", found, f"the grid {queries.grid}", remedy, sentence=sentence)
        return Patches(array, PatchGeometry.of_cells(array.shape, rank))

    def computation(self, stack: ExitStack) -> Computation:
        """Return what was computed, with open inputs that ``stack`` closes."""
        sources = _sources(self.arrays, stack)
        # With a large bias, the bounds of float32 would pass almost any result.
        is_large = "k" in sources.named and exceeds_float32(self.reduction, self.attention, sources, counts_mask=False)
        min_dtypes = [SUPPORTED["float64"]] if self.is_widened or is_large else []
        inputs = promoted(sources, self.reduction, *min_dtypes)
        if has_large_integers(self.attention.score, inputs.named) and not self.quirks.is_before_0_11:
            inputs = centred(inputs)
        return Computation(self.reduction, inputs, self.attention, self.device, self.by_numba)

    def output_names(self) -> list[str]:
        """Return the names of the arrays that the call has computed."""
        with ExitStack() as stack:
            return list(self.computation(stack).output_shapes())

    def outputs(self, computation: Computation, stack: ExitStack) -> tuple[Inputs, StoredArrays]:
        """Open the arrays of the file, also as sources. Raises ArgumentError if they do not fit the inputs."""
        shapes = computation.output_shapes()
        arrays = {name: self.rows(name) for name in shapes}
        sources = _sources(arrays, stack)
        for name, expected in shapes.items():
            shape = sources[name].shape
            # A file of three axes is opened as (heads, tokens, dim), also if it has a batch instead.
            has_batch_as_heads = expected[1] == 1 and shape == (1, expected[0], *expected[2:])
            if shape != expected and not has_batch_as_heads:
                found = f"{cells_of(arrays[name]).stored.label} of logical shape {shape}"
                sentence = (
                    f"{cells_of(arrays[name]).stored.label} has the logical shape {shape}, but its inputs give"
                    f" {expected}"
                )
                remedy = "It has changed: compute it again."
                raise ArgumentError("path", found, f"{expected}, as its inputs give", remedy, sentence=sentence)
        return sources, arrays

    def refuse_misreading(self, *, is_trusted: bool = False) -> None:
        """Raise StorageError if an earlier release has misread an input. The reference could repeat that mistake."""
        fault = misreading(self.reduction, self.attention, self.arrays, self.inputs, self.quirks, is_trusted=is_trusted)
        if fault is not None:
            raise misread_output_error(self.path, fault)

    def check_coordinates(self, outputs: StoredArrays) -> None:
        """Raise StorageError if the inputs no longer have the coordinates that ``outputs`` have copied from them."""
        attributes = describe(self.path, locking=self.locking).attributes
        if coordinate_hash.ATTRIBUTE not in attributes:
            return  # it has none, or a release that decoded them in another way has copied them
        may_be_miscopied = Quirks.of_output(attributes).miscopies_coordinates
        labellers = {name: self.reduction.labelled_like(name) for name in outputs}
        owners = {owner for pair in labellers.values() for owner in pair if owner}
        originals = {owner: all_coordinates(cells_of(self.arrays[owner])) for owner in owners}
        for name, output in outputs.items():
            check_coordinates(output, *labellers[name], originals, may_be_miscopied=may_be_miscopied)


def _sources(arrays: StoredArrays, stack: ExitStack) -> Inputs:
    sources = {}
    for name, array in arrays.items():
        source = array.source(name) if isinstance(array, Patches) else array.source()
        sources[name] = stack.enter_context(closing(source))
    return Inputs(**sources)


def stored_call(path: str, locking: Locking = None) -> StoredCall:
    """Read the record of the output file ``path``. Raises ArgumentError if it has none."""
    require_finished(path)
    attributes = describe(path, locking=locking).attributes
    with _reading_record(path):
        records, facts = read_call(attributes, path, locking)
        inputs = read_inputs(records)
        reduction = Reduction.from_dict(facts)
        needed = {declared.name for declared in reduction.inputs if not declared.made_by}
        # The record must name every input that no earlier pass makes, and beside these only a bias and masks.
        if not needed <= inputs.keys() <= {*needed, *PAIRS}:
            raise ValueError(f"it does not name {', '.join(sorted(needed))}")
    read_attention = cache(partial(_stored_attention, path, facts))
    # The plan only tells how the result was computed: the device, the kernel and the type of the inputs.
    plan = {}
    dtype = SUPPORTED["float64"]
    is_widened = False
    with suppress(KeyError, TypeError, ValueError, RecursionError):  # the plan may be missing or damaged
        plan = {**json.loads(str(attributes["plan"]))}
        dtype = SUPPORTED[plan["problem"][reduction.inputs[0].name]["dtype"]]
        is_widened = dtype.name == plan["problem"]["result"]["dtype"] == "float64"
    device = str(attributes.get(MOVED_TO, plan.get("device", "")))
    by_numba = NUMBA in str(plan.get("arithmetic", "")).split()
    return StoredCall(path, reduction, read_attention, inputs, records, device, by_numba, dtype, locking, is_widened)


def _stored_attention(path: str, facts: Mapping[str, Any]) -> Attention:
    with _reading_record(path):
        return Attention.from_dict(facts)


@contextmanager
def _reading_record(path: str) -> Iterator[None]:
    """Raise ArgumentError if the block finds the record of the output ``path`` invalid."""
    try:
        yield
    except (KeyError, ValueError, RecursionError) as error:  # deeply nested JSON
        expected = "an output of cqsa attend, whose attributes name its inputs"
        found = f"{path} without a record of its inputs ({error})"
        detail = "" if isinstance(error, KeyError) else f" ({error})"
        sentence = f"{path} has no valid record of its inputs{detail}"
        remedy = Phrase.of("Name the output file of a call. To compare two arrays, use ", Call("compare"), ".")
        raise ArgumentError("path", found, expected, remedy, sentence=sentence) from error


def opened_inputs(
    path: str, locking: Locking = None, named: Mapping[str, Any] | None = None, depth: Depth = "sampled"
) -> StoredCall:
    """Find the inputs of the output file ``path`` and check, to that ``depth``, that they are unchanged.

    ``named`` says where inputs are that have moved. Raises ArgumentError if the file is not an output, StorageError if
    the inputs or the tables are not found or have changed.
    """
    call = stored_call(path, locking)
    call.read_attention()  # fail before the inputs are read
    if depth == "full":
        stop_keeping_files()  # they would stay locked while all inputs are hashed
    named = named_inputs(named or {}, call.inputs)
    arrays = {}
    finders: dict[Locking, Finder] = {}  # a finder opens the same parts only once
    for name, known_input in call.inputs.items():
        input_locking = stored_locking(call.records[name]) if locking is None else locking
        finder = finders.setdefault(input_locking, Finder(path, "verify", input_locking, depth))
        arrays[name] = finder.find(name, known_input, named.get(name))
    return replace(call, arrays=arrays)
