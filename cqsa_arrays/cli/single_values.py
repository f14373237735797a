"""Options for a mask or a bias that take one value. A second value would drop the first, so it is refused."""

from __future__ import annotations

from argparse import Action, ArgumentError, ArgumentParser, Namespace
from typing import Any


class SingleValue(Action):
    """Stores the value of an option, which may be repeated only with that value."""

    def __call__(self, parser: ArgumentParser, namespace: Namespace, value: Any, typed: str | None = None) -> None:
        if getattr(namespace, self.dest) not in (None, value):
            raise ArgumentError(self, "given twice, but only one value can apply. Give it once, with the two combined")
        setattr(namespace, self.dest, value)
