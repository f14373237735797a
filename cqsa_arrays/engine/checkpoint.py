"""The interface through which a run reports its position between two work items, and can be saved and stopped."""

from __future__ import annotations

from typing import Protocol

from .resident import Resident
from .schedule import Position, Work
from .statefile import StateFile


class Checkpoint(Protocol):
    """Receives the position of a run from the executor, and saves it if the job can be resumed."""

    @property
    def start(self) -> Position:
        """The position at which the run starts."""

    @property
    def states(self) -> StateFile | None:
        """The file in which states are saved, or None."""

    def reached(self, position: Position, resident: Resident) -> None:
        """Record that all work before ``position`` was submitted. May save the run, and may raise to stop it."""

    def done(self, work: Work) -> None:
        """Record that ``work`` was submitted. It lies before the next position."""
