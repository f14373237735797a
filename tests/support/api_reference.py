"""What the reference page of the imported package lists. That is its public interface."""

import re
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

import cqsa_arrays

PAGE = Path(__file__).parents[2] / "docs/reference/api.md"
_DIRECTIVE = re.compile(r"^\.\. (?:auto\w+|data):: (?:cqsa_arrays\.)?([\w.]+)(\(\))?(?:\n +:members: (.*))?$", re.M)
_FIELD = re.compile(r"^ *(\w+(?:, \w+)*) : ", re.M)


class Entry(NamedTuple):
    """A listed ``name``, without "cqsa_arrays.". A class that users do not construct shows no arguments."""

    name: str
    shows_arguments: bool
    members: list[str]

    @property
    def value(self):
        return resolve(self.name)

    @property
    def attributes(self):
        """The attributes that the docstring of a class describes. Its parameters are attributes too."""
        if not isinstance(self.value, type):
            return []
        sections = self.value.__doc__.partition("See Also")[0]
        return [name for names in _FIELD.findall(sections) for name in names.split(", ")]


def entries():
    return [
        Entry(name, not empty_arguments, members.replace(",", " ").split())
        for name, empty_arguments, members in _DIRECTIVE.findall(PAGE.read_text(encoding="utf-8"))
    ]


def resolve(name):
    """Return what a dotted ``name`` means in the package, or None for an instance attribute. Raises if it is gone."""
    value = cqsa_arrays
    for part in name.split("."):
        if isinstance(value, type) and part in {*dir(value), *getattr(value, "__dataclass_fields__", ())}:
            return getattr(value, part, None)
        if hasattr(value, "__path__") and not hasattr(value, part):
            value = import_module(f"{value.__name__}.{part}")
        else:
            value = getattr(value, part)
    return value
