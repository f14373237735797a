"""Choose how contiguous datasets are read: through windows of a memory map, or by position. The bits are the same."""

from __future__ import annotations

from dataclasses import dataclass

from ..system.units import format_bytes
from .candidates import Candidate
from .cost import kernel_s
from .groups import COLUMNS, ROWS
from .machine import Rates
from .operands import Operand
from .problem import Problem

READS = ("auto", "mapped", "positioned")
# These add to the reference ``Rates``: the rate of copies from a map of the page cache, and the time to map and
# release one window.
MAPPED_BYTES_PER_S = 5e9
WINDOW_S = 15e-6
# Maps are the default unless they would add more than this share to the time of a run.
MAX_MAPPING_SHARE = 0.03
# The time of a run includes at least this long for creating and publishing an output file.
MIN_FILE_S = 0.01
# A GPU does not wait for readers that are busy for less than this share of its time.
HIDDEN_SHARE = 0.5


@dataclass(frozen=True, slots=True)
class ReadMethod:
    """How an input is read, and why."""

    mapped: bool
    reason: str

    def __str__(self) -> str:
        return f"{'memory-mapped' if self.mapped else 'positioned reads'} ({self.reason})"


def read_methods(problem: Problem, chosen: Candidate, asked: str, *, gpu: bool) -> dict[str, ReadMethod]:
    """Return the method of each input that is contiguous in a file, by name. ``asked`` is one of ``READS``.

    Windows take memory that every plan has for staging, so the choice changes neither a plan nor the smallest budget.
    """
    files = {name: operand for name, operand in problem.as_read.items() if operand.window_bytes or operand.map_obstacle}
    mappable = {name: operand for name, operand in files.items() if operand.window_bytes}
    share = _mapping_share(problem, chosen, mappable, gpu=gpu) if mappable and asked == "auto" else 0.0

    def method(operand: Operand) -> ReadMethod:
        if asked == "positioned" or (asked == "mapped" and operand.window_bytes):
            return ReadMethod(asked == "mapped", "asked for")
        if operand.map_obstacle:
            return ReadMethod(False, operand.map_obstacle)
        if share > MAX_MAPPING_SHARE:
            return ReadMethod(False, f"a memory map would make the job about {share:.0%} slower")
        return ReadMethod(True, f"the default on a local disk; windows of {format_bytes(operand.window_bytes)}")

    return {name: method(operand) for name, operand in files.items()}


def _mapping_share(problem: Problem, chosen: Candidate, mappable: dict[str, Operand], *, gpu: bool) -> float:
    """Return the time that mapping these inputs adds to a run, as a share of the run's time."""
    rates = Rates()
    sizes = chosen.residency
    total_bytes = max(1, problem.file_bytes)
    chunk_tokens: dict[str | None, int] = {ROWS: sizes.query_chunk, COLUMNS: sizes.key_chunk}
    # Sum the time to read through maps: the copies, and a window for each contiguous run, or several for a long one.
    read_bytes = mapped_s = 0.0
    for name, operand in mappable.items():
        _, heads, tokens, dim = operand.shape
        block_tokens = min(tokens, chunk_tokens.get(problem.axes[name], tokens))
        contiguous_heads = heads if operand.token_major else 1
        contiguous_bytes = max(1, block_tokens * dim * operand.itemsize * contiguous_heads * operand.stored_share)
        # The input's share of all reads of the run.
        operand_bytes = chosen.traffic.input_read_bytes * operand.file_bytes * operand.stored_share / total_bytes
        read_bytes += operand_bytes
        mapped_s += operand_bytes * (1 / MAPPED_BYTES_PER_S + WINDOW_S / min(contiguous_bytes, operand.window_bytes))

    # The plan's own estimate is of no use here: it assumes a cold disk, behind which the copies would hide.
    if gpu:  # a GPU waits for the blocks that first fill its memory
        compute_s = problem.pairs * rates.device_s(problem.rows.dtype, problem.flops_per_pair)
        first_s = mapped_s * min(1.0, chosen.memory_bytes / max(1.0, read_bytes))
        extra_s = first_s + max(0.0, mapped_s - HIDDEN_SHARE * compute_s)
        copies_s = read_bytes / rates.copied_bytes
    else:  # one thread copies from a map, whereas all threads share positioned reads
        compute_s = kernel_s(problem, rates, sizes.threads, merged_rows=0)
        extra_s = mapped_s - read_bytes / rates.cached_bytes / sizes.threads
        copies_s = read_bytes / (rates.cached_bytes * sizes.threads)
    file_s = MIN_FILE_S if problem.result.place == "file" else 0.0
    return extra_s / (compute_s + copies_s + rates.run_s + file_s)
