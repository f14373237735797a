"""Verify an output file: compare sampled rows with float64 attention of the inputs that the file names."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

import numpy as np

from ..calls.arguments import check_depth, compute_dtype, promoted, whole_number
from ..durable import Depth, Finder, named_inputs, read_inputs, require_finished, upgraded
from ..engine import Inputs
from ..engine.progress import ShareBar
from ..operations.attention import SoftmaxAttention
from ..planner import MASKS, Group
from ..planner.reduction import Reduction, Sample
from ..scoring.attention import Attention
from ..scoring.ranges import Range
from ..storage import DiskArray, Locking, TokenSource, dataset_in, describe
from ..storage.inputs import PAIRS
from ..system.errors import ArgumentError
from ..system.wording import Call, Phrase
from .comparison import ErrorReport, compare_rows
from .outputs_report import OutputsReport, output_errors
from .reference import TokenBlocks, reference_rows, sample_rows
from .sources import exact_sources, read_exactly

NOTHING_NAMED: Mapping[str, Any] = MappingProxyType({})


def verify(
    path: str | os.PathLike[str],
    *,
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
    progress: bool = False,
) -> ErrorReport | Any:
    """Compare sampled rows of an output file with float64 attention of its inputs, computed without the kernels.

    Parameters
    ----------
    path : str or path-like
        A file that ``attention(out=...)`` or another operation wrote. It names its inputs, mask and scale.
    rows : int or None, default 256
        Number of query tokens to check in every batch and head: the first, the last and a random sample. None checks
        all of them.
    seed : int, default 0
        Seed of the sample.
    tolerance : float, optional
        Replaces the error allowed for the output. The default is the dtype's bound on the relative Frobenius error,
        plus the error that rounding large scores causes in any arithmetic of that precision.
    locking : bool, optional
        False opens files on file systems without locks. The default opens inputs as the run did.
    check_inputs : {"sampled", "full"}
        "sampled" compares a hash of sampled blocks, which detects every change of the file's size and every change in
        one of the blocks. "full" compares a hash of the whole input, if the output has one (``Options.check_inputs``).
    q, k, v, bias : str or DiskArray, optional
        New places of inputs that have moved, as "file.h5:/q" or an array of ``cqsa_arrays.open``. Each input is
        searched at its old path relative to the output, then at the path that was given.
    mask : str, DiskArray or list of them, optional
        Likewise for the arrays of the mask, in the order in which they were combined.
    inputs : mapping, optional
        Likewise for the inputs of other operations, by name, such as "grad_output".
    progress : bool, default False
        Whether to show a progress bar on standard error; in a log, a line every minute.

    Returns
    -------
    ErrorReport
        ``report.passed`` says whether every error is within its tolerance. Rows whose scores are so large that rounding
        them may change the result by over 1 % count as ``report.undetermined`` and never pass. The report on another
        operation has ``passed``, ``verdict``, ``to_json()``, and the errors of each array as ``outputs``.

    Raises
    ------
    ArgumentError
        If the file is not an output of this package.
    StorageError
        If an input is not found or has changed.

    Examples
    --------
    >>> import os, tempfile, h5py, numpy as np, cqsa_arrays as cqsa
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     with h5py.File(os.path.join(folder, "qkv.h5"), "w") as file:
    ...         for name in "qkv":
    ...             file[name] = np.random.default_rng(0).random((100, 8))
    ...     arrays = cqsa.open(os.path.join(folder, "qkv.h5"))
    ...     out = cqsa.attention(arrays.q, arrays.k, arrays.v, out=os.path.join(folder, "out.h5"))
    ...     cqsa.verify(os.path.join(folder, "out.h5")).passed
    True
    """
    if rows is not None:
        rows = whole_number(rows, "rows", 1, "None checks all rows; 256 find any systematic error.")
    seed = whole_number(seed, "seed", 0, "Leave it out for 0.")
    path = os.fspath(path)
    check_depth(check_inputs)
    named = {"q": q, "k": k, "v": v, "bias": bias, "mask": mask, **(inputs or {})}
    found = opened_inputs(path, locking, named, "full" if check_inputs == "full" else "sampled")
    with ExitStack() as stack:
        sources = {name: stack.enter_context(closing(array.source())) for name, array in found.arrays.items()}
        if found.reduction != SoftmaxAttention():
            return _verify_outputs(path, found, Inputs(**sources), (rows, seed), tolerance, locking, stack, progress)
        q, k, v = map(promoted(Inputs(**sources), SoftmaxAttention()).named.__getitem__, "qkv")
        out, lse = opened_outputs(path, q, v, locking)
        tokens = q.shape[2]
        sampled = np.arange(tokens) if rows is None else sample_rows(tokens, rows, seed)
        arithmetic = compute_dtype(lse.dtype)  # which a formula may have made float64
        reference = reference_rows(
            q, k, v, sampled, attention=found.attention, bias=sources.get("bias"), arithmetic=arithmetic,
            masks=[sources[name] for name in MASKS if name in sources], progress=progress,
        )  # fmt: skip
        got_out, got_lse = (read_rows(array, sampled, stack) for array in (out, lse))
        dtype = tolerance_dtype(out.dtype, q.dtype, found.device)
        seed_used = None if rows is None else seed
        return compare_rows(got_out, got_lse[..., 0], reference, dtype, seed=seed_used, tolerance=tolerance)


@dataclass(frozen=True, slots=True)
class NamedInputs:
    """The inputs of an output file by name, the attention, and the device that computed it."""

    arrays: Mapping[str, DiskArray]
    attention: Attention
    device: str
    reduction: Reduction


def _verify_outputs(
    path: str, named: NamedInputs, inputs: Inputs, sampling: tuple[int | None, int], tolerance: float | None,
    locking: Locking, stack: ExitStack, progress: bool,
) -> OutputsReport:  # fmt: skip
    """Compare every output of the file with the reference of its reduction."""
    reduction, (rows, seed) = named.reduction, sampling
    inputs = promoted(inputs, reduction)
    dtype = inputs[reduction.inputs[0].name].dtype
    names = [one.name for one in reduction.outputs(inputs, dtype.name, compute_dtype(dtype), in_file=True)]
    names += [one.name for one in reduction.column_outputs(inputs, dtype.name)]
    names += [one.name for one in reduction.inputs if one.carried]
    arrays = {name: dataset_in(path, f"/{name}", locking=locking, argument="path") for name in names}
    outputs = Inputs(**{name: stack.enter_context(closing(array.source())) for name, array in arrays.items()})

    def sampled(tokens: int) -> np.ndarray:
        return np.arange(tokens) if rows is None else sample_rows(tokens, rows, seed)

    arithmetic, errors = tolerance_dtype(np.dtype(np.float64), dtype, named.device), []
    bar = stack.enter_context(closing(ShareBar("verify", progress)))
    sample = Sample(exact_sources(inputs), exact_sources(outputs), named.attention, sampled, arithmetic, bar.reach)
    for name, expected in reduction.reference(sample).items():
        (batch, heads, _, width), shape = expected.values.shape, outputs[name].shape
        if shape != (batch, heads, expected.rows[-1] + 1, width):
            remedy = "It has changed: compute it again."
            raise ArgumentError("path", f"/{name} of logical shape {shape}", "the shape that its inputs give", remedy)
        got = read_rows(arrays[name], expected.rows, stack)
        errors.append(output_errors(name, got, arrays[name].dtype, expected, tolerance, arithmetic))
    bar.reach(1)
    return OutputsReport(str(reduction), tuple(errors))


def require_attention(reduction: Reduction, path: str) -> None:
    """Raise ArgumentError for the checks that only attention has."""
    if reduction != SoftmaxAttention():
        remedy = Phrase.of("Check it with ", Call("verify", path), " once it is finished.")
        raise ArgumentError("path", f"{path}, which is of {reduction.kind}", "an output of attention", remedy)


def opened_inputs(
    path: str, locking: Locking = None, named: Mapping[str, Any] = NOTHING_NAMED, depth: Depth = "sampled"
) -> NamedInputs:
    """Find the inputs of the output file ``path`` and check, to that ``depth``, that they are unchanged.

    ``named`` says where inputs are that have moved. Raises ArgumentError if the file is not an output, StorageError if
    the inputs are not found or have changed.
    """
    require_finished(path)
    attributes = describe(path, locking=locking).attributes
    try:
        stored = json.loads(str(attributes["inputs"]))
        known = read_inputs(stored)
        facts = {
            name: json.loads(str(attributes[name])) for name in (*Attention.facts, "reduction") if name in attributes
        }
        attention = Attention.from_dict(upgraded(facts, stored))
        reduction = Reduction.from_dict(facts)
        needed = {one.name for one in reduction.inputs if not one.made_by}
        if not needed <= known.keys() <= {*needed, *PAIRS}:
            raise ValueError(f"it does not name {', '.join(sorted(needed))}")
    except (KeyError, ValueError, RecursionError) as error:  # deeply nested JSON
        expected = "an output of cqsa attend, whose attributes name its inputs"
        raise ArgumentError(
            "path", f"{path} without a record of its inputs ({error})", expected, "To compare arrays use compare."
        ) from error
    stored, named = upgraded(stored, stored), named_inputs(named, known)
    arrays = {
        name: Finder(path, "verify", _locking(stored[name], locking), depth).find(name, one, named.get(name))
        for name, one in known.items()
    }
    return NamedInputs(arrays, attention, _device(attributes.get("plan")), reduction)


def opened_outputs(path: str, q: TokenSource, v: TokenSource, locking: Locking = None) -> tuple[DiskArray, DiskArray]:
    """Open /out and /lse of the output file ``path``. Raises ArgumentError if their shapes do not fit the inputs."""
    out, lse = (dataset_in(path, f"/{name}", locking=locking, argument="path") for name in ("out", "lse"))
    for array, dim in ((out, v.shape[3]), (lse, 1)):
        shape, expected = array.stored.logical_shape, (*q.shape[:3], dim)
        if shape != expected:
            found = f"{array.stored.label} of logical shape {shape}"
            raise ArgumentError("path", found, f"{expected}, as its inputs give", "It has changed: compute it again.")
    return out, lse


def _device(plan: object) -> str:
    """Return the device that computed the file, or "" if the file does not say."""
    try:
        found = json.loads(str(plan))
    except (ValueError, RecursionError):
        return ""
    return str(found.get("device", "")) if isinstance(found, dict) else ""


def tolerance_dtype(output: np.dtype, inputs: np.dtype, device: str) -> str:
    """Return the dtype whose tolerance applies: an output is no more exact than the arithmetic that computed it.

    On any ``device`` but a CPU, weights have 16 bits if the inputs have.
    """
    weights = compute_dtype(inputs) if device == "cpu" else inputs.name
    return min(output.name, compute_dtype(inputs), weights, key=lambda name: _BY_PRECISION.index(name))


_BY_PRECISION = ("bfloat16", "float16", "float32", "float64")


def _locking(stored: Mapping[str, object], asked: Locking) -> Locking:
    """Return how to lock an input: as ``asked``, else as in the run."""
    remembered = stored.get("locking")
    if asked is None and (isinstance(remembered, bool) or remembered == "best-effort"):
        return remembered
    return asked


def read_rows(array: DiskArray, rows: np.ndarray, stack: ExitStack) -> np.ndarray:
    """Return the chosen tokens of all batches and heads, (B, H, R, dim), in float64."""
    if array.stored.chunks is not None:  # in one selection, which reads each chunk once
        key = tuple(rows if axis == "n" else slice(None) for axis in array.layout.name)
        return array.layout.logical(array[key]).astype(np.float64)
    return rows_of(stack.enter_context(closing(array.source())), rows)


def rows_of(source: TokenBlocks, rows: np.ndarray, group: Group | None = None) -> np.ndarray:
    """Return the chosen tokens of any source, as ``read_rows`` does; of the heads of ``group``, if there is one."""
    batch, heads = (group.batch, group.query_heads) if group else (Range(0, n) for n in source.shape[:2])
    found = np.empty((len(batch), len(heads), len(rows), source.shape[3]))
    for i, row in enumerate(rows.tolist()):
        read_exactly(source, batch, heads, Range(row, row + 1), found[:, :, i : i + 1])
    return found
