"""What to pass instead of elements that are not real numbers."""

from __future__ import annotations

from typing import Any

import numpy as np

TIMES = "Choose an origin and a unit: (times - origin) / np.timedelta64(1, 's')."
DURATIONS = "Choose a unit: durations / np.timedelta64(1, 's')."
COLUMN_OF_IDS = "For one id for each token, pass np.ravel(ids), or np.ravel(cqsa.open(name)) if they are in a file."
_SEGMENT_IDS = ("query_ids", "key_ids")


def dtype_advice(dtype: np.dtype, argument: str) -> str:
    """Return advice on how to convert an array of ``dtype`` to real numbers."""
    if argument in _SEGMENT_IDS:
        return segment_advice(argument)
    if dtype.names:  # a structured type
        numeric = _numeric_fields(dtype)
        return (
            "Join the fields that you need:"
            f" numpy.lib.recfunctions.structured_to_unstructured({argument}[:][{numeric}], float)."
        )
    labels = _label_advice(argument)
    if dtype.kind == "O":  # Python objects
        return f"If it holds numbers or vectors, pass np.array(list({argument}), float).{labels}"
    if dtype.kind in "SUT":  # bytes and strings
        return f"If the text spells numbers, pass np.asarray({argument}).astype(float).{labels}"
    if dtype.kind == "c":  # complex
        if argument in ("q", "k", "v"):
            return "Pass the real and imaginary parts as separate coordinates."
        return f"Pass its real part, np.real({argument})."
    if dtype.kind == "M":
        return TIMES
    if dtype.kind == "m":
        return DURATIONS
    return f"Convert it explicitly, for example {argument}.astype('float64')."


def fits_table_advice(dtype: np.dtype, argument: str) -> str:
    """Return advice for a FITS table of astropy. It takes one name at a time, and only then applies TSCAL and TZERO."""
    columns = f"[{argument}[name].reshape(len({argument}), -1) for name in {_numeric_fields(dtype)}]"
    return f"Pass one column, or join those that you need: np.hstack({columns}, dtype=float)."


def _numeric_fields(dtype: np.dtype) -> list[str]:
    return [name for name in dtype.names or () if dtype[name].base.kind in "biuf"]  # bool, int, uint, float


def _label_advice(argument: str) -> str:
    """Return a further sentence on what to pass for labels. Class numbers have no meaningful average or distance."""
    column = f"np.ravel({argument})[:, None]"  # the labels may be a column already
    if argument == "v":
        return f" For labels, pass one-hot columns, which give the share of each class: {column} == np.unique(v)."
    if argument in ("q", "k", "x"):  # with the classes of each input alone, a column could mean two things
        return f" For labels, pass one-hot columns, with the same classes for all inputs: 1.0 * ({column} == classes)."
    if argument == "mask":
        return " To show the keys that have a label, pass np.asarray(mask) == label."
    if argument == "values":  # of a table, whose entries a formula compares
        return " For labels that you only compare, pass np.unique(values, return_inverse=True)[1]."
    return ""


def segment_advice(argument: str, numbering: str = "np.unique(query_ids, return_inverse=True)[1]") -> str:
    """Return advice on how to convert labels to segment ids. ``numbering`` is the code for the queries alone."""
    # If each array were numbered alone, one number could stand for two labels.
    together = (
        "ids = np.unique(np.concatenate([query_ids, key_ids], axis=-1), return_inverse=True)[1], and pass"
        " ids[..., :Nq], ids[..., Nq:] for Nq queries."
    )
    if argument == "key_ids":
        return f"Number the labels of queries and keys together: {together}"
    return f"Number the labels: {numbering}. If the keys have their own labels, number both together: {together}"


def column_advice(dtype: Any, column: str) -> str:
    """Return advice on how to convert a pandas column to numbers. ``column`` is the expression that selects it."""
    if column in _SEGMENT_IDS:
        return segment_advice(column, "pandas.factorize(query_ids)[0]")  # np.unique cannot sort missing labels
    if column.startswith(_SEGMENT_IDS):  # a column of a data frame
        return f"If this column holds the labels of the segments, pass it alone: {column}."
    one_hot = f"one-hot columns with pandas.get_dummies({column}, dtype=float)"
    if str(dtype) == "category":
        return f"Convert it to {one_hot}, or with {column}.astype(float) if its categories are quantities."
    if dtype.kind == "M":
        return TIMES
    if dtype.kind == "m":
        return DURATIONS
    if dtype.kind == "c":
        return "Pass the real and imaginary parts as separate columns."
    return f"Convert numbers with {column}.astype(float), vectors with np.stack({column}), and labels to {one_hot}."
