"""Notice an input that was edited after its forward pass, where the sampled hashes miss the edit."""

from __future__ import annotations

import logging
from collections.abc import Mapping

from ...calls.request import Request
from ...durable import InputWatch, KnownInput
from ...durable.provenance.finished import written_time_ns
from ...storage.inputs import Inputs
from ...system.errors import as_storage_error
from ...system.wording import joined_words

logger = logging.getLogger("cqsa_arrays")


def edited_inputs(
    path: str, recorded: Mapping[str, KnownInput], current: Mapping[str, KnownInput], inputs: Inputs, request: Request
) -> list[str]:
    """Return the names of the ``inputs`` that are newer than ``path``, and have another full hash than it records."""
    with as_storage_error(path):
        written_ns = written_time_ns(path)
    in_doubt = {}
    for name, now in current.items():
        is_compared = now.full is not None  # by the caller's full check
        if recorded[name].full is not None and not is_compared and _is_newer(now, written_ns):
            in_doubt[name] = now
    watch = InputWatch(inputs, in_doubt, locking=request.locking, progress=request.options.progress)
    return watch.with_other_hashes(recorded)


def _is_newer(known: KnownInput, written_ns: int) -> bool:
    if known.hints is None:  # an array in memory
        return False
    # A file that is moved or copied into place may keep its modification time. Times are coarse, so a tie counts.
    return max(known.hints.mtime_ns, known.hints.ctime_ns) >= written_ns


def warn_of_samples(path: str, recorded: Mapping[str, KnownInput]) -> None:
    """Warn that a full check is not possible, if the file ``path`` lacks the full hash of an input."""
    names = [name for name, record in recorded.items() if record.full is None]
    if names:
        logger.warning(
            "forward: %s records only sampled hashes of %s, so a full check is not possible, and a small edit goes"
            " unnoticed. Leave it out to compute the forward pass again, or write it with a full check, too",
            path, joined_words(names),
        )  # fmt: skip
