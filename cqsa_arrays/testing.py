"""Checks that a file format or an array library can be an input or the output of attention.

The formats of this package pass them, and other packages can call them in their tests. Each raises an AssertionError
that says what is wrong.

>>> import numpy as np
>>> check_input(np.asfortranarray, layouts=["nhd"])
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import closing
from typing import Any

import numpy as np

from .api import attention
from .calls.arguments import compute_dtype, resolve_dtype
from .calls.options import Options
from .calls.resumable.control import resume
from .scoring.ranges import Range
from .storage import LAYOUTS, Layout, TokenSource, describe_argument, sampled_hash
from .system.errors import JobStopped
from .verification.api import verify

_AXES = {"b": 2, "h": 3, "n": 150, "d": 8}
_DTYPES = ("float16", "bfloat16", "float32", "float64")


def check_input(
    save: Callable[[np.ndarray], Any], *, layouts: Iterable[str] = LAYOUTS, dtypes: Iterable[str] = _DTYPES
) -> None:
    """Check that attention reads an array type or a file format correctly, block by block and each element once.

    .. versionadded:: 0.1.0
       In the second release with this number, commit 2f2028e.

    Parameters
    ----------
    save : callable
        Takes a NumPy array, stores it, and returns what a user would pass as an input: an array of your library, or
        the name of a file. It is called once for each combination of layout and dtype.
    layouts : iterable of {"bhnd", "bnhd", "hnd", "nhd", "nd"}, optional
        The layouts to test. The default is all of them.
    dtypes : iterable of {"float16", "bfloat16", "float32", "float64"}, optional
        The dtypes to test. The default is all of them.

    Raises
    ------
    AssertionError
        If a check fails.
    """
    for layout in layouts:
        for number, dtype in enumerate(dtypes):
            array = _normal(tuple(_AXES[axis] for axis in layout), dtype, seed=number)
            given = save(array)
            what = f"{dtype} in layout {layout}"
            with closing(describe_argument(given).opened(layout, Options()).tokens(layout)) as source:
                _check_source(source, Layout(layout).logical(array), what)
            expected = attention(array, array, array, layout=layout, device="cpu")
            result = np.asarray(attention(given, given, given, layout=layout, device="cpu"))
            assert np.array_equal(result, expected), f"{what}: attention differs from that of the NumPy array"


def _check_source(source: TokenSource, array: np.ndarray, what: str) -> None:
    """Check that ``source`` holds ``array``, by reading all of it and some random blocks."""
    assert source.shape == array.shape, f"{what}: the shape is {source.shape}, expected {array.shape}"
    assert source.dtype == array.dtype, f"{what}: the type is {source.dtype}"
    rng = np.random.default_rng(0)
    everything = [Range(0, length) for length in array.shape[:3]]
    random_blocks = [[_random_range(rng, length) for length in array.shape[:3]] for _ in range(8)]
    for place in (everything, *random_blocks):
        batch, heads, tokens = place
        expected = array[batch.slice, heads.slice, tokens.slice]
        out = np.full(expected.shape, np.nan, compute_dtype(array.dtype))
        read_before = source.bytes_read
        source.read(batch, heads, tokens, out)
        assert np.array_equal(out, expected), f"{what}: the elements of {place} differ"
        read_bytes = source.bytes_read - read_before
        if place == everything:
            assert read_bytes == array.nbytes, f"{what}: {read_bytes} bytes were read of {array.nbytes}"
        # Prefetching has no result to check: it only must not fail.
        for _ in source.prefetch(*place):
            pass
    # Jobs recognize their inputs by this hash, so it must not depend on how the elements are stored.
    with closing(describe_argument(np.ascontiguousarray(array), "array").tokens("bhnd")) as plain:
        assert sampled_hash(source) == sampled_hash(plain), f"{what}: jobs would not know it again"


def _random_range(rng: np.random.Generator, length: int) -> Range:
    start, stop = sorted(rng.choice(length + 1, 2, replace=False).tolist())
    return Range(start, stop)


def check_output(path: str | os.PathLike[str], load: Callable[[str], Any]) -> None:
    """Check that a job can write its output in a file format, even if it is stopped and resumed.

    .. versionadded:: 0.1.0
       In the second release with this number, commit 2f2028e.

    Parameters
    ----------
    path : str or path-like
        The output file, whose extension selects the format. It must not exist yet.
    load : callable
        Takes the path and returns the result, reading it as a user of the format would.

    Raises
    ------
    AssertionError
        If a check fails.
    """
    path = os.fspath(path)
    q = f"{path}.q.npy"
    np.save(q, _normal((2, 700, 16), "float32", seed=0))
    try:
        expected = attention(q, q, q, device="cpu", options=Options(chunks=7))
        options = Options(durable=True, chunks=7, lanes=2, max_time=1e-6)
        try:
            attention(q, q, q, out=path, device="cpu", options=options)
        except JobStopped:
            assert not os.path.exists(path), f"{path} has its name before it is complete"
        resume(path)
        np.testing.assert_allclose(np.asarray(load(path)), expected, atol=1e-5)
        assert verify(path).passed
    finally:
        os.remove(q)


def _normal(shape: tuple[int, ...], dtype: str, seed: int) -> np.ndarray:
    return np.random.default_rng(seed).standard_normal(shape).astype(resolve_dtype(dtype, np.dtype("f4")))
