"""Operations on the vectors of a register tile, from which the kernels are built."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import cache

import numpy as np
from llvmlite import ir

from ...system.exponentials import LOG2E, ROOT_HALF
from ...system.ir_builder import F32, F64, I32, I64, Builder, Value
from .tiles import Tile

# tanh is a polynomial of these degrees below this angle.
SMALL_ANGLE, _TANH_DEGREES = 0.25, {"float32": 3, "float64": 7}
# Mantissa bits, exponent bias, degree of the polynomial, and the exponent of the smallest weight that is not set to 0.
_FORMATS = {"float32": (23, 127, 6, -100), "float64": (52, 1023, 11, -960)}


@cache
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


@cache
def tanh_coefficients(degree: int) -> list[float]:
    """Power series of tanh(x) / x in x^2 for |x| <= ``SMALL_ANGLE``, lowest degree first, from Chebyshev's points."""
    ratio = np.polynomial.Chebyshev.interpolate(
        lambda square: np.tanh(np.sqrt(square)) / np.sqrt(square), degree, domain=[0, SMALL_ANGLE**2]
    )
    return [float(c) for c in ratio.convert(kind=np.polynomial.Polynomial, domain=[-1, 1]).coef]


# The rest of log2(e) in float64, for a product with more digits: log2(e) - fl(log2(e)).
LOG2E_LOW = 2.0355273740931033e-17


class Emitter(Builder):
    """A ``Builder`` for the types of a tile: ``scalar``, ``vector``, and ``wide`` with as many lanes of float64.

    A panel array is (n, tile.rows): the lanes of its vectors are query rows.
    """

    def __init__(self, tile: Tile) -> None:
        super().__init__()
        self.tile, self.lanes, self.itemsize = tile, tile.lanes, tile.itemsize
        self.scalar, self.integer = (F32, I32) if tile.dtype == "float32" else (F64, I64)
        self.vector, self.wide, self.words = (ir.VectorType(kind, tile.lanes) for kind in (self.scalar, F64, I32))

    def splat(self, x: Value | float) -> Value:
        """``x`` in every lane."""
        return self.value(x, self.vector)

    def lane_numbers(self) -> Value:
        """0, 1, 2, ... as 32-bit integers."""
        return Value(self, ir.Constant(self.words, list(range(self.lanes))))

    def below(self, count: Value) -> Value:
        """Which lanes are among the first ``count``."""
        return self.lane_numbers() < count.astype(I32)

    def at(self, array: Value, index: Value | int, vector: Value | int = 0, kind: ir.Type | None = None) -> Value:
        """Pointer to a vector of ``array[index]``, a panel array of ``kind``: by default, of the tile's dtype."""
        itemsize = self.itemsize if kind is None else 8 if kind.element == F64 else 4
        return array + index * (self.tile.rows * itemsize) + vector * (self.lanes * itemsize)

    def load(self, array: Value, index: Value | int, vector: Value | int, kind: ir.Type | None = None) -> Value:
        """Read a vector of a panel array."""
        return self.at(array, index, vector, kind).load(self.vector if kind is None else kind)

    def store(self, value: Value, array: Value, index: Value | int, vector: Value | int) -> None:
        """Write a vector of a panel array."""
        self.at(array, index, vector, value.type).store(value)

    def widths(self, vectors: Value) -> Iterator[int]:
        """Yield each number of vectors that a panel can have, within the branch in which it equals ``vectors``."""
        for width in range(self.tile.vectors, 0, -1):
            with self.when(vectors == width):
                yield width

    def following(self, base: Value, first: Value, count: Value, stride: Value | int, number: int) -> list[Value]:
        """Pointers to the next ``number`` of ``count`` elements, from ``first`` on.

        An incomplete tile repeats its last member and never reads past the end.
        """
        last = count - 1
        return [base + self.minimum(first + j, last) * stride for j in range(number)]

    def prefetch(self, pointer: Value, level: int = 1) -> None:
        """Have the line at ``pointer``, which need not exist, read into the cache of this ``level``."""
        self.call("llvm.prefetch.p0", pointer, *(self.value(number, I32) for number in (0, 4 - level, 1)))

    def fma(self, a: Value | float, b: Value | float, c: Value | float) -> Value:
        """``a * b + c``, rounded once."""
        return self.intrinsic("fma", *self.alike(a, b, c))

    def shuffled(self, a: Value, b: Value, lanes: list[int]) -> Value:
        """Some ``lanes`` of ``a`` followed by ``b``."""
        return Value(self, self.build.shuffle_vector(a, b, ir.Constant(ir.VectorType(I32, len(lanes)), lanes)))

    def sums(self, vectors: list[Value]) -> Value:
        """The vector whose lane i is the sum of all lanes of ``vectors[i]``, of which there are as many as lanes.

        Each step adds the halves of the blocks of two vectors, whose blocks are then half as long.
        """
        while width := len(vectors) // 2:
            pairs = zip(vectors[:width], vectors[width:], strict=True)
            vectors = [self.interleaved(a, b, width, 0) + self.interleaved(a, b, width, 1) for a, b in pairs]
        return vectors[0]

    def interleaved(self, a: Value, b: Value, width: int, half: int) -> Value:
        """The first or second halves, ``width`` long, of the blocks of ``a`` and of ``b``: [a0, b0, a1, b1, ...]."""
        starts = [start + of for start in range(half * width, self.lanes, 2 * width) for of in (0, self.lanes)]
        return self.shuffled(a, b, [start + i for start in starts for i in range(width)])

    def transposed(self, vectors: list[Value]) -> list[Value]:
        """As many vectors as lanes, as a matrix whose rows become columns: blocks of lanes change places."""
        width, rows = self.lanes, list(vectors)
        while width := width // 2:
            for i in range(self.lanes):
                if not i & width:
                    a, b = rows[i], rows[i + width]
                    rows[i], rows[i + width] = (self.interleaved(a, b, width, half) for half in range(2))
        return rows

    def largest_lane(self, a: Value) -> Value:
        """The largest lane of ``a``, which has no NaN."""
        width = self.lanes
        while width := width // 2:
            a = self.maximum(a, self.shuffled(a, a, [i ^ width for i in range(self.lanes)]))
        return Value(self, self.build.extract_element(a, I32(0)))

    def polynomial(self, coefficients: Sequence[float], x: Value) -> Value:
        """Horner's rule; the lowest degree comes first."""
        result = self.value(coefficients[-1], x.type)
        for coefficient in coefficients[-2::-1]:
            result = self.fma(result, x, coefficient)
        return result

    def tanh(self, x: Value) -> Value:
        """tanh(x): (1 - e) / (1 + e) with e = exp(-2 |x|), and a polynomial where 1 - e would lose digits."""
        size = self.intrinsic("fabs", x)
        falling = self.exp(size * -2)
        large = self.intrinsic("copysign", (self.splat(1) - falling) / (falling + 1), x)
        small = x * self.polynomial(tanh_coefficients(_TANH_DEGREES[self.tile.dtype]), x * x)
        return self.where(size < SMALL_ANGLE, small, large)

    def exp(self, x: Value) -> Value:
        """exp(x) for x <= 0, to about one unit in the last place; NaN stays NaN."""
        return self.exps([x])[0]

    def exps(self, xs: list[Value]) -> list[Value]:
        """``exp`` of several vectors in lockstep: a processor does not look far enough ahead to overlap them itself.

        Results below 2**-100 (2**-960 in double precision) are set to 0: products of smaller weights with values would
        be subnormal, and slow. x log2(e) is split into an integer n and a fraction by adding a constant, after which
        the low bits hold n plus the exponent bias. For a NaN, 2**n is meaningless, but the product is NaN.
        """
        mantissa, bias, degree, lowest = _FORMATS[self.tile.dtype]
        magic = 1.5 * 2**mantissa + bias
        shifted, each = [self.fma(x, LOG2E, magic) for x in xs], range(len(xs))
        fractions = [self.fma(xs[i], LOG2E, -(shifted[i] - magic)) for i in each]
        *coefficients, highest = exp2_coefficients(degree)
        results = [self.splat(highest)] * len(xs)
        for coefficient in reversed(coefficients):
            results = [self.fma(results[i], fractions[i], coefficient) for i in each]
        return [self.where(xs[i] < lowest * math.log(2), 0, results[i] * self._power_of_2(shifted[i])) for i in each]

    def _power_of_2(self, shifted: Value) -> Value:
        """2**n, where n plus the exponent bias are the low bits of ``shifted``."""
        return (shifted.view(self.integer) << _FORMATS[self.tile.dtype][0]).view(self.scalar)

    def exp_of_any(self, x: Value) -> Value:
        """exp(x) for any x, to about one unit in the last place. Results that would be subnormal are 0."""
        mantissa, bias, degree, _ = _FORMATS[self.tile.dtype]
        high, log2 = float(np.dtype(self.tile.dtype).type(LOG2E)), math.log(2)
        low = LOG2E_LOW if self.itemsize == 8 else LOG2E - high
        magic = 1.5 * 2**mantissa + bias - 1  # half of the power, so that the largest one is finite
        shifted = self.fma(x, high, magic)
        fraction = self.fma(x, low, self.fma(x, high, -(shifted - magic)))
        result = self.polynomial(exp2_coefficients(degree), fraction) * 2 * self._power_of_2(shifted)
        return self.where(x > (bias + 1) * log2, np.inf, self.where(x < (2 - bias) * log2, 0, result))

    def log_reduced(self, x: Value) -> tuple[Value, Value]:
        """f and n such that x = 2**n (1 + f) / (1 - f), with small f; see ``system.exponentials``."""
        real = x.type.element
        (mantissa, bias, _, _), integer = (_FORMATS["float32"], I32) if real == F32 else (_FORMATS["float64"], I64)
        subnormal = x < 2.0 ** (1 - bias)
        bits = self.where(subnormal, x * 2.0 ** (mantissa + 1), x).view(integer)
        power = ((bits >> mantissa).astype(I32) - (bias - 1)).astype(real)
        power = self.where(subnormal, power - (mantissa + 1), power)
        part = (bits & ((1 << mantissa) - 1) | (bias - 1) << mantissa).view(real)  # 1/2 <= part < 1
        small = part < ROOT_HALF
        part = self.where(small, part + part, part)
        return (part - 1) / (part + 1), self.where(small, power - 1, power)

    def log_completed(self, x: Value, logarithm: Value) -> Value:
        """``logarithm`` where x is positive and finite, and the special values elsewhere."""
        return self.where(x == 0, -np.inf, self.where(x < 0, np.nan, self.where(x < np.inf, logarithm, x)))

    def log(self, x: Value) -> Value:
        """The natural logarithm, to about two units in the last place."""
        f, power = self.log_reduced(x)
        square = f * f
        series = self.polynomial([2 / n for n in range(3, 22 if self.itemsize == 8 else 10, 2)], square)
        rest = f + self.fma(f * square, series, f)
        unit = 2.0 ** (_FORMATS[self.tile.dtype][0] - 11)  # products of the high part with exponents are exact
        high = round(math.log(2) * unit) / unit
        return self.log_completed(x, self.fma(power, high, self.fma(power, math.log(2) - high, rest)))
