"""Writes LLVM IR with Python's operators and ``with`` blocks.

The Python code runs once, when a kernel is compiled. Its own ``for`` and ``if`` therefore unroll and specialise, while
``Builder.range`` and ``Builder.when`` become the loops and branches of the machine code.
"""

from __future__ import annotations

import copy
import struct
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import lru_cache, wraps
from typing import Any, ClassVar, Self

from llvmlite import ir

I1, I8, I32, I64 = (ir.IntType(bits) for bits in (1, 8, 32, 64))
F32, F64, POINTER, VOID = ir.FloatType(), ir.DoubleType(), ir.PointerType(), ir.VoidType()


def _element(kind: ir.Type) -> ir.Type:
    """The type of a vector's lanes, or a scalar type itself."""
    return getattr(kind, "element", kind)


def _is_integer(kind: ir.Type) -> bool:
    return isinstance(_element(kind), ir.IntType)


@lru_cache(maxsize=1024)  # llvmlite formats each new constant lane by lane
def _constant(kind: ir.Type, number: float) -> ir.Constant:
    number = int(number) if _is_integer(kind) else float(number)
    return ir.Constant(kind, [kind.element(number)] * kind.count if isinstance(kind, ir.VectorType) else number)


def _operator(integer: str, real: str = "", *, reflected: bool = False) -> Any:
    """Return a binary operator of ``Value``, from the names of llvmlite's instructions for integers and for reals."""

    def apply(self: Value, other: Value | float) -> Value:
        e = self.builder
        is_identity = isinstance(other, int) and (integer, other) in (("add", 0), ("mul", 1))
        if is_identity and self.type in (I64, POINTER):
            return self
        if self.type is POINTER and integer == "add":
            return Value(e, e.build.gep(self, [e.value(other)], source_etype=I8))
        a, b = e.alike(other, self) if reflected else e.alike(self, other)
        instruction = getattr(e.build, integer if _is_integer(a.type) else real)
        return Value(e, instruction(a, b))

    return apply


def _comparison(sign: str) -> Any:
    """Return a comparison operator of ``Value``. As in Python, only ``!=`` holds for NaN."""

    def compare(self: Value, other: Value | float) -> Value:
        if other is ir.Undefined:  # llvmlite compares its operands with this
            return NotImplemented
        a, b = self.builder.alike(self, other)
        build = self.builder.build
        if _is_integer(a.type):
            instruction = build.icmp_signed
        elif sign == "!=":
            instruction = build.fcmp_unordered
        else:
            instruction = build.fcmp_ordered
        return Value(self.builder, instruction(sign, a, b))

    return compare


def _cast_name(source: ir.Type, target: ir.Type) -> str:
    """LLVM's instruction that converts between two different scalar types."""
    if source is POINTER:
        return "ptrtoint"
    if _is_integer(source) and _is_integer(target):
        if target.width < source.width:
            return "trunc"
        return "zext" if source == I1 else "sext"
    if _is_integer(source):
        return "sitofp"
    if _is_integer(target):
        return "fptosi"
    return "fpext" if target == F64 else "fptrunc"


class Value(ir.Value):
    """A number, vector or pointer of the machine code. Scalars are broadcast, and pointers count bytes.

    Integers are signed, but ``//`` and ``%`` are for those that are not negative, and ``>>`` shifts zeros in.
    """

    def __init__(self, builder: Builder, value: ir.Value) -> None:
        self.builder = builder
        self.get_reference = value.get_reference
        self.type = POINTER if isinstance(value.type, ir.PointerType) else value.type

    __add__ = __radd__ = _operator("add", "fadd")
    __mul__ = __rmul__ = _operator("mul", "fmul")
    __sub__, __rsub__ = _operator("sub", "fsub"), _operator("sub", "fsub", reflected=True)
    __truediv__, __floordiv__, __mod__ = _operator("", "fdiv"), _operator("udiv"), _operator("urem")
    __and__, __or__, __xor__ = _operator("and_"), _operator("or_"), _operator("xor")
    __lshift__, __rlshift__, __rshift__ = _operator("shl"), _operator("shl", reflected=True), _operator("lshr")
    __lt__, __le__, __gt__, __ge__, __eq__, __ne__ = map(_comparison, ("<", "<=", ">", ">=", "==", "!="))

    def __neg__(self) -> Value:
        return self * -1 if _is_integer(self.type) else Value(self.builder, self.builder.build.fneg(self))

    def __invert__(self) -> Value:
        return self ^ -1

    def __bool__(self) -> bool:
        raise TypeError("this value is known only when the kernel runs: use Builder.when or Builder.where")

    def astype(self, element: ir.Type) -> Value:
        """Convert each lane to the type ``element``. True becomes 1."""
        source = _element(self.type)
        if source == element:
            return self
        cast = getattr(self.builder.build, _cast_name(source, element))
        is_scalar = source is self.type
        kind = element if is_scalar else ir.VectorType(element, self.type.count)
        return Value(self.builder, cast(self, kind))

    def view(self, element: ir.Type) -> Value:
        """Read the bits of each lane as the type ``element``."""
        kind = ir.VectorType(element, self.type.count) if isinstance(self.type, ir.VectorType) else element
        return Value(self.builder, self.builder.build.bitcast(self, kind))

    def load(self, kind: ir.Type) -> Value:
        """Read the memory at this pointer, which need not be aligned."""
        return Value(self.builder, self.builder.build.load(self, typ=kind, align=1))

    def store(self, value: Value) -> None:
        """Write ``value`` to the memory at this pointer."""
        self.builder.build.store(value, self, align=1)

    @property
    def is_set(self) -> Value:
        """Whether this pointer is not null."""
        return self.astype(I64) != 0


class Variable:
    """A ``value`` that loops and branches can change. LLVM keeps it in a register."""

    def __init__(self, initial: Value) -> None:
        self._kind = initial.type
        self._slot = initial.builder.stack(initial.type)
        self._slot.store(initial)

    @property
    def value(self) -> Any:
        return self._slot.load(self._kind)

    @value.setter
    def value(self, value: Any) -> None:
        self._slot.store(self._slot.builder.value(value, self._kind))


class Field:
    """A field of a ``Record``: ``I64``, ``F64``, ``POINTER``, or another record."""

    def __init__(self, kind: Any = I64) -> None:
        self._kind = kind

    def __set_name__(self, record: type[Record], name: str) -> None:
        """Append this field to the layout of ``record``."""
        if hasattr(self._kind, "layout"):  # a nested record
            codes = self._kind.layout.format
        elif self._kind is F64:
            codes = "d"
        else:
            codes = "q"
        self.offset = record.layout.size
        record.layout = struct.Struct(record.layout.format + codes)

    def __get__(self, record: Record | None, owner: type) -> Any:
        if record is None:
            return self
        pointer = record.pointer + self.offset
        return self._kind(pointer) if isinstance(self._kind, type) else pointer.load(self._kind)

    def __set__(self, record: Record, value: Value | float) -> None:
        (record.pointer + self.offset).store(record.pointer.builder.value(value, self._kind))


class Record:
    """A C structure at ``pointer``, or the first of an array of them. Python makes one with ``layout.pack``."""

    layout: ClassVar[struct.Struct] = struct.Struct("")

    def __init__(self, pointer: Value) -> None:
        self.pointer = pointer

    def __getitem__(self, index: Value | int) -> Self:
        return type(self)(self.pointer + index * self.layout.size)

    @classmethod
    def on_stack(cls, e: Builder, count: int = 1) -> Self:
        """Return ``count`` uninitialised records."""
        return cls(e.stack(I64, count * cls.layout.size // 8))


class Builder:
    """Writes the functions of one module."""

    def __init__(self) -> None:
        self.module = ir.Module()
        self.build = ir.IRBuilder()
        self.subroutines: dict[object, str] = {}

    def define(self, name: str, body: Callable[..., Any], kinds: list[Any], returns: ir.Type = VOID) -> ir.Function:
        """Add the function that ``body(builder, *arguments)`` writes. ``kinds`` are types or classes of records."""
        types = [POINTER if isinstance(kind, type) else kind for kind in kinds]
        function = ir.Function(self.module, ir.FunctionType(returns, types), name)
        function.attributes.add("nounwind")
        # The entry block collects the allocations of ``stack``, so its branch to the body is written last.
        entry = function.append_basic_block()
        first = function.append_basic_block()
        e = copy.copy(self)  # shares the module and the subroutines
        e.build = ir.IRBuilder(first)
        values = [Value(e, argument) for argument in function.args]
        arguments = [kind(x) if isinstance(kind, type) else x for kind, x in zip(kinds, values, strict=True)]
        e.leave(body(e, *arguments))
        ir.IRBuilder(entry).branch(first)
        return function

    def leave(self, result: Value | int | None = None) -> None:
        """Return from the function. This must end a block."""
        if result is None:
            self.build.ret_void()
        else:
            self.build.ret(self.value(result))

    def call(self, function: str | Value, *arguments: Any, returns: ir.Type = VOID) -> Value:
        """Call a function by its address, or by its name in this module, LLVM or the C library."""
        values = [x.pointer if isinstance(x, Record) else self.value(x) for x in arguments]
        kind = ir.FunctionType(returns, [value.type for value in values])
        if isinstance(function, str):
            callee = self.module.globals.get(function) or ir.Function(self.module, kind, function)
        else:
            callee = copy.copy(function)
            callee.function_type = kind
        return Value(self, self.build.call(callee, values))

    def intrinsic(self, name: str, x: Value, *others: Value, returns: ir.Type | None = None) -> Value:
        """Call LLVM's own function ``name`` for the type of ``x``."""
        lanes = f"v{x.type.count}" if isinstance(x.type, ir.VectorType) else ""
        name = f"llvm.{name}.{lanes}{_element(x.type).intrinsic_name}"
        return self.call(name, x, *others, returns=x.type if returns is None else returns)

    def reduce(self, operation: str, x: Value) -> Value:
        """Combine the lanes of integers or booleans by "and" or "or"."""
        return self.intrinsic(f"vector.reduce.{operation}", x, returns=x.type.element)

    def value(self, x: Value | float, kind: ir.Type = I64) -> Value:
        """Return a number as a constant of type ``kind``. A value is broadcast if ``kind`` is a vector."""
        if not isinstance(x, Value):
            return Value(self, _constant(kind, x))
        if isinstance(x.type, ir.VectorType) or not isinstance(kind, ir.VectorType):
            return x
        empty = ir.Constant(ir.VectorType(x.type, kind.count), ir.Undefined)
        first = self.build.insert_element(empty, x, I32(0))
        return Value(self, self.build.shuffle_vector(first, empty, _constant(ir.VectorType(I32, kind.count), 0)))

    def alike(self, *operands: Value | float) -> list[Value]:
        """Return ``operands`` as values of one type: that of the first vector, else of the first value, else I64."""
        kinds = [x.type for x in operands if isinstance(x, Value)] or [I64]
        kind = next((kind for kind in kinds if isinstance(kind, ir.VectorType)), kinds[0])
        return [self.value(x, kind) for x in operands]

    def where(self, condition: Value, a: Value | float, b: Value | float) -> Value:
        """``a`` where ``condition`` holds, else ``b``."""
        return Value(self, self.build.select(condition, *self.alike(a, b)))

    def maximum(self, a: Value | float, b: Value | float) -> Value:
        """The larger value in each lane; ``b`` if either is NaN."""
        x, y = self.alike(a, b)
        return self.intrinsic("smax", x, y) if _is_integer(x.type) else self.where(x > y, x, y)

    def minimum(self, a: Value | float, b: Value | float) -> Value:
        """The smaller value in each lane; ``b`` if either is NaN."""
        x, y = self.alike(a, b)
        return self.intrinsic("smin", x, y) if _is_integer(x.type) else self.where(x < y, x, y)

    def clip(self, x: Value, low: Value | float, high: Value | float) -> Value:
        """``x`` limited to ``low`` and ``high``."""
        return self.minimum(high, self.maximum(low, x))

    def stack(self, kind: ir.Type, count: int | None = None) -> Value:
        """Return a pointer to uninitialised memory, which lasts until the function returns."""
        return Value(self, ir.IRBuilder(self.build.function.entry_basic_block).alloca(kind, count))

    def variable(self, initial: Value | float, kind: ir.Type = I64) -> Variable:
        """Return a new variable; see ``value``."""
        return Variable(self.value(initial, kind))

    def when(self, condition: Value) -> AbstractContextManager[Any]:
        """``if condition``."""
        return self.build.if_then(condition)

    def either(self, condition: Value) -> AbstractContextManager[Any]:
        """``if`` and ``else``: it yields a context manager for each branch."""
        return self.build.if_else(condition)

    @contextmanager
    def repeat(self, condition: Callable[[], Value]) -> Iterator[None]:
        """``while condition()``."""
        test = self.build.append_basic_block()
        self.build.branch(test)
        self.build.position_at_end(test)
        with self.when(condition()):
            yield
            self.build.branch(test)

    @contextmanager
    def loop(self, stop: Value | int, step: int = 1, start: Value | int = 0) -> Iterator[Value]:
        """``for index in range(start, stop, step)``, which must not be empty."""
        before = self.build.block
        body = self.build.append_basic_block()
        self.build.branch(body)
        self.build.position_at_end(body)
        index = self.build.phi(I64)
        index.add_incoming(self.value(start), before)
        yield Value(self, index)
        following = Value(self, index) + step
        after = self.build.append_basic_block()
        index.add_incoming(following, self.build.block)
        continues = following != stop if step == 1 else following < stop
        self.build.cbranch(continues, body, after)
        self.build.position_at_end(after)

    @contextmanager
    def range(self, start: Value | int, stop: Value, step: int = 1) -> Iterator[Value]:
        """``for index in range(start, stop, step)``."""
        with self.when(stop > start), self.loop(stop, step, start) as index:
            yield index


def subroutine(body: Callable[..., Any]) -> Callable[..., Value]:
    """Make ``body(builder, *values, **constants)`` a function of the machine code, written once for equal constants.

    Other Python functions are in effect inlined. If ``body`` is annotated to return a ``Value``, that has the type of
    the last of ``values``.
    """

    @wraps(body)
    def call(e: Builder, *values: Any, **constants: Any) -> Value:
        kinds = [type(x) if isinstance(x, Record) else e.value(x).type for x in values]
        types = tuple(POINTER if isinstance(kind, type) else kind for kind in kinds)
        variant = body, types, repr(sorted(constants.items()))
        name = e.subroutines.setdefault(variant, f"{body.__name__}_{len(e.subroutines)}")
        if name not in e.module.globals:
            returns = kinds[-1] if body.__annotations__["return"] == "Value" else VOID
            function = e.define(name, lambda *arguments: body(*arguments, **constants), kinds, returns)
            function.linkage = "internal"
        return e.call(name, *values)

    return call
