"""Write loops over float64 vectors as LLVM IR. The reference has its own builder: it shares no code with kernels."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

from llvmlite import ir

from ..system.machine_code import compile_function

LANES = 8
INTEGER, DOUBLE = ir.IntType(64), ir.DoubleType()
VECTOR, INTEGERS = ir.VectorType(DOUBLE, LANES), ir.VectorType(INTEGER, LANES)
SINGLES = ir.VectorType(ir.FloatType(), LANES)
Value = Any  # of the IR

MIN_EXPONENT = -746
"""Below this, e^x is 0."""

# log(2) in two parts. The first has 30 bits, so its product with an exponent is exact.
_LN2_HEAD, _LN2_REST = 744261118 / 2**30, -4.2009150726810846e-11


def constant(number: float) -> Value:
    """Return a vector filled with ``number``."""
    return VECTOR([float(number)] * LANES)


def _integer(value: Value) -> Value:
    return INTEGER(value) if isinstance(value, int) else value


class LoopBuilder(ir.IRBuilder):
    """Builds a function of ``arguments`` integers, which are lengths or addresses of arrays of 8-byte elements."""

    def __init__(self, arguments: int) -> None:
        function = ir.Function(ir.Module(), ir.FunctionType(ir.IntType(8), [INTEGER] * arguments), "loops")
        function.attributes.add("nounwind")
        super().__init__(function.append_basic_block())
        self.arguments = function.args

    def compiled(self, flag: Value = None) -> Callable[..., int]:
        """End the function, which returns ``flag``, and compile it."""
        self.ret(ir.IntType(8)(0) if flag is None else self.zext(flag, ir.IntType(8)))
        return compile_function(str(self.module), "loops", len(self.arguments))

    def loop(self, count: Value, body: Callable[..., Any], carried: Sequence[Value] = (), step: int = 1) -> list[Value]:
        """Emit ``for i in range(0, count, step): carried = body(i, *carried)``. A variable count is at least 1."""
        if isinstance(count, int) and count <= 8 * step:
            for i in range(0, count, step):
                carried = body(INTEGER(i), *carried) or ()
            return list(carried)
        before, inside, after = self.block, self.append_basic_block(), self.append_basic_block()
        self.branch(inside)
        self.position_at_end(inside)
        initial = [INTEGER(0), *carried]
        variables = [self.phi(value.type) for value in initial]
        results = list(body(*variables) or ())
        following = self.add(variables[0], INTEGER(step))
        for variable, first, later in zip(variables, initial, [following, *results], strict=True):
            variable.add_incoming(first, before)
            variable.add_incoming(later, self.block)
        self.cbranch(self.icmp_signed("<", following, _integer(count)), inside, after)
        self.position_at_end(after)
        return results

    def at(self, array: Value, row: Value, width: Value = 1, column: Value = 0) -> Value:
        """Return the pointer to ``array[row * width + column]``."""
        pointer = self.inttoptr(array, DOUBLE.as_pointer()) if array.type == INTEGER else array
        return self.gep(self.gep(pointer, [self.mul(_integer(row), _integer(width))]), [_integer(column)])

    def get(self, pointer: Value, kind: Any = VECTOR) -> Value:
        return self.load(self.bitcast(pointer, kind.as_pointer()), align=8)

    def put(self, pointer: Value, value: Value) -> None:
        self.store(value, self.bitcast(pointer, value.type.as_pointer()), align=8)

    def add_to(self, pointer: Value, value: Value) -> None:
        self.put(pointer, self.fadd(self.get(pointer), value))

    def broadcast(self, pointer: Value) -> Value:
        """Return a vector filled with the number at ``pointer``."""
        first = self.insert_element(VECTOR(ir.Undefined), self.get(pointer, DOUBLE), INTEGER(0))
        return self.shuffle_vector(first, first, ir.VectorType(ir.IntType(32), LANES)(None))

    def apply(self, name: str, *vectors: Value) -> Value:
        """Call an intrinsic of LLVM, such as "sqrt"."""
        vector = vectors[0].type
        name = f"llvm.{name}.v{vector.count}{vector.element.intrinsic_name}"
        return self.call(
            self.module.declare_intrinsic(name, fnty=ir.FunctionType(vector, [vector] * len(vectors))), vectors
        )

    def multiply_add(self, a: Value, b: Value, c: Value) -> Value:
        return self.apply("fmuladd", a, b, c)

    def smaller(self, a: Value, b: Value) -> Value:
        """Return the smaller of two integers or vectors; ``b`` if one is NaN."""
        return self.select((self.icmp_signed if a.type == INTEGER else self.fcmp_ordered)("<", a, b), a, b)

    def larger(self, a: Value, b: Value) -> Value:
        """Return the larger of two vectors; ``b`` if one is NaN."""
        return self.select(self.fcmp_ordered(">", a, b), a, b)

    def split_exponent(self, x: Value) -> tuple[Value, Value]:
        """Return r and 2^(n + 64), where e^x = 2^n e^r and |r| <= log(2) / 2. ``x`` is at most 0, or NaN."""
        vanishes = self.fcmp_ordered("<", x, constant(MIN_EXPONENT))
        # The last bits of the sum are the exponent field of 2^(n + 64), which is never subnormal.
        offset = constant(1.5 * 2**52 + 1023 + 64)
        rounded = self.multiply_add(x, constant(1 / math.log(2)), offset)
        n = self.fsub(rounded, offset)
        rest = self.multiply_add(n, constant(-_LN2_REST), self.multiply_add(n, constant(-_LN2_HEAD), x))
        power = self.bitcast(self.shl(self.bitcast(rounded, INTEGERS), INTEGERS([52] * LANES)), VECTOR)
        return self.select(vanishes, constant(0), rest), self.select(vanishes, constant(0), power)

    def exp(self, rest: Value, power: Value) -> Value:
        """Return e^x from the results of ``split_exponent``, by a Taylor series, within one unit in the last place."""
        terms = [constant(2.0**-64 / math.factorial(i)) for i in range(14)]
        square, even, odd = self.fmul(rest, rest), terms[12], terms[13]
        for i in range(10, 0, -2):
            even, odd = self.multiply_add(even, square, terms[i]), self.multiply_add(odd, square, terms[i + 1])
        series = odd
        for term in (even, terms[1], terms[0]):
            series = self.multiply_add(series, rest, term)
        return self.fmul(series, power)
