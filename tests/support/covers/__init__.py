"""Proof that a cover holds every visible pair exactly once."""
