"""Advice for error messages: what to write instead of a step or parameter that cannot be traced."""

from __future__ import annotations

import traceback

_TOKENS = "query and key are the numbers of two tokens, not their vectors"
_VECTORS = f"{_TOKENS}. Those enter a score as product, or as squared_distance, whose root is the distance."
TABLE = (
    "If it has a number for each query, key or head, make a cqsa.table(array) first, and index that. If it has one for"
    " each pair, pass it as the mask or bias."
)
LARGE_INTEGERS = (
    "For ids, number them with one call of np.unique(..., return_inverse=True)[1] over all ids that are compared. For"
    " times, subtract one reference time from all of them while they are still integers, or use a coarser unit."
)
WHOLE_NUMBERS = (
    "Round the numbers to whole units first. For a condition on real numbers, write"
    " np.where(condition, product, -np.inf) in a score."
)
# Libraries whose functions need numbers, and those whose arrays a function may try to index.
_NUMERIC_LIBRARIES = ("scipy", "sklearn", "statsmodels", "torch", "jax")
_ARRAY_LIBRARIES = ("pandas", "xarray", "h5py", "dask")

_SPELLINGS = {
    "log1p": "np.log(1 + x)",
    "expm1": "np.exp(x) - 1",
    "log2": "np.log(x) / np.log(2)",
    "log10": "np.log(x) / np.log(10)",
    "exp2": "2**x",
    "fabs": "abs(x)",
    "sign": "np.where(x < 0, -1, x > 0)",
    "ceil": "-np.floor(-x)",
    "reciprocal": "1 / x",
    "expit": "1 / (1 + np.exp(-x))",
    "hypot": "np.sqrt(x**2 + y**2)",
    "fmax": "np.maximum(x, y)",
    "fmin": "np.minimum(x, y)",
    "isin": "(x == 1) | (x == 2)",
}
_VECTOR_FUNCTIONS = ("matmul", "dot", "sum", "norm", "einsum")
# The advice for a function of NumPy, by its name.
FOR_FUNCTION = {
    **{name: f"Write it as in {spelling}." for name, spelling in _SPELLINGS.items()},
    **dict.fromkeys(_VECTOR_FUNCTIONS, _VECTORS),
    "divide": "Divide with //, or multiply the other side.",
}
# The advice for an attribute that arrays have and symbols lack, by its name.
FOR_ATTRIBUTE = {"sum": _VECTORS, "astype": "Leave it out: a comparison counts as 0 or 1."}
FOR_LONG_FORMULA = (
    "A value that is used twice counts twice. np.clip, // and != are two operations; % uses its operands twice."
)
FOR_INFINITY = "Leave that limit out, or pass None to np.clip."
FOR_NAN = "A score of -np.inf hides a pair."
FOR_NON_FINITE_TABLE = "Only a table of the queries or keys may hold them. To hide pairs, use np.where or a mask."
FOR_NON_FINITE_CONDITION = "A condition computes with whole numbers. Replace them first, or use the table in a score."
FOR_PYTHON_CONDITION = (
    "Write np.where for if, np.minimum and np.maximum for min and max, and (a < b) & (b < c) for a < b < c."
)
FOR_FUNCTION_OF_NUMBERS = "Use NumPy's functions, such as np.exp."
FOR_ARRAY = f"If it holds a single number, pass array.item(). {TABLE}"


def constant_advice(kind: type) -> str:
    """Return what to pass instead of a constant of this type, which ``float`` refuses; "" if nothing is known."""
    if kind.__name__.endswith("Tracer"):
        return "A traced number has no value: make the call outside jax.jit, or through jax.pure_callback."
    if kind is type(None):
        return "Check that it returns its result."
    if kind.__name__ == "Quantity":
        return "Pass a plain number, in the unit of the points."
    return ""


def parameter_advice(name: str, argument: str) -> str:
    """Return what to do about the parameter ``name`` of a function that was passed as ``argument``."""
    if argument == "score":
        return f"Rename it, or give it a default value if it is a constant. {_VECTORS}"
    if name in ("product", "squared_distance"):
        return f"A mask cannot depend on vectors. Write a score: np.where({name} < limit, score, -np.inf)."
    return f"Rename it, or give it a default value if it is a constant. {_TOKENS}."


def is_indexing(error: BaseException) -> bool:
    """Whether ``error`` comes from an array or a list that was indexed by a symbol."""
    # Python raises a plain TypeError for a list, so only its message tells this case from others.
    is_of_list = isinstance(error, TypeError) and "indices must be integers" in str(error)
    return isinstance(error, IndexError) or is_of_list or _library_in(error, _ARRAY_LIBRARIES) is not None


def numeric_library(error: BaseException) -> str | None:
    """Return the library, such as "scipy", in one of whose functions ``error`` was raised."""
    return _library_in(error, _NUMERIC_LIBRARIES)


def _library_in(error: BaseException, libraries: tuple[str, ...]) -> str | None:
    for frame, _ in traceback.walk_tb(error.__traceback__):
        library = str(frame.f_globals.get("__name__")).partition(".")[0]
        if library in libraries:
            return library
    return None
