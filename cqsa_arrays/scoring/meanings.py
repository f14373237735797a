"""What the numbers of ids and tables stand for, if their file says so: dates, or the categories of a column."""

from __future__ import annotations

from typing import NamedTuple


class Dates(NamedTuple):
    """A number ``n`` is ``origin_ns + n * step_ns`` nanoseconds after the first moment of a ``timeline``.

    That is a calendar, or else the text of an origin which is no date. ``unit`` is the text for messages.
    """

    unit: str
    step_ns: int
    origin_ns: int
    timeline: str


class Codes(NamedTuple):
    """The numbers at ``place`` are indices into ``categories``. A negative one is missing."""

    place: str
    categories: tuple[object, ...]

    def agrees_with(self, other: Codes) -> bool:
        """Whether equal codes stand for equal categories. Either may have further ones at its end."""
        count = min(len(self.categories), len(other.categories))
        return self.categories[:count] == other.categories[:count]


Meaning = Dates | Codes | None
