"""Refuse to write over existing data if a new version of a library hides where an input is stored."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from ...system.errors import ArgumentError
from ...system.library_internals import noting_lost_attributes


@contextmanager
def refusing_untraced_inputs() -> Iterator[None]:
    """Raise ArgumentError after a block that compares ``out`` with the inputs, if it could not trace one of them."""
    with noting_lost_attributes() as lost:
        yield
    for library, attribute in lost.items():
        sentence = f"it may hold an input: this version of {library} lacks the attribute {attribute}, which would tell"
        remedy = (
            f"Pass the name of a new file, or leave out out. Or upgrade cqsa_arrays, or install an older {library}."
        )
        raise ArgumentError("out", "existing data, which may be an input", "a new file", remedy, sentence=sentence)
