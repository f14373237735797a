"""Operations on the vectors of a register tile, from which ``vector_ir`` builds its functions."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
from llvmlite import ir

from ...system.exponentials import ROOT_HALF
from .tiles import Tile

I64 = ir.IntType(64)
BYTES = ir.IntType(8).as_pointer()
# tanh is a polynomial of these degrees below this angle.
SMALL_ANGLE, _TANH_DEGREES = 0.25, {"float32": 3, "float64": 7}
# Mantissa bits, exponent bias, degree of the polynomial, and the exponent of the smallest weight that is not set to 0.
_FORMATS = {"float32": (23, 127, 6, -100), "float64": (52, 1023, 11, -960)}


def exp2_coefficients(degree: int) -> list[float]:
    """Power series of 2**f on [-0.5, 0.5], lowest degree first: Taylor's, economised by Chebyshev polynomials.

    Each step removes the highest power by subtracting the multiple of T_n(2 f) that cancels it, which spreads its error
    over the interval and changes the low coefficients by less than their rounding.
    """
    series = [math.log(2) ** k / math.factorial(k) for k in range(degree + 4)]
    while len(series) > degree + 1:
        order = len(series) - 1
        chebyshev = np.polynomial.chebyshev.cheb2poly([0.0] * order + [1.0]) * 2.0 ** np.arange(order + 1)
        series = [float(c) for c in series - series[-1] / chebyshev[-1] * chebyshev][:-1]
    return series


def tanh_coefficients(degree: int) -> list[float]:
    """Power series of tanh(x) / x in x^2 for |x| <= ``SMALL_ANGLE``, lowest degree first, from Chebyshev's points."""
    ratio = np.polynomial.Chebyshev.interpolate(
        lambda square: np.tanh(np.sqrt(square)) / np.sqrt(square), degree, domain=[0, SMALL_ANGLE**2]
    )
    return [float(c) for c in ratio.convert(kind=np.polynomial.Polynomial, domain=[-1, 1]).coef]


# The rest of log2(e) in float64, for a product with more digits: log2(e) - fl(log2(e)).
LOG2E_LOW = 2.0355273740931033e-17


class Emitter:
    """Builds the body of one function from operations on the tile's vector types."""

    def __init__(self, function: ir.Function, tile: Tile) -> None:
        self.tile = tile
        self.build = ir.IRBuilder(function.append_basic_block("entry"))
        self.function = function
        self.scalar = ir.FloatType() if tile.dtype == "float32" else ir.DoubleType()
        self.vector = ir.VectorType(self.scalar, tile.lanes)
        self.bits = ir.VectorType(ir.IntType(8 * tile.itemsize), tile.lanes)
        self.wide = ir.VectorType(ir.DoubleType(), tile.lanes)

    def splat(self, scalar: ir.Value) -> ir.Value:
        one = self.build.insert_element(
            ir.Constant(ir.VectorType(scalar.type, self.tile.lanes), ir.Undefined), scalar, I64(0)
        )
        mask = ir.Constant(ir.VectorType(ir.IntType(32), self.tile.lanes), [0] * self.tile.lanes)
        return self.build.shuffle_vector(one, ir.Constant(one.type, ir.Undefined), mask)

    def constant(self, value: float) -> ir.Constant:
        return ir.Constant(self.vector, [value] * self.tile.lanes)

    def address(self, base: ir.Value, elements: ir.Value) -> ir.Value:
        """``base + elements * itemsize`` as a byte pointer."""
        return self.build.gep(base, [self.build.mul(elements, I64(self.tile.itemsize))])

    def load_scalar(self, pointer: ir.Value) -> ir.Value:
        load = self.build.load(self.build.bitcast(pointer, self.scalar.as_pointer()))
        load.align = self.tile.itemsize
        return load

    def vector_pointer(self, base: ir.Value, row: ir.Value | int, vector: int) -> ir.Value:
        """Vector ``vector`` of row ``row`` in an array whose rows are whole panels."""
        row = I64(row) if isinstance(row, int) else row
        element = self.build.add(self.build.mul(row, I64(self.tile.rows)), I64(vector * self.tile.lanes))
        return self.build.bitcast(self.address(base, element), self.vector.as_pointer())

    def load(self, base: ir.Value, row: ir.Value | int, vector: int, *, aligned: bool = True) -> ir.Value:
        load = self.build.load(self.vector_pointer(base, row, vector))
        load.align = self.tile.itemsize * (self.tile.lanes if aligned else 1)
        return load

    def store_scalar(self, value: ir.Value, pointer: ir.Value) -> None:
        store = self.build.store(value, self.build.bitcast(pointer, self.scalar.as_pointer()))
        store.align = self.tile.itemsize

    def store(self, value: ir.Value, base: ir.Value, row: ir.Value | int, vector: int, *, aligned: bool = True) -> None:
        store = self.build.store(value, self.vector_pointer(base, row, vector))
        store.align = self.tile.itemsize * (self.tile.lanes if aligned else 1)

    def wide_pointer(self, base: ir.Value, row: ir.Value | int, vector: int) -> ir.Value:
        """``vector_pointer`` for an array of float64."""
        row = I64(row) if isinstance(row, int) else row
        element = self.build.add(self.build.mul(row, I64(self.tile.rows)), I64(vector * self.tile.lanes))
        return self.build.bitcast(self.build.gep(base, [self.build.mul(element, I64(8))]), self.wide.as_pointer())

    def load_wide(self, base: ir.Value, row: ir.Value | int, vector: int) -> ir.Value:
        load = self.build.load(self.wide_pointer(base, row, vector))
        load.align = 8
        return load

    def store_wide(self, value: ir.Value, base: ir.Value, row: ir.Value | int, vector: int) -> None:
        store = self.build.store(value, self.wide_pointer(base, row, vector))
        store.align = 8

    def narrowed(self, x: ir.Value) -> ir.Value:
        """``x``, of float64, rounded to the tile's dtype."""
        return x if self.tile.itemsize == 8 else self.build.fptrunc(x, self.vector)

    def load_wide_scalar(self, pointer: ir.Value) -> ir.Value:
        """The float64 at ``pointer``, in every lane."""
        load = self.build.load(self.build.bitcast(pointer, ir.DoubleType().as_pointer()))
        load.align = 8
        return self.splat(load)

    def add_wide(self, more: ir.Value, factor: ir.Value, high: ir.Value, low: ir.Value, at: ir.Value) -> None:
        """``high[at] = high[at] * factor + more``, for a vector; in float64 arithmetic what is lost goes to ``low``."""
        high, low = (self.build.gep(base, [self.build.mul(at, I64(8))]) for base in (high, low))
        before, more = self.build.fmul(self.load_wide(high, 0, 0), factor), self.widened(more)
        total = self.build.fadd(before, more)
        self.store_wide(total, high, 0, 0)
        if self.tile.itemsize == 8:
            self.store_wide(self.fma(self.load_wide(low, 0, 0), factor, self.lost(before, more, total)), low, 0, 0)

    def whole_sum(self, high: ir.Value, low: ir.Value, row: ir.Value | int, vector: int) -> ir.Value:
        """A vector of ``high``, in float64 arithmetic with that of ``low``, unless it is infinite or NaN."""
        found = self.load_wide(high, row, vector)
        if self.tile.itemsize < 8:
            return found
        finite = self.build.fcmp_ordered("==", self.build.fmul(found, self.constant(0.0)), self.constant(0.0))
        return self.build.select(finite, self.build.fadd(found, self.load_wide(low, row, vector)), found)

    def lost(self, a: ir.Value, b: ir.Value, total: ir.Value) -> ir.Value:
        """What rounding has taken from ``total``, which is a + b (Knuth's two-sum)."""
        back = self.build.fsub(total, a)
        return self.build.fadd(self.build.fsub(a, self.build.fsub(total, back)), self.build.fsub(b, back))

    def widened(self, x: ir.Value) -> ir.Value:
        """``x`` converted to float64."""
        return x if self.tile.itemsize == 8 else self.build.fpext(x, self.wide)

    def fma(self, a: ir.Value, b: ir.Value, c: ir.Value) -> ir.Value:
        """``a * b + c``, rounded once."""
        return self._call("fma", a, b, c)

    def sums(self, vectors: list[ir.Value]) -> ir.Value:
        """The vector whose lane i is the sum of all lanes of ``vectors[i]``, of which there are as many as lanes.

        Each step adds the halves of the blocks of two vectors, whose blocks are then half as long.
        """
        width = self.tile.lanes
        while width > 1:
            width //= 2
            middle = len(vectors) // 2
            vectors = [self._added(*pair, width) for pair in zip(vectors[:middle], vectors[middle:], strict=True)]
        return vectors[0]

    def _added(self, a: ir.Value, b: ir.Value, width: int) -> ir.Value:
        """Add the halves of each block of ``a`` and of ``b``."""
        return self.build.fadd(*(self.interleaved(a, b, width, half) for half in range(2)))

    def interleaved(self, a: ir.Value, b: ir.Value, width: int, half: int) -> ir.Value:
        """The first or second halves, ``width`` long, of the blocks of ``a`` and of ``b``: [a0, b0, a1, b1, ...]."""
        lanes = self.tile.lanes
        starts = [start + of for start in range(half * width, lanes, 2 * width) for of in (0, lanes)]
        mask = [start + i for start in starts for i in range(width)]
        return self.build.shuffle_vector(a, b, ir.Constant(ir.VectorType(ir.IntType(32), lanes), mask))

    def following(
        self, base: ir.Value, first: ir.Value, count: ir.Value, stride: ir.Value, number: int
    ) -> list[ir.Value]:
        """Pointers to the next ``number`` of ``count`` elements, from ``first`` on.

        An incomplete tile repeats its last member and never reads past the end.
        """
        last, found = self.build.sub(count, I64(1)), []
        for j in range(number):
            at = self.build.add(first, I64(j))
            at = self.build.select(self.build.icmp_signed("<", at, last), at, last)
            found.append(self.build.gep(base, [self.build.mul(at, stride)]))
        return found

    def transposed(self, vectors: list[ir.Value]) -> list[ir.Value]:
        """As many vectors as lanes, as a matrix whose rows become columns: blocks of lanes change places."""
        lanes, width, found = self.tile.lanes, self.tile.lanes // 2, list(vectors)
        while width:
            for i in range(lanes):
                if not i & width:
                    a, b = found[i], found[i + width]
                    found[i], found[i + width] = (self.interleaved(a, b, width, half) for half in range(2))
            width //= 2
        return found

    def largest_lane(self, a: ir.Value) -> ir.Value:
        """The largest lane of ``a``, which has no NaN."""
        width = self.tile.lanes
        while width > 1:
            width //= 2
            mask = [(i + width) % self.tile.lanes for i in range(self.tile.lanes)]
            mask = ir.Constant(ir.VectorType(ir.IntType(32), self.tile.lanes), mask)
            a = self.maximum(a, self.build.shuffle_vector(a, a, mask))
        return self.build.extract_element(a, ir.IntType(32)(0))

    def below(self, stop: ir.Value, first: ir.Value) -> ir.Value:
        """Whether ``first`` plus the number of a lane is less than ``stop``."""
        numbers = ir.Constant(ir.VectorType(ir.IntType(32), self.tile.lanes), list(range(self.tile.lanes)))
        left = self.build.trunc(self.build.sub(stop, first), ir.IntType(32))
        return self.build.icmp_signed("<", numbers, self.splat(left))

    def root(self, a: ir.Value) -> ir.Value:
        """The square root of ``a``."""
        return self._call("sqrt", a)

    def floor(self, a: ir.Value) -> ir.Value:
        """``a`` rounded down."""
        return self._call("floor", a)

    def _call(self, operation: str, *arguments: ir.Value) -> ir.Value:
        """Call LLVM's own function for an ``operation`` on vectors."""
        name = f"llvm.{operation}.v{self.tile.lanes}f{8 * self.tile.itemsize}"
        function = self.function.module.globals.get(name)
        if function is None:
            kind = ir.FunctionType(self.vector, [self.vector] * len(arguments))
            function = ir.Function(self.function.module, kind, name)
        return self.build.call(function, arguments)

    def prefetch(self, pointer: ir.Value) -> None:
        """Have the cache line at ``pointer`` read, which need not exist."""
        i32 = ir.IntType(32)
        function = self.function.module.declare_intrinsic(
            "llvm.prefetch", [BYTES], ir.FunctionType(ir.VoidType(), [BYTES, i32, i32, i32])
        )
        self.build.call(function, [pointer, i32(0), i32(3), i32(1)])

    def maximum(self, a: ir.Value, b: ir.Value) -> ir.Value:
        """The larger value in each lane; ``b`` if either is NaN."""
        return self.build.select(self.build.fcmp_ordered(">", a, b), a, b)

    def tanh(self, x: ir.Value) -> ir.Value:
        """tanh(x): (1 - e) / (1 + e) with e = exp(-2 |x|), and a polynomial where 1 - e would lose digits."""
        one, negative = self.constant(1.0), self.build.fcmp_ordered("<", x, self.constant(0.0))
        size = self.build.select(negative, self.build.fneg(x), x)
        falling = self.exp(self.build.fmul(size, self.constant(-2.0)))
        large = self.build.fdiv(self.build.fsub(one, falling), self.build.fadd(one, falling))
        large = self.build.select(negative, self.build.fneg(large), large)
        square = self.build.fmul(x, x)
        first, *others = reversed(tanh_coefficients(_TANH_DEGREES[self.tile.dtype]))
        ratio = self.constant(first)
        for coefficient in others:
            ratio = self.fma(ratio, square, self.constant(coefficient))
        small = self.build.fcmp_ordered("<", size, self.constant(SMALL_ANGLE))
        return self.build.select(small, self.build.fmul(x, ratio), large)

    @contextmanager
    def loop(self, stop: ir.Value, step: int = 1, start: ir.Value | None = None) -> Iterator[ir.Value]:
        """``for index in range(start or 0, stop, step)``, which is not empty."""
        before, body = self.build.block, self.function.append_basic_block("body")
        self.build.branch(body)
        self.build.position_at_end(body)
        index = self.build.phi(I64)
        index.add_incoming(I64(0) if start is None else start, before)
        yield index
        following = self.build.add(index, I64(step))
        index.add_incoming(following, self.build.block)
        after = self.function.append_basic_block("after")
        self.build.cbranch(self.build.icmp_signed("<", following, stop), body, after)
        self.build.position_at_end(after)

    def variables(self, count: int, value: ir.Value) -> list[ir.Value]:
        """Allocate ``count`` stack slots that hold ``value``; LLVM turns them into registers."""
        with self.build.goto_entry_block():
            slots = [self.build.alloca(self.vector) for _ in range(count)]
        for slot in slots:
            self.build.store(value, slot)
        return slots

    def exp(self, x: ir.Value) -> ir.Value:
        """exp(x) for x <= 0, to about one unit in the last index; NaN stays NaN.

        Results below 2**-100 (2**-960 in double precision) are set to 0: products of smaller weights with values would
        be subnormal, and those take a hundred cycles each. 2**n is built by adding a constant, after which the low bits
        hold n plus the exponent bias. For a NaN, 2**n is meaningless, but the unordered comparison keeps the product,
        which is NaN.
        """
        mantissa, bias, _, lowest = _FORMATS[self.tile.dtype]
        log2e = self.constant(float(np.log2(np.e)))
        magic = self.constant(1.5 * 2**mantissa + bias)
        shifted = self.fma(x, log2e, magic)
        fraction = self.fma(x, log2e, self.build.fneg(self.build.fsub(shifted, magic)))
        result, power = self._exp2(fraction), self._power_of_2(shifted)
        kept = self.build.fcmp_unordered(">=", x, self.constant(lowest * float(np.log(2))))
        return self.build.select(kept, self.build.fmul(result, power), self.constant(0.0))

    def _exp2(self, fraction: ir.Value) -> ir.Value:
        """2**fraction, from -1/2 to 1/2."""
        first, *others = reversed(exp2_coefficients(_FORMATS[self.tile.dtype][2]))
        result = self.constant(first)
        for coefficient in others:
            result = self.fma(result, fraction, self.constant(coefficient))
        return result

    def _power_of_2(self, shifted: ir.Value) -> ir.Value:
        """2**n, where n plus the exponent bias are the low bits of ``shifted``."""
        shift = self._integer(_FORMATS[self.tile.dtype][0])
        return self.build.bitcast(self.build.shl(self.build.bitcast(shifted, self.bits), shift), self.vector)

    def _integer(self, value: int) -> ir.Constant:
        return ir.Constant(self.bits, [value] * self.tile.lanes)

    def exp_of_any(self, x: ir.Value) -> ir.Value:
        """exp(x) for any x, to about one unit in the last place. Results that would be subnormal are 0."""
        mantissa, bias, _, _ = _FORMATS[self.tile.dtype]
        real = np.dtype(self.tile.dtype).type
        high, log2 = float(real(np.log2(np.e))), float(np.log(2))
        low = LOG2E_LOW if self.tile.itemsize == 8 else float(np.log2(np.e)) - high
        magic = self.constant(1.5 * 2**mantissa + bias - 1)  # half of the power, so that the largest one is finite
        shifted = self.fma(x, self.constant(high), magic)
        fraction = self.fma(x, self.constant(high), self.build.fneg(self.build.fsub(shifted, magic)))
        fraction = self.fma(x, self.constant(low), fraction)
        found = self.build.fmul(self.build.fmul(self._exp2(fraction), self.constant(2.0)), self._power_of_2(shifted))
        under = self.build.fcmp_ordered("<", x, self.constant((2 - bias) * log2))
        over = self.build.fcmp_ordered(">", x, self.constant((bias + 1) * log2))
        return self.build.select(over, self.constant(np.inf), self.build.select(under, self.constant(0.0), found))

    def log(self, x: ir.Value) -> ir.Value:
        """The natural logarithm, to about two units in the last place; see ``system.exponentials`` for the method."""
        build, (mantissa, bias, _, _) = self.build, _FORMATS[self.tile.dtype]
        tiny = build.fcmp_ordered("<", x, self.constant(2.0 ** (1 - bias)))  # subnormal
        scaled = build.select(tiny, build.fmul(x, self.constant(2.0 ** (mantissa + 1))), x)
        bits = build.bitcast(scaled, self.bits)
        exponent = build.sub(build.ashr(bits, self._integer(mantissa)), self._integer(bias - 1))
        power = build.sitofp(exponent, self.vector)
        power = build.select(tiny, build.fsub(power, self.constant(mantissa + 1.0)), power)
        kept = build.and_(bits, self._integer((1 << mantissa) - 1))
        part = build.bitcast(build.or_(kept, self._integer((bias - 1) << mantissa)), self.vector)  # 1/2 <= part < 1
        small, one = build.fcmp_ordered("<", part, self.constant(ROOT_HALF)), self.constant(1.0)
        part = build.select(small, build.fadd(part, part), part)
        power = build.select(small, build.fsub(power, one), power)
        f = build.fdiv(build.fsub(part, one), build.fadd(part, one))
        square = build.fmul(f, f)
        series = self.constant(0.0)
        for n in range(21 if self.tile.itemsize == 8 else 9, 1, -2):
            series = self.fma(series, square, self.constant(2 / n))
        rest = build.fadd(f, self.fma(build.fmul(f, square), series, f))
        unit = 2.0 ** (mantissa - 11)  # products of the high part with exponents are exact
        high = round(float(np.log(2)) * unit) / unit
        found = self.fma(power, self.constant(high), self.fma(power, self.constant(float(np.log(2)) - high), rest))
        found = build.select(build.fcmp_ordered("==", x, self.constant(0.0)), self.constant(-np.inf), found)
        found = build.select(build.fcmp_ordered("==", x, self.constant(np.inf)), x, found)
        return build.select(build.fcmp_unordered("<", x, self.constant(0.0)), self.constant(np.nan), found)
