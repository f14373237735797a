"""Why a call computes every pair."""

from __future__ import annotations


class NoSkipping(Exception):
    """Nothing can be skipped, or it would not pay. The message is the reason, which plans and summaries show.

    If the user can change that, the ``remedy`` says how, as a sentence without its full stop.
    """

    def __init__(self, reason: str, remedy: str = "") -> None:
        super().__init__(reason)
        self.remedy = remedy

    def detached(self) -> NoSkipping:
        """Return a copy without the traceback, whose frames hold inputs and sorted arrays."""
        return type(self)(str(self), self.remedy)


class NoRoomToSkip(NoSkipping):
    """Skipping might pay, but the budget is too small for it."""

    needed_bytes = 0  # the budget of the smallest plan, if that is what did not fit


class NoRoomToRead(NoRoomToSkip):
    """The budget is below the floor of about 6 MiB, or too small for the weights, so no first pass can even begin."""
