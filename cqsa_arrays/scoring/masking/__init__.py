"""Masks: which keys a query sees."""

from . import condition as condition  # registers the operators and all built-in kinds of masks
