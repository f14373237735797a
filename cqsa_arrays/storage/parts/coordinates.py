"""Check that the parts of an array label their heads and features alike, because they are joined by position."""

from __future__ import annotations

from contextlib import ExitStack

from ..disk_array import DiskArray
from ..metadata.coordinates import stored_coordinates
from ..metadata.labels import check_positions
from ..opening.inspection import Locking
from ..stored_array import JOINED, StoredArray


def check_part_labels(stored: StoredArray, argument: str, locking: Locking) -> None:
    """Raise ArgumentError for a part whose coordinates contradict those of the first, except along the tokens.

    The parts must fit the layout of ``stored``. Other differences between the labels give a warning.
    """
    if stored.kind != JOINED:
        return
    named = [stored.oriented(part) for part in stored.parts if part.dimensions and 0 not in part.shape]
    if len(named) < 2:
        return
    first, *others = named
    with ExitStack() as first_stack:
        wanted = stored_coordinates(DiskArray(first, locking), first.dimensions or (), first_stack)
        axes = [axis for axis, letter in enumerate(stored.layout.name) if letter != "n" and wanted[axis] is not None]
        if not axes:
            return
        for part in others:
            with ExitStack() as stack:
                labels = stored_coordinates(DiskArray(part, locking), part.dimensions or (), stack)
                for axis in axes:
                    if labels[axis] is not None:
                        subject = f"{argument}, part {part.place}"
                        check_positions(labels[axis], wanted[axis], subject, first.place, of_features=True)
