"""DataFrames and Series of pandas, as arrays that are sliced by position."""

from __future__ import annotations

import sys
from typing import Any

import numpy as np

from ...system.errors import ArgumentError


def is_frame(array: object) -> bool:
    """Whether ``array`` is a DataFrame or a Series. Does not import pandas."""
    pandas = sys.modules.get("pandas")
    return pandas is not None and isinstance(array, (pandas.DataFrame, pandas.Series))


class FrameArray:
    """The values of ``frame`` in the common type of its columns. Raises ArgumentError for a column without numbers."""

    def __init__(self, frame: Any, argument: str) -> None:
        self._frame, self.shape = frame, frame.shape
        dtypes = {np.dtype(bool)}
        for name, declared in frame.dtypes.items() if frame.ndim == 2 else [(frame.name, frame.dtype)]:
            dtype = getattr(declared, "numpy_dtype", getattr(declared, "subtype", declared))  # nullable, or sparse
            if declared.kind not in "biuf":
                remedy = "Leave it out, or convert it to numbers: labels with pandas.factorize, times with a unit."
                raise ArgumentError(argument, f"the column {name!r} of type {declared}", "numbers", remedy)
            dtypes.add(dtype)
        self.dtype = np.result_type(*dtypes)

    def __getitem__(self, key: tuple[Any, ...]) -> np.ndarray:
        block = self._frame.iloc[key[0]]  # rows first: selecting columns may copy them whole
        block = block.iloc[:, key[1]] if len(key) > 1 else block
        missing = block.isna().to_numpy()
        if not missing.any():
            return block.to_numpy(self.dtype)
        return np.ma.MaskedArray(block.to_numpy(np.float64, na_value=0).astype(self.dtype), missing)
