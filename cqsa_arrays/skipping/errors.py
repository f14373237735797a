"""Why a call computes every pair."""

from __future__ import annotations


class NoSkipping(Exception):
    """Nothing can be skipped, or it would not pay. The message is the reason, which plans and summaries show."""


class NoRoomToSkip(NoSkipping):
    """Skipping might pay, but the budget is too small for it."""
