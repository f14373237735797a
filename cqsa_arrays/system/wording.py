"""Messages that name settings and functions, which are written differently in Python and on the command line.

``str`` writes a message for Python. The command line writes it with its own options, which it takes from its parser
(``cli.spelling``).
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from types import FunctionType, GeneratorType


@dataclass(frozen=True, slots=True)
class Choice:
    """A setting in a message: its name, and its value unless that is None. ``...`` is a placeholder for any value.

    In Python, a ``rare`` setting is a field of ``Options``.

    >>> str(Choice("memory")), str(Choice("memory", "2GiB")), str(Choice("scratch", ..., rare=True))
    ('memory', "memory='2GiB'", 'Options(scratch=...)')
    """

    name: str
    value: object = None
    rare: bool = False

    def __str__(self) -> str:
        if self.value is None:
            return self.name
        value = "..." if self.value is ... else repr(self.value)
        text = f"{self.name}={value}"
        return f"Options({text})" if self.rare else text


@dataclass(frozen=True, slots=True)
class Call:
    """A public function in a message, called for the output file ``path``; without ``path``, only its name.

    Its subcommand has the same name. ``function`` is its name in Python if that is different; ``settings`` are then not
    shown.

    >>> str(Call("verify")), str(Call("resume", "out.h5", (Choice("device", "cpu"),)))
    ('cqsa.verify', "cqsa.resume('out.h5', device='cpu')")
    """

    name: str
    path: str | None = None
    settings: tuple[Choice, ...] = ()
    function: str = ""

    def __str__(self) -> str:
        if self.path is None:
            return f"cqsa.{self.name}"
        if self.function:
            return f"{self.function}({self.path!r})"
        return f"cqsa.{self.name}({', '.join([repr(self.path), *map(str, self.settings)])})"


@dataclass(frozen=True, slots=True)
class Advice:
    """Text that is not the same for ``python`` as for a ``command``, because only one of them can do something."""

    python: str
    command: str

    def __str__(self) -> str:
        return self.python


@dataclass(frozen=True, slots=True)
class Phrase:
    """Text that may contain choices and calls.

    >>> str(Phrase.of("Pass ", Choice("device", "cpu"), "."))
    "Pass device='cpu'."
    """

    parts: tuple[object, ...]

    @classmethod
    def of(cls, *parts: object) -> Phrase:
        """Make a phrase of text, choices, calls and phrases. Other values are converted with ``str``."""
        return cls(tuple(part if isinstance(part, _PART_TYPES) else str(part) for part in parts))

    def __str__(self) -> str:
        return self.spelled(str)

    def contains(self, wanted: object) -> bool:
        """Whether ``wanted`` is a part of this phrase, or of a phrase within it.

        >>> Phrase.of("Or ", Phrase.of(Choice("restart"))).contains(Choice("restart"))
        True
        """
        return any(part == wanted or (isinstance(part, Phrase) and part.contains(wanted)) for part in self.parts)

    def spelled(self, spell: Callable[[Named], str]) -> str:
        """The text, with ``spell(part)`` for each choice, call and advice."""
        parts = (part.spelled(spell) if isinstance(part, Phrase) else part for part in self.parts)
        return "".join(spell(part) if isinstance(part, Named) else str(part) for part in parts)


Named = Choice | Call | Advice  # no type statement, which isinstance would refuse
_PART_TYPES = (str, Choice, Call, Advice, Phrase)

_BUILTIN_TYPES = {
    type(None): "None", bool: "a boolean", int: "an integer", float: "a float", complex: "a complex number",
    str: "a string", bytes: "bytes", list: "a list", tuple: "a tuple", dict: "a dict", set: "a set", range: "a range",
    slice: "a slice", FunctionType: "a function", GeneratorType: "a generator",
}  # fmt: skip


def type_phrase(value: object) -> str:
    """Return what kind of object ``value`` is, as a noun phrase.

    >>> type_phrase([1]), type_phrase(None), type_phrase(Choice("out"))
    ('a list', 'None', 'an object of type Choice from cqsa_arrays')
    """
    kind = type(value)
    if kind in _BUILTIN_TYPES:
        return _BUILTIN_TYPES[kind]
    return f"an object of type {_public_name(kind)}"


def _public_name(kind: type) -> str:
    """Return the name under which users import ``kind``. If no module exports it, name its library instead."""
    name = kind.__qualname__
    if kind.__module__ in ("builtins", "__main__"):
        return name
    library, *submodules = str(kind.__module__).split(".")
    path = library.lstrip("_")  # io exports the classes of _io
    for submodule in submodules:
        if _exports(path, kind):
            break
        # Our own submodules are private too, although their names have no underscore.
        if submodule.startswith("_") or library == "cqsa_arrays":
            return f"{name} from {library}"
        path = f"{path}.{submodule}"
    if library.startswith("_") and not _exports(path, kind):
        return name
    return f"{path}.{name}"


def _exports(path: str, kind: type) -> bool:
    """Whether the module ``path`` is imported, and has ``kind`` under its name."""
    module = sys.modules.get(path)
    names = getattr(module, "__dict__", {})
    # Asking for any other name could make a module warn that it is deprecated.
    is_listed = kind.__name__ in names or kind.__name__ in names.get("__all__", ())
    return is_listed and getattr(module, kind.__name__, None) is kind


def joined_words(words: Sequence[str], conjunction: str = "and") -> str:
    """Return ``words`` as a list in a sentence.

    >>> joined_words(["q"]), joined_words(["q", "k", "v"]), joined_words(["q", "k"], "or")
    ('q', 'q, k and v', 'q or k')
    """
    if len(words) < 2:
        return "".join(words)
    return f"{', '.join(words[:-1])} {conjunction} {words[-1]}"
