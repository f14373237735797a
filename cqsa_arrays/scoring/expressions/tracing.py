"""Turn a user's function into an expression tree, by calling it once with symbols."""

from __future__ import annotations

import inspect
import linecache
import math
import sys
import traceback
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial, reduce
from typing import Any

import numpy as np
from numpy.lib.mixins import NDArrayOperatorsMixin as Operators

from ...system.errors import ArgumentError
from ...system.wording import joined_words, type_phrase
from . import advice, formula, integers
from .compared_tables import check_compared_tables
from .tree import DIFFERENCE, MAX_OPERATIONS, PREDICATES, Node, Table, nodes_of, of_tokens, variables_of, walk


class Refused(TypeError):
    """Raised while a function is traced, for what trees cannot express. ``remedy`` says what to write instead."""

    def __init__(self, found: str, remedy: str = "") -> None:
        super().__init__(found)
        self.remedy = remedy


def _refused_function(name: str) -> Refused:
    """Return the error for NumPy's function ``name``."""
    return Refused(f"np.{name}", advice.FOR_FUNCTION.get(name, ""))


@dataclass(frozen=True, slots=True)
class Language:
    """The variables and operations that a function may use if it is passed as ``argument``.

    ``rules`` rewrite other NumPy functions in terms of the ``operations``. ``kind`` and ``remedy`` go into errors.
    """

    argument: str
    kind: str
    variables: tuple[str, ...]
    operations: Collection[str]
    rules: Mapping[str, Callable[..., Node]]
    remedy: str


def _is_predicate(node: Node) -> bool:
    if isinstance(node, tuple):
        return all(map(_is_predicate, node[2:])) if node[0] == "where" else node[0] in PREDICATES
    return node in (0.0, 1.0)


def _logical(name: str, *arguments: Node) -> Node:
    if not all(map(_is_predicate, arguments)):
        raise Refused("&, | or ~ on numbers instead of comparisons")
    return ("not", ("equal", *arguments)) if name == "xor" else (name, *arguments)


def _comparison(name: str, a: Node, b: Node) -> Node:
    """Return a comparison. Indices are compared by their difference, which is exact even where floats are not."""
    difference = ("subtract", a, b)
    return (name, a, b) if of_tokens(difference) is None else (name, difference, 0.0)


def _by_constant(name: str, a: Node, b: Node) -> Node:
    if variables_of(b) - {"batch", "head"} or (isinstance(b, float) and b < integers.MIN_OPERANDS[name]):
        raise Refused(f"np.{name} by something other than a positive whole number")
    return name, a, b


def _quotient(a: Node, b: Node) -> Node:
    return "divide", a, _with_signed_zeros(b)


def _with_signed_zeros(node: Node) -> Node:
    """Write -0 as an operation. It gives a quotient another sign than 0 does, but equals 0 in the keys of caches."""
    if isinstance(node, tuple):
        return (node[0], *map(_with_signed_zeros, node[1:]))
    is_negative_zero = isinstance(node, float) and node == 0 and math.copysign(1, node) < 0
    return ("negative", 0.0) if is_negative_zero else node


def _power(base: Node, exponent: Node) -> Node:
    """Return ``base ** exponent`` in the operations of formulas."""
    if not isinstance(exponent, float):
        return "where", exponent, _variable_power(base, exponent), 1.0
    if exponent == 0:
        return 1.0
    if exponent < 0:
        return _quotient(1.0, _power(base, -exponent))
    if exponent.is_integer():
        factors = [base] * min(int(exponent), MAX_OPERATIONS + 2)  # Symbol refuses a product this long anyway
        return reduce(lambda a, b: ("multiply", a, b), factors)
    return ("sqrt", base) if exponent == 0.5 else _by_logarithm(base, exponent)


def _by_logarithm(base: Node, exponent: Node) -> Node:
    return "exp", ("multiply", exponent, ("log", base))


def _variable_power(base: Node, exponent: Node) -> Node:
    """Return the power for exponents other than 0. As in NumPy, integer exponents allow a negative base."""
    may_be_negative = base < 0 if isinstance(base, float) else base not in (formula.SQUARE, *integers.VARIABLES)
    is_integer_exponent = "equal", ("floor", exponent), exponent
    unsigned_base = ("where", is_integer_exponent, ("absolute", base), base) if may_be_negative else base
    power = _by_logarithm(unsigned_base, exponent)
    if all(integers.is_of_indices(part) and integers.first_fraction(part) is None for part in (base, exponent)):
        # Round a power of integers, so that it is 8, not 7.9999995.
        rounded = "floor", ("add", _by_logarithm(("absolute", base), ("absolute", exponent)), 0.5)
        power = "where", ("less", exponent, 0.0), ("divide", 1.0, rounded), rounded
    if not may_be_negative:
        return power
    is_odd_exponent = "equal", _FORMULA_RULES["remainder"](exponent, 2.0), 1.0
    sign = "where", ("and", ("less", base, 0.0), is_odd_exponent), -1.0, 1.0
    return "multiply", sign, power


_RULES: dict[str, Callable[..., Node]] = {
    "positive": lambda a: a,
    "square": lambda a: _power(a, 2.0),
    **{f"{kind}_{name}": partial(_logical, name) for kind in ("bitwise", "logical") for name in ("and", "or", "xor")},
    **dict.fromkeys(("invert", "logical_not"), partial(_logical, "not")),
}
_FORMULA_RULES: dict[str, Callable[..., Node]] = {
    **{name: partial(_comparison, name) for name in ("less", "less_equal", "equal")},
    "power": _power,
    "divide": _quotient,
    "floor_divide": lambda a, b: ("floor", _quotient(a, b)),
    "remainder": lambda a, b: ("subtract", a, ("multiply", b, ("floor", ("divide", a, b)))),
}
_CONDITION_RULES: dict[str, Callable[..., Node]] = {
    **{name: partial(_by_constant, name) for name in integers.MIN_OPERANDS},
    "less_equal": lambda a, b: ("not", ("less", b, a)),
}
_COMMON = "comparisons, & | ^ ~, abs, np.minimum, np.maximum, np.clip, np.where, cqsa.table"
FORMULAS = Language(
    "score", "a formula", formula.VARIABLES, formula.OPERATIONS, _RULES | _FORMULA_RULES,
    f"Formulas can use + - * / // % **, {_COMMON}, np.floor, np.exp, np.log, np.sqrt, np.tanh.",
)  # fmt: skip
CONDITIONS = Language(
    "mask", "a condition", integers.VARIABLES, integers.OPERATIONS, _RULES | _CONDITION_RULES,
    f"Conditions can use + - *, // % ** by constants or functions of head and batch, {_COMMON}.",
)  # fmt: skip


class Symbol(Operators):
    """Stands for a variable, or for what was computed from variables, while a function is traced."""

    def __init__(self, node: Node, language: Language) -> None:
        if _operations(node) > MAX_OPERATIONS:
            raise Refused(f"more than {MAX_OPERATIONS} operations", advice.FOR_LONG_FORMULA)
        self.node = node
        self._language = language

    def _apply(self, name: str, *inputs: Any) -> Symbol:
        """Return the symbol of the NumPy function ``name`` of the ``inputs``. Raises Refused."""
        if name.startswith("greater"):
            return self._apply(name.replace("greater", "less"), *inputs[::-1])
        if name == "not_equal":
            return self._apply("invert", self._apply("equal", *inputs))
        rule = self._language.rules.get(name)
        nodes = map(_node_of, inputs)
        node = rule(*nodes) if rule else (name, *nodes)
        operations = {part[0] for part in walk(node) if isinstance(part, tuple)}
        if not operations <= {"table", *self._language.operations}:
            raise _refused_function(name)
        return Symbol(node, self._language)

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *inputs: Any, **options: Any) -> Symbol:
        if method != "__call__" or options:
            raise _refused_function(ufunc.__name__)
        return self._apply(ufunc.__name__, *inputs)

    def __array_function__(self, function: Any, _types: Any, arguments: tuple[Any, ...], options: Any) -> Symbol:
        if function is np.clip:
            limits = {name.removeprefix("a_"): limit for name, limit in options.items()}
            return self._apply("positive", arguments[0]).clip(*arguments[1:], **limits)
        if function is not np.where or len(arguments) != 3:
            raise _refused_function(function.__name__)
        return self._apply("where", *arguments)

    def clip(self, min: Any = None, max: Any = None) -> Symbol:
        """As ``numpy.ndarray.clip``."""
        raised = self if min is None else self._apply("maximum", self, min)
        return raised if max is None else self._apply("minimum", raised, max)

    def look_up(self, table: Table) -> Symbol:
        """Return ``table[self]``."""
        if self.node == DIFFERENCE and len(table) % 2 == 0:
            raise Refused("key - query to index a table with an even number of entries, instead of 2 r + 1")
        if self.node not in (*integers.VARIABLES, DIFFERENCE):
            raise Refused("a table with an index other than head, batch, query, key or key - query")
        if not table.is_finite:
            self._check_non_finite_table()
        entry = ("table", table.by_difference if self.node == DIFFERENCE else self.node, table)
        return Symbol(("less", 0.0, entry) if table.is_boolean else entry, self._language)

    def _check_non_finite_table(self) -> None:
        """Raise Refused unless this symbol may index a table that holds NaN or an infinity."""
        if self._language is CONDITIONS:
            raise Refused("a table that holds NaN or an infinity", advice.FOR_NON_FINITE_CONDITION)
        if self.node not in ("query", "key"):
            index = "key - query" if self.node == DIFFERENCE else self.node
            raise Refused(f"{index} to index a table that holds NaN or an infinity", advice.FOR_NON_FINITE_TABLE)

    def __bool__(self) -> bool:
        raise Refused("a Python condition, such as 'if', 'and' or min(...)", advice.FOR_PYTHON_CONDITION)

    def __float__(self) -> float:
        raise Refused("a function that needs a number, such as math.exp or float", advice.FOR_FUNCTION_OF_NUMBERS)

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"the attribute .{name}", name=name, obj=self)


# A symbol is immutable, like a number: x += y makes a new one.
for _name in ("add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "and", "or", "xor"):
    setattr(Symbol, f"__i{_name}__", getattr(Symbol, f"__{_name}__"))


def _operations(node: Node) -> int:
    return 1 + sum(map(_operations, node[1:])) if isinstance(node, tuple) and node[0] != "table" else 0


_CONSTANTS: ContextVar[list[Any] | None] = ContextVar("constants", default=None)


@contextmanager
def collected_constants() -> Iterator[list[Any]]:
    """Yield a list that gets the constants of the functions traced meanwhile. A tree keeps only their values."""
    constants: list[Any] = []
    token = _CONSTANTS.set(constants)
    try:
        yield constants
    finally:
        _CONSTANTS.reset(token)


def _node_of(given: Any) -> Node:
    """Return the node of a symbol or number."""
    if isinstance(given, Symbol):
        return given.node
    if isinstance(given, (np.ndarray, list, tuple)) and np.ndim(given):
        raise Refused("an array that is not a table", advice.FOR_ARRAY)
    if getattr(getattr(given, "mask", None), "shape", None) == () and given.mask:
        raise Refused("a masked number")
    constants = _CONSTANTS.get()
    if constants is not None:
        constants.append(given)
    try:
        number = float(given)
    except (TypeError, ValueError, RuntimeError) as error:
        raise Refused(type_phrase(given), advice.constant_advice(type(given))) from error
    if number == -math.inf:  # JSON has no infinities
        return "log", 0.0
    if not math.isfinite(number):
        raise Refused(f"the number {number}", advice.FOR_NAN if math.isnan(number) else advice.FOR_INFINITY)
    return number


def _signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature, even if lazy annotations have names that only a type checker imports."""
    if sys.version_info < (3, 14):
        return inspect.signature(function)
    from annotationlib import Format

    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def trace(function: Callable[..., Any], language: Language = FORMULAS) -> Node:
    """Return the tree that ``function`` computes from the variables that its parameters name.

    Other parameters keep their default values. If the function uses something that ``language`` lacks, an
    ArgumentError names the line.
    """
    argument = language.argument
    try:
        signature = _signature(function)
    except (TypeError, ValueError) as error:
        raise ArgumentError(argument, type_phrase(function), "a function", language.remedy) from error

    # Bind a symbol to each parameter that names a variable, unless functools.partial has fixed it.
    fixed = function.keywords if isinstance(function, partial) else {}
    call = signature.bind_partial()
    call.apply_defaults()
    for name in signature.parameters:
        if name in language.variables and name not in fixed:
            call.arguments[name] = Symbol(name, language)
        elif name not in call.arguments:
            expected = f"parameters out of {', '.join(language.variables)}"
            found = f"a function with the parameter {name}"
            sentence = (
                f"the function has the parameter {name}, but the possible ones are {joined_words(language.variables)}"
            )
            raise ArgumentError(argument, found, expected, advice.parameter_advice(name, argument), sentence=sentence)
    symbols = {name: value for name, value in call.arguments.items() if isinstance(value, Symbol)}
    # Symbols are passed by name, unless a parameter does not allow that.
    is_positional = any(parameter.kind == parameter.POSITIONAL_ONLY for parameter in signature.parameters.values())

    # The symbols record each operation, so the function's result holds the tree.
    try:
        node = _node_of(function(*call.args, **call.kwargs) if is_positional else function(**symbols))
    except Exception as error:
        refusal = _refusal(error, function, language)
        if refusal is None:  # a fault of the function itself
            raise
        raise refusal from error
    parts = list(walk(node))
    if not any(isinstance(part, str) for part in parts):
        sentence = "the function returns a constant"
        remedy = "Its result must depend on one of its parameters."
        raise ArgumentError(argument, "a function that returns a constant", language.kind, remedy, sentence=sentence)
    if any(isinstance(part, Table) and part.meaning for part in parts):
        check_compared_tables(node, argument)
    return node


def _refusal(error: Exception, function: Callable[..., Any], language: Language) -> ArgumentError | None:
    """Return the error that says why ``function`` cannot be traced, if symbols have caused ``error``."""
    line = _line_of(function, error)
    library = advice.numeric_library(error)
    if library is not None:
        remedy = f"Write its formula with NumPy. {language.remedy}"
        found = f"a function of {library}{line}"
        sentence = f"the function cannot be compiled, because it calls {library}{line}"
        return ArgumentError(language.argument, found, language.kind, remedy, sentence=sentence)
    if advice.is_indexing(error):
        found = f"an array that is indexed{line}"
        sentence = f"the function cannot be compiled, because it indexes an array{line}"
        return ArgumentError(language.argument, found, language.kind, advice.TABLE, sentence=sentence)
    if not isinstance(error, (TypeError, AttributeError, RecursionError)):
        return None
    found = "recursion" if isinstance(error, RecursionError) else str(error)
    if isinstance(error, (Refused, RecursionError)) or isinstance(getattr(error, "obj", None), Symbol):
        sentence = f"the function cannot be compiled, because it uses {found}{line}"
    else:  # the text is Python's own
        sentence = f"the function cannot be compiled, because it fails{line} ({found})"
    remedy = f"{_step_advice(error)} {language.remedy}".lstrip()
    return ArgumentError(language.argument, f"{found}{line}", language.kind, remedy, sentence=sentence)


def _step_advice(error: Exception) -> str:
    """Return a sentence on what to write instead of the step that has raised ``error``, or ""."""
    if isinstance(error, Refused):
        return error.remedy
    if isinstance(error, AttributeError) and isinstance(error.obj, Symbol):
        return advice.FOR_ATTRIBUTE.get(str(error.name), "")
    return ""


def trace_condition(function: Callable[..., Any]) -> Node:
    """Return the tree of ``function``. Raises ArgumentError if it is not a condition on integers."""
    node = trace(function, CONDITIONS)
    wrong = integers.first_fraction(node)
    if wrong is not None:
        found = f"the number {wrong:g} in a condition"
        if integers.INTEGER_LIMIT <= abs(wrong) < np.inf:
            raise ArgumentError("mask", found, "whole numbers between -2^53 and 2^53", advice.LARGE_INTEGERS)
        raise ArgumentError("mask", found, "whole numbers", advice.WHOLE_NUMBERS)
    if not _is_predicate(node):
        remedy = "Return a comparison, such as key <= query."
        sentence = "the function returns a number instead of a condition"
        raise ArgumentError("mask", "a function that returns a number", "a condition", remedy, sentence=sentence)
    return node


def check_tables(node: Node, lengths: Mapping[str, int], argument: str) -> None:
    """Raise ArgumentError unless each table that is indexed by a variable has an entry for each of its values."""
    for _, index, table in nodes_of(node, "table"):
        if len(table) != lengths.get(index, len(table)):
            expected = f"{lengths[index]}, one for each {index}"
            raise ArgumentError(argument, f"a table of {len(table)} numbers", expected)


def _line_of(function: Callable[..., Any], error: BaseException) -> str:
    """Return where ``function`` raised ``error``, as text for a message."""
    code = getattr(function, "__code__", None)
    lines = [line for frame, line in traceback.walk_tb(error.__traceback__) if frame.f_code is code]
    if code is None or not lines:
        return ""
    text = linecache.getline(code.co_filename, lines[-1]).strip()
    return f" in line {lines[-1]}" + (f", {text!r}" if text else "")
