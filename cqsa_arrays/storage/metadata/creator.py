"""Recognize an output of this package by its attribute ``creator``."""

from __future__ import annotations


def is_own_creator(creator: object) -> bool:
    """Whether the attribute ``creator`` of a file names any version of this package.

    >>> is_own_creator("cqsa_arrays 0.1.0"), is_own_creator(None)
    (True, False)
    """
    return str(creator).startswith("cqsa_arrays ")
