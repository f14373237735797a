"""The cost of an array's layout: how long attention over it would spend reading, and how long computing."""

from __future__ import annotations

import shutil
import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass
from statistics import median

import numpy as np

from ..calls.arguments import MAX_HEAD_DIM
from ..calls.prepare import prepared
from ..calls.request import Request, describe_arguments
from ..scoring.ranges import Range
from ..storage import LAYOUTS, DiskArray, FileInfo, Locking, RawFile, TokenSource
from ..storage.grids.geometry import PatchGeometry
from ..storage.grids.patches import Patches
from ..storage.opening.named import Opener
from ..storage.opening.references import parse_reference
from ..system.errors import CqsaError, one_line
from ..system.platforms import host
from ..system.units import format_bytes, format_seconds

# A rate is measured on this many blocks, of at most this size.
BLOCKS = 4
BLOCK_BYTES = 8 << 20
# If a block takes longer than this, no further one is read.
ENOUGH_S = 0.5
DISK_TRIAL_BYTES = 64 << 20
_BOUND = ". Reading takes longer: if the array is in chunks, cqsa convert makes a copy that is read faster"


@dataclass(frozen=True, slots=True)
class ReadingCost:
    """The cost of reading the array ``name``, for a job that uses it as queries, keys and values.

    ``bytes_per_s`` was measured on a few blocks. ``read_s`` is the time of all reads, and ``attend_s`` that of the job
    if it never waits for them, on ``device``.
    """

    name: str
    device: str
    bytes_per_s: float
    read_s: float
    attend_s: float

    @property
    def is_bound(self) -> bool:
        """Whether the job would wait for its reads, and for more than a second."""
        return self.read_s > max(1.0, self.attend_s)

    def __str__(self) -> str:
        return (
            f"attention over {one_line(self.name)}: computing {format_seconds(self.attend_s)} on {self.device}, reading"
            f" {format_seconds(self.read_s)} ({format_bytes(int(self.bytes_per_s))}/s)"
            + (_BOUND if self.is_bound else "")
        )


def reading_cost(found: FileInfo, locking: Locking, follow_links: bool = False) -> ReadingCost | None:
    """Measure and estimate the cost of the array in ``found`` that is slowest to read; None if none can be attended.

    A result on a grid is read as tokens if its shape allows that, and else as patches of size 1.
    """
    opener = Opener(locking=locking, follow_links=follow_links)
    grid = found.grid
    if grid:  # the other arrays of such an output are its coordinates
        usable = [dataset for dataset in found.datasets if dataset.shape[: len(grid)] == grid]
    else:
        usable = [dataset for dataset in found.datasets if dataset.layout in LAYOUTS]
    slowest_first = sorted(usable, key=lambda dataset: (dataset.mapped, -dataset.stored_bytes))
    for dataset in slowest_first:
        with suppress(CqsaError):  # its vectors are too long, or a filter is missing: the table says so
            array = opener.array(parse_reference(found.path, locking)._replace(name=dataset.name))
            if dataset.layout in LAYOUTS and array.shape[-1] <= MAX_HEAD_DIM:
                return _cost_of(array, array.stored.label)
            if grid:  # no call reads it without patches
                return _cost_of(Patches(array, PatchGeometry.of_cells(array.shape, len(grid))), array.stored.label)
    return None


def _cost_of(array: DiskArray | Patches, label: str) -> ReadingCost:
    # The result goes to a file, which is not created: in memory, it might not fit.
    # An array matches itself, so its labels are not read.
    arguments = describe_arguments(q=array, k=array, v=array)
    request = Request(arguments=arguments, out="out.h5", dry_run=True, inputs_are_matched=True)
    with prepared(request) as job:
        chosen = job.plan.chosen
        rate = _read_rate(job.inputs.k, chosen.heads, chosen.residency.key_chunk)
        read_s = chosen.traffic.input_read_bytes / rate
        return ReadingCost(label, job.plan.device, rate, read_s, job.plan.expected_s)


def _read_rate(source: TokenSource, heads: int, tokens: int) -> float:
    """Return the bytes per second of reads of ``heads`` heads and at most ``tokens`` tokens.

    Chunks may also hold other heads. Decoding these adds to the time, but not to the bytes.
    """
    token_bytes = source.shape[3] * source.dtype.itemsize * heads
    length = max(1, min(tokens, source.shape[2], BLOCK_BYTES // token_bytes))
    out = np.empty((1, heads, length, source.shape[3]), source.dtype)
    rates = []
    for block in range(BLOCKS):  # across the array, so that they are not all cached
        start = (source.shape[2] - length) * block // (BLOCKS - 1)
        began = time.perf_counter()
        source.read(Range(0, 1), Range(0, heads), Range(start, start + length), out)
        rates.append(out.nbytes / (time.perf_counter() - began))
        if out.nbytes / rates[-1] > ENOUGH_S:
            break
    return median(rates)


def disk_rates(folder: str) -> tuple[float, float] | None:
    """Return the bytes per second at which an unnamed file in ``folder`` is read and written; None if that fails."""
    block = np.frombuffer(np.random.default_rng(0).bytes(1 << 20), np.uint8)  # file systems may compress
    with suppress(OSError), tempfile.TemporaryFile(dir=folder) as unnamed:
        if shutil.disk_usage(folder).free < 16 * DISK_TRIAL_BYTES:  # running jobs may need the rest
            return None
        file = RawFile.of_descriptor(unnamed.fileno(), folder)
        read_s = []
        write_s = []
        for _ in range(2):  # the faster trial counts
            began = time.perf_counter()
            for position in range(0, DISK_TRIAL_BYTES, len(block)):
                file.write_from(block, position)
            file.sync()
            write_s.append(time.perf_counter() - began)
            # Drop the whole file from the page cache. If that fails, reading would measure the memory.
            if not host.drop_from_cache(file.descriptor, 0, 0):
                return None
            began = time.perf_counter()
            list(file.read_ahead([(0, DISK_TRIAL_BYTES)]))
            read_s.append(time.perf_counter() - began)
        return DISK_TRIAL_BYTES / min(read_s), DISK_TRIAL_BYTES / min(write_s)
    return None
