"""The argument ``forward``: statistics or an output file become inputs of the backward pass."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from contextlib import ExitStack, closing
from dataclasses import replace
from itertools import product
from typing import Any

import numpy as np

from ...calls.arguments import compute_dtype, shown
from ...calls.batches import merged_batches
from ...calls.call_cache import cached_check
from ...calls.earlier_masks import is_other_form
from ...calls.open_inputs import open_inputs
from ...calls.prepare import checked_request
from ...calls.request import Request
from ...durable import KnownInput, describe_inputs, read_call, read_inputs, require_finished
from ...durable.provenance.earlier_columns import broadcast_column
from ...durable.provenance.inputs import differences
from ...scoring.attention import Attention
from ...scoring.block_statistics import BlockStatistics
from ...scoring.ranges import Range
from ...storage import DiskArray, Layout, MatchedArray, dataset_in, describe, split_reference, zarr_output
from ...storage.inputs import Inputs
from ...system.disks import absolute_path
from ...system.errors import ArgumentError
from ...system.json_text import compact
from ...system.wording import joined_words
from .reduction import KeyGradients, SavedStatistics
from .stale_forward import edited_inputs, warn_of_samples

logger = logging.getLogger("cqsa_arrays")
# The rounding of a larger log-sum-exp shows in all weights of its row.
MAX_LSE = 1024
LEAVE_OUT = "Leave it out to compute the forward pass again."


def with_forward(request: Request, forward: Any) -> Request:
    """Return ``request`` with the results of its forward pass, unless they lack digits. Raises ArgumentError."""
    if not isinstance(forward, (BlockStatistics, DiskArray, str, os.PathLike)):
        raise ArgumentError("forward", shown(forward), "the result of statistics, or a file of attention", LEAVE_OUT)
    if isinstance(forward, BlockStatistics):
        return _with_statistics(request, forward)
    path = forward.stored.path if isinstance(forward, DiskArray) else split_reference(os.fspath(forward))[0]
    # The array of a Zarr output names its metadata file. Go up to the folder of the output.
    path = path.removesuffix(os.sep + os.path.join("out", zarr_output.METADATA))
    request = replace(request, files_read_earlier=(absolute_path(path),))  # it is no input if its pass runs again
    with ExitStack() as stack:
        inputs, attention = _open_forward(request, stack)
        return _with_file(request, path, inputs.updated(grad_output=None), attention)


def _with_statistics(request: Request, forward: BlockStatistics) -> Request:
    arrays: dict[str, Any] = {"acc": forward.acc, "m": forward.m, "l": forward.l}
    if _lacks_digits(arrays, cached_check(_arithmetic_of, request)):
        return request
    acc = arrays["acc"]
    if acc.ndim <= 4:  # statistics have heads before tokens, whatever the layout
        arrays["acc"] = MatchedArray(acc, Layout("bhnd"[-acc.ndim :]), {})
    return replace(request, reduction=KeyGradients(normalized=False)).with_arrays(arrays)


def _with_file(request: Request, path: str, inputs: Inputs, attention: Attention) -> Request:
    is_full_check = request.options.check_inputs == "full"
    recorded, stored_attention = _recorded_call(path, request)
    inputs = _with_columns_as_recorded(inputs, recorded)
    current = describe_inputs(inputs, path, given={}, full=is_full_check)
    _refuse_changes(path, _changed_facts(stored_attention, attention, inputs) + _changed_inputs(recorded, current))

    arrays = _file_arrays(path, request, inputs)
    if _lacks_digits(arrays, compute_dtype(inputs.q.dtype)):
        return request
    if _has_large_numbers(arrays["m"]):
        logger.warning("forward has a log-sum-exp beyond %d, which has lost digits. Its pass runs again", MAX_LSE)
        return request

    # An edit matters only if the file is used, and finding one reads whole inputs.
    _refuse_changes(path, edited_inputs(path, recorded, current, inputs, request))
    if is_full_check:
        warn_of_samples(path, recorded)
    # A file has the output as acc and the log-sum-exp as m, so l is 1.
    return replace(request, reduction=KeyGradients(normalized=True)).with_arrays(arrays)


def _lacks_digits(arrays: Mapping[str, Any], dtype: str) -> bool:
    """Whether the results of a forward pass do not suit arithmetic in ``dtype``. Warns if so."""
    acc = arrays["acc"]
    if arrays["m"].dtype == dtype and acc.dtype.itemsize >= np.dtype(dtype).itemsize:
        return False
    logger.warning("forward holds %s, but the arithmetic is %s, so the forward pass runs again", acc.dtype, dtype)
    return True


def _open_forward(request: Request, stack: ExitStack) -> tuple[Inputs, Attention]:
    """Open the inputs as the forward pass would, to learn their type and to compare a file with them."""
    merged_request, _ = merged_batches(request)
    forward_request = replace(checked_request(merged_request), reduction=SavedStatistics())
    _, inputs, attention = open_inputs(forward_request, stack)
    return inputs, attention


def _arithmetic_of(request: Request) -> str:
    with ExitStack() as stack:
        inputs, _ = _open_forward(request, stack)
    return compute_dtype(inputs.q.dtype)


def _recorded_call(path: str, request: Request) -> tuple[dict[str, KnownInput], Attention]:
    """Return the inputs and the keywords that a file records. Raises ArgumentError unless attention wrote it."""
    require_finished(path)
    attributes = describe(path, locking=request.locking).attributes
    try:
        stored_inputs, stored_attention = read_call(attributes)
        records = read_inputs(stored_inputs)
        stored = Attention.from_dict(stored_attention)
    except (KeyError, ValueError, RecursionError):
        records = {}
    if not records or "reduction" in attributes:  # only other operations store a reduction
        sentence = f"{path} is not an output of attention"
        raise ArgumentError("forward", path, "a file that attention has written", LEAVE_OUT, sentence=sentence)
    return records, stored


def _with_columns_as_recorded(inputs: Inputs, records: Mapping[str, KnownInput]) -> Inputs:
    """Return the ``inputs`` in the form that compares with ``records``, which an earlier release may have written."""
    for name in records.keys() & inputs.named.keys():
        broadcast = broadcast_column(name, inputs[name], records[name])
        if broadcast is not None:
            inputs = inputs.updated(**{name: broadcast})
    return inputs


def _changed_facts(stored: Attention, attention: Attention, inputs: Inputs) -> list[str]:
    if stored.mask != attention.mask and is_other_form(stored.mask, attention.mask, inputs):
        stored = replace(stored, mask=attention.mask)
    stored_facts = compact(stored.json_record())
    facts = compact(attention.json_record())
    return [name for name in Attention.facts if stored_facts.get(name) != facts.get(name)]


def _changed_inputs(records: Mapping[str, KnownInput], current: Mapping[str, KnownInput]) -> list[str]:
    changed = sorted(records.keys() ^ current.keys())  # inputs that only one of the calls has
    for name, record in current.items():
        if set(differences(records.get(name, record), record)) - {"size"}:  # the size is that of the input's file
            changed.append(name)
    return changed


def _refuse_changes(path: str, changed: list[str]) -> None:
    """Raise ArgumentError if any keywords or inputs have ``changed`` since the file was written."""
    if changed:
        actual = f"{path}, which was computed with another {' and '.join(changed)}"
        sentence = f"{path} was computed with another {joined_words(changed)} than this call"
        raise ArgumentError("forward", actual, "the inputs and keywords of this call", LEAVE_OUT, sentence=sentence)


def _file_arrays(path: str, request: Request, inputs: Inputs) -> dict[str, DiskArray]:
    """Return /out and /lse of a file as acc and m."""
    acc, m = (dataset_in(path, name, locking=request.locking, argument="forward") for name in ("/out", "/lse"))
    if m.stored.logical_shape != (*inputs.q.shape[:3], 1):
        raise ArgumentError("forward", f"/lse of shape {m.shape}", "one number for each query", LEAVE_OUT)
    return {"acc": acc, "m": m}


def _has_large_numbers(lse: DiskArray) -> bool:
    with closing(lse.source()) as source:
        batches, heads, tokens, _ = source.shape
        blocks = product(Range(0, batches).split(1), Range(0, heads).split(8), Range(0, tokens).split(8192))
        for batch, block_heads, block_tokens in blocks:
            block = np.empty((len(batch), len(block_heads), len(block_tokens), 1), source.dtype)
            source.read(batch, block_heads, block_tokens, block)
            if (np.isfinite(block) & (np.abs(block) > MAX_LSE)).any():
                return True
    return False
