"""The kinds of values that options take, converted from text. The library checks whether they are valid."""

from __future__ import annotations

import argparse
import math
import os
from collections.abc import Callable
from typing import Any, NamedTuple

from ..system.errors import ArgumentError
from ..system.units import parse_count, parse_seconds

DTYPE_NAMES = {
    "half": "float16", "f2": "float16", "fp16": "float16", "bf16": "bfloat16", "single": "float32", "f4": "float32",
    "fp32": "float32", "double": "float64", "f8": "float64", "fp64": "float64",
}  # fmt: skip

LOCKING: dict[str, bool | str] = {"on": True, "off": False, "best-effort": "best-effort"}


def whole(text: str) -> int:
    """Return a whole number, written such as 512, "10k" or "1e5"."""
    try:
        return parse_count(text)
    except ValueError as error:
        expected = "expected a whole number, such as 512, 10k or 1e5"
        raise argparse.ArgumentTypeError(f"invalid int value: {text!r}; {expected}") from error


def window(text: str) -> tuple[int | None, int | None]:
    """Return the two widths of a window, written such as "4095,0"; None for "all"."""
    try:
        left, right = (None if width == "all" else parse_count(width) for width in text.split(","))
    except ValueError as error:
        raise argparse.ArgumentTypeError(f'{text!r}: expected two numbers or "all", such as 4095,0') from error
    return left, right


def numbers(text: str) -> list[int] | str:
    """Return whole numbers written such as "512,300", or the text itself if it names a data set."""
    return _list_or_array(text, parse_count, "whole numbers, such as 512,300, or a data set, such as file.h5:/lengths")


def floats(text: str) -> list[float] | str:
    """Return numbers written such as "0.5,0.25", or the text itself if it names a data set."""
    return _list_or_array(text, float, "numbers, such as 0.5,0.25, or a data set, such as file.h5:/slopes")


def _list_or_array(text: str, parse: Callable[[str], Any], expected: str) -> list[Any] | str:
    try:
        return [parse(number) for number in text.split(",")]
    except ValueError as error:
        if ":" in text or os.path.exists(text):  # a file may hold a single array
            return text
        raise argparse.ArgumentTypeError(f"{text!r}: expected {expected}") from error


def rows(text: str) -> int | None:
    """Return a number of rows; None for "all"."""
    try:
        return None if text == "all" else parse_count(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f'{text!r}: expected a whole number or "all"') from error


def seconds(text: str) -> float:
    """Return the seconds of a time such as "90s" or "8h"."""
    try:
        return parse_seconds(text, "time")
    except ArgumentError as error:
        raise argparse.ArgumentTypeError(f"found {error.found}; expected {error.expected}") from error


def number(text: str) -> float:
    """Return a number."""
    try:
        return float(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{text!r}: expected a number, such as 0.125 or 1e-3") from error


def tolerance(text: str) -> float:
    """Return a number of at least 0. Infinity accepts every error."""
    try:
        found = float(text)
    except ValueError:
        found = math.nan
    if not found >= 0:  # NaN, too
        raise argparse.ArgumentTypeError(f"{text!r}: expected a number, at least 0, such as 1e-6")
    return found


def dtype(text: str) -> str:
    """Return the NumPy name of an element type that has another common name; other text unchanged."""
    return DTYPE_NAMES.get(text.lower(), text)


def locking(text: str) -> bool | str:
    """Return the ``locking`` argument of h5py."""
    if text not in LOCKING:
        raise argparse.ArgumentTypeError(f"{text!r}: expected {', '.join(LOCKING)}")
    return LOCKING[text]


def named(text: str) -> tuple[str, str]:
    """Parse a name with its value: "x=file.h5:/x"."""
    name, _, value = text.partition("=")
    if not (name and value):
        raise argparse.ArgumentTypeError(f"found {text!r}; expected a name and a place, such as x=file.h5:/x")
    return name, value


class Kind(NamedTuple):
    """A kind of value: its name in the help, its converter, and its usual values for suggestions and completion."""

    metavar: str
    type: Callable[[str], Any] | None = None
    words: tuple[str, ...] = ()


WHOLE, ROWS = Kind("N", whole), Kind("N", rows)
NUMBER, TOLERANCE = Kind("X", number), Kind("X", tolerance)
SIZE, TIME = Kind("SIZE"), Kind("TIME", seconds)
OUT, PLACE, NAMED = Kind("OUT.h5"), Kind("FILE.h5:/PATH"), Kind("NAME=PLACE", named)
DTYPE = Kind("TYPE", dtype, ("float16", "bfloat16", "float32", "float64"))
WHETHER = Kind("WHETHER", locking, tuple(LOCKING))
LAYOUT = Kind("LAYOUT", words=("bhnd", "bnhd", "hnd", "nhd", "nd"))
DEVICE = Kind("DEVICE", words=("cpu", "cuda"))
COVER = Kind("COVER", words=("auto", "cqs", "rectangular"))
KERNEL = Kind("KERNEL", words=("auto", "vector", "numba"))
READS = Kind("HOW", words=("auto", "mapped", "positioned"))
DEPTH = Kind("DEPTH", words=("sampled", "full"))
FILTER = Kind("FILTER", words=("gzip", "lzf"))
