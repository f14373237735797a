"""The kinds of values that options take, converted from text. The library checks whether they are valid."""

from __future__ import annotations

import argparse
import os
import re
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

from ..system.units import parse_count, parse_seconds

DTYPE_NAMES = {
    "half": "float16", "f2": "float16", "fp16": "float16", "bf16": "bfloat16", "single": "float32", "f4": "float32",
    "fp32": "float32", "double": "float64", "f8": "float64", "fp64": "float64",
}  # fmt: skip

LOCKING: dict[str, bool | str] = {"on": True, "off": False, "best-effort": "best-effort"}

# The forms of sbatch's --time, except for its bare minutes: for every option of ours, a bare number is seconds.
_SBATCH_TIMES = (
    r"(?P<minutes>\d+):(?P<seconds>\d+)",
    r"(?P<hours>\d+):(?P<minutes>\d+):(?P<seconds>\d+)",
    r"(?P<days>\d+)-(?P<hours>\d+)(:(?P<minutes>\d+)(:(?P<seconds>\d+))?)?",
)


class Kind(NamedTuple):
    """A kind of value: its name in the help, and its usual ``words`` for suggestions and completion.

    ``parse`` raises ValueError, KeyError or OverflowError for a text that is not as ``expected``.
    """

    metavar: str
    parse: Callable[[str], Any] = str
    expected: str = ""
    words: tuple[str, ...] = ()

    def convert(self, text: str) -> Any:
        """Return the value of ``text``; the ``type`` of an argument for argparse."""
        try:
            return self.parse(text)
        except (ValueError, KeyError, OverflowError) as error:
            raise argparse.ArgumentTypeError(f"found {text!r}; expected {self.expected}") from error


def _count_or_all(text: str) -> int | None:
    return None if text == "all" else parse_count(text)


def _series(text: str) -> int | str:
    if text == "all":
        return text
    if not text.isdecimal():
        raise ValueError(text)
    return int(text)


def _window(text: str) -> tuple[int | None, int | None]:
    left, right = map(_count_or_all, text.split(","))
    return left, right


def _list_of(parse: Callable[[str], Any], text: str) -> list[Any]:
    """Return the values of the entries of ``text``, which are separated by commas."""
    return [parse(entry) for entry in text.split(",")]


def _radius(text: str) -> tuple[int, int]:
    """Return the cells before and after a query for one number, or for two with a colon."""
    before, colon, after = text.partition(":")
    return int(before), int(after if colon else before)


def _axis(text: str) -> int | str:
    """Return the number of an axis, or else the name of a dimension."""
    if not text:
        raise ValueError(text)
    return int(text) if text.removeprefix("-").isdecimal() else text


def _list_or_array(parse: Callable[[str], Any], text: str) -> list[Any] | str:
    """Return the numbers of a list, or the text itself if it names a dataset."""
    try:
        return _list_of(parse, text)
    except ValueError:
        if ":" in text or os.path.exists(text):  # a file may hold a single array
            return text
        raise


def _tolerance(text: str) -> float:
    if not float(text) >= 0:  # NaN, too. Infinity accepts every error
        raise ValueError(text)
    return float(text)


def _time_limit(text: str) -> float:
    """Return the seconds of a time as sbatch writes it, or as our other options take it."""
    for pattern in _SBATCH_TIMES:
        match = re.fullmatch(pattern, text)
        if match:
            parts = {unit: int(number) for unit, number in match.groupdict(default="0").items()}
            return timedelta(**parts).total_seconds()
    return parse_seconds(text, "time")


def _named(text: str) -> tuple[str, str]:
    name, _, value = text.partition("=")
    if not (name and value):
        raise ValueError(text)
    return name, value


WHOLE = Kind("N", parse_count, "a whole number, such as 512, 10k or 1e5")
ROWS = Kind("N", _count_or_all, 'a whole number or "all"')
SERIES = Kind("N", _series, 'a number, counted from 0, or "all"', ("all",))
WINDOW = Kind("LEFT,RIGHT", _window, 'two numbers or "all", such as 4095,0')
SIZES = Kind("N,...", partial(_list_of, int), "odd numbers, such as 3 or 1,5,5")
RADII = Kind("R,...", partial(_list_of, _radius), "whole numbers or BEFORE:AFTER, such as 3 or 4:0,2,2")
AXIS = Kind("AXIS", _axis, "the number or the name of an axis, such as 2 or lon")
AXES = Kind("AXIS,...", partial(_list_of, _axis), "numbers or names of axes, such as 0,1 or lat,lon")
NUMBER = Kind("X", float, "a number, such as 0.125 or 1e-3")
TOLERANCE = Kind("X", _tolerance, "a number, at least 0, such as 1e-6")
NUMBERS = Kind(
    "N,...", partial(_list_or_array, parse_count), "whole numbers, such as 512,300, or a dataset, such as file.h5:/n"
)
FLOATS = Kind("X,...", partial(_list_or_array, float), "numbers, such as 0.5,0.25, or a dataset, such as file.h5:/x")
TIME = Kind("TIME", partial(parse_seconds, argument="time"), "seconds, or a time with s, min, h or d, such as 8h")
TIME_LIMIT = Kind("TIME", _time_limit, "seconds, or a time such as 8h, 08:00:00 or 1-00:00:00")
NAMED = Kind("NAME=FILE.h5:/PATH", _named, "a name and an array, such as x=file.h5:/x")
WHETHER = Kind("MODE", LOCKING.__getitem__, ", ".join(LOCKING), tuple(LOCKING))
SIZE = Kind("SIZE")
OUT = Kind("OUT.h5")
PLACE = Kind("FILE.h5:/PATH")
DTYPE = Kind(
    "DTYPE", lambda text: DTYPE_NAMES.get(text.lower(), text), words=tuple(dict.fromkeys(DTYPE_NAMES.values()))
)
LAYOUT = Kind("LAYOUT", words=("bhnd", "bnhd", "hnd", "nhd", "nd"))
DEVICE = Kind("DEVICE", words=("cpu", "cuda"))
COVER = Kind("COVER", words=("auto", "cqs", "rectangular"))
KERNEL = Kind("KERNEL", words=("auto", "vector", "numba"))
READS = Kind("MODE", words=("auto", "mapped", "positioned"))
DEPTH = Kind("MODE", words=("sampled", "full", "trust"))
FILTER = Kind("FILTER", words=("gzip", "lzf"))
