"""Options that take one mask or bias. If one is repeated, the last array counts, and the command warns."""

from __future__ import annotations

import logging
from argparse import Action, ArgumentParser, Namespace
from typing import Any

from ..system.wording import joined_words

logger = logging.getLogger("cqsa_arrays")


class SingleArray(Action):
    """Stores the last value of an option, and notes the ones that it replaces in ``replaced_arrays``, by option.

    It cannot warn by itself, because the command sets up its log only after it has parsed its arguments.
    """

    def __call__(self, parser: ArgumentParser, namespace: Namespace, value: Any, typed: str | None = None) -> None:
        replaced = vars(namespace).setdefault("replaced_arrays", {})
        flag = self.option_strings[0]
        earlier = [*replaced.get(flag, ()), getattr(namespace, self.dest)]
        replaced[flag] = [array for array in earlier if array not in (None, value)]
        setattr(namespace, self.dest, value)


def warn_of_replaced_arrays(arguments: Namespace) -> None:
    """Warn if a repeated option has replaced an array by another."""
    ignored = []
    for flag, arrays in getattr(arguments, "replaced_arrays", {}).items():
        ignored += [f"{flag} {array}" for array in arrays]
    if ignored:
        logger.warning(
            "the command ignores %s, because only the last of a repeated option counts. Give each option once; to"
            " apply several arrays, combine them into one",
            joined_words(ignored),
        )
