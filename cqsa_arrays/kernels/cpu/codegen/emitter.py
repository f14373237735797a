"""``Emitter``: the vector operations from which the CPU kernels are built.

The functions of this folder are of two kinds. A function that takes ``e`` (an ``Emitter`` or a ``Builder``), a
``Value`` or a record emits code: it runs once, when a kernel is compiled, and writes LLVM IR. Docstrings say "Emit" for
this. Other functions are ordinary Python.

In a function that emits code, Python's ``if`` and ``for`` specialise and unroll. ``e.when``, ``e.loop``, ``e.range``
and ``e.repeat`` become branches and loops of the machine code. Reading a field of a record or the ``value`` of a
variable emits a load at that point.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import cache
from typing import NamedTuple

import numpy as np
from llvmlite import ir

from ....system.exponentials import LOG2E, ROOT_HALF
from ....system.ir_builder import F32, F64, I32, I64, Builder, Value
from ..tiles import Tile

# Below this angle, tanh is computed by a polynomial of the following degree.
SMALL_ANGLE = 0.25
_TANH_DEGREES = {"float32": 3, "float64": 7}


class _Format(NamedTuple):
    """The constants of exp and log for one floating-point type."""

    mantissa_bits: int
    exponent_bias: int
    exp2_degree: int
    min_weight_exponent: int  # smaller weights are flushed to 0


_FORMATS = {"float32": _Format(23, 127, 6, -100), "float64": _Format(52, 1023, 11, -960)}


@cache
def exp2_coefficients(degree: int) -> list[float]:
    """Return the power series of 2**f on [-0.5, 0.5], lowest degree first.

    It is Taylor's series, economised with Chebyshev polynomials. Each step cancels the highest power by subtracting a
    multiple of T_n(2 f). That spreads the error over the interval, and changes the low coefficients by less than their
    rounding error.
    """
    series = [math.log(2) ** k / math.factorial(k) for k in range(degree + 4)]
    while len(series) > degree + 1:
        order = len(series) - 1
        chebyshev = np.polynomial.chebyshev.cheb2poly([0.0] * order + [1.0]) * 2.0 ** np.arange(order + 1)
        series = [float(c) for c in series - series[-1] / chebyshev[-1] * chebyshev][:-1]
    return series


@cache
def tanh_coefficients(degree: int) -> list[float]:
    """Return the power series of tanh(x) / x in x^2 for |x| <= ``SMALL_ANGLE``, lowest degree first.

    It interpolates at the Chebyshev points.
    """
    ratio = np.polynomial.Chebyshev.interpolate(
        lambda square: np.tanh(np.sqrt(square)) / np.sqrt(square), degree, domain=[0, SMALL_ANGLE**2]
    )
    return [float(c) for c in ratio.convert(kind=np.polynomial.Polynomial, domain=[-1, 1]).coef]


# The rounding error of log2(e) in float64, log2(e) - fl(log2(e)), for products that need more digits.
LOG2E_LOW = 2.0355273740931033e-17


class Emitter(Builder):
    """A ``Builder`` for the vectors of a register tile. Every method emits code.

    ``scalar`` and ``vector`` are the LLVM types of the tile's dtype. ``wide`` is a vector of float64 and ``words`` one
    of 32-bit integers, with the same number of lanes. A "panel array" has the shape (n, tile.rows): each lane of its
    vectors is a query row.
    """

    def __init__(self, tile: Tile) -> None:
        super().__init__()
        self.tile = tile
        self.lanes = tile.lanes
        self.itemsize = tile.itemsize
        self.scalar = F32 if tile.dtype == "float32" else F64
        self.integer = I32 if tile.dtype == "float32" else I64
        self.vector = ir.VectorType(self.scalar, tile.lanes)
        self.wide = ir.VectorType(F64, tile.lanes)
        self.words = ir.VectorType(I32, tile.lanes)

    def splat(self, x: Value | float) -> Value:
        """``x`` in every lane."""
        return self.value(x, self.vector)

    def lane_numbers(self) -> Value:
        """0, 1, 2, ... as 32-bit integers."""
        return Value(self, ir.Constant(self.words, list(range(self.lanes))))

    def below(self, count: Value) -> Value:
        """A mask of the first ``count`` lanes."""
        return self.lane_numbers() < count.astype(I32)

    def at(self, array: Value, index: Value | int, vector: Value | int = 0, kind: ir.Type | None = None) -> Value:
        """Pointer to a vector of ``array[index]``. The panel array holds ``kind``, by default the tile's dtype."""
        itemsize = self.itemsize
        if kind is not None:
            itemsize = 8 if kind.element == F64 else 4
        return array + index * (self.tile.rows * itemsize) + vector * (self.lanes * itemsize)

    def load(self, array: Value, index: Value | int, vector: Value | int, kind: ir.Type | None = None) -> Value:
        """Read a vector of a panel array."""
        return self.at(array, index, vector, kind).load(self.vector if kind is None else kind)

    def store(self, value: Value, array: Value, index: Value | int, vector: Value | int) -> None:
        """Write a vector of a panel array."""
        self.at(array, index, vector, value.type).store(value)

    def widths(self, vectors: Value) -> Iterator[int]:
        """Emit a switch on ``vectors``: yield each possible width of a panel inside the branch for that width."""
        for width in range(self.tile.vectors, 0, -1):
            with self.when(vectors == width):
                yield width

    def following(self, base: Value, first: Value, count: Value, stride: Value | int, number: int) -> list[Value]:
        """``number`` pointers to consecutive elements, from index ``first`` on, of an array of ``count``.

        Pointers past the end repeat the last element, so an incomplete tile never reads out of bounds.
        """
        last = count - 1
        return [base + self.minimum(first + j, last) * stride for j in range(number)]

    def prefetch(self, pointer: Value, level: int = 1) -> None:
        """Prefetch the line at ``pointer`` into the cache of this ``level``. The address need not be valid."""
        for_reading, locality, data_cache = (self.value(number, I32) for number in (0, 4 - level, 1))
        self.call("llvm.prefetch.p0", pointer, for_reading, locality, data_cache)

    def fma(self, a: Value | float, b: Value | float, c: Value | float) -> Value:
        """``a * b + c``, rounded once."""
        return self.intrinsic("fma", *self.alike(a, b, c))

    def shuffled(self, a: Value, b: Value, lanes: list[int]) -> Value:
        """Select ``lanes`` from the concatenation of ``a`` and ``b``."""
        return Value(self, self.build.shuffle_vector(a, b, ir.Constant(ir.VectorType(I32, len(lanes)), lanes)))

    def sums(self, vectors: list[Value]) -> Value:
        """Horizontal sums: lane i of the result is the sum of all lanes of ``vectors[i]``.

        It takes one vector for each lane. Each step combines two vectors into one, by adding the two halves of each of
        their blocks of lanes. That halves the length of the blocks.
        """
        while len(vectors) > 1:
            width = len(vectors) // 2
            pairs = zip(vectors[:width], vectors[width:], strict=True)
            vectors = [self.interleaved(a, b, width, 0) + self.interleaved(a, b, width, 1) for a, b in pairs]
        return vectors[0]

    def interleaved(self, a: Value, b: Value, width: int, half: int) -> Value:
        """Interleave one half of each block of ``a`` and of ``b``: [a0, b0, a1, b1, ...].

        A block is ``2 * width`` lanes. ``half`` is 0 for the first halves and 1 for the second.
        """
        lanes: list[int] = []
        for start in range(half * width, self.lanes, 2 * width):
            lanes += range(start, start + width)  # from a
            lanes += range(self.lanes + start, self.lanes + start + width)  # from b
        return self.shuffled(a, b, lanes)

    def transposed(self, vectors: list[Value]) -> list[Value]:
        """Transpose a square matrix, given as one vector for each lane, by swapping blocks of lanes."""
        width = self.lanes
        rows = list(vectors)
        while width > 1:
            width //= 2
            for i in range(self.lanes):
                if not i & width:
                    a, b = rows[i], rows[i + width]
                    rows[i], rows[i + width] = (self.interleaved(a, b, width, half) for half in range(2))
        return rows

    def largest_lane(self, a: Value) -> Value:
        """The largest lane of ``a``, which must not contain NaN."""
        width = self.lanes
        while width > 1:
            width //= 2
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
        magnitude = self.intrinsic("fabs", x)
        decay = self.exp(magnitude * -2)
        large = self.intrinsic("copysign", (self.splat(1) - decay) / (decay + 1), x)
        small = x * self.polynomial(tanh_coefficients(_TANH_DEGREES[self.tile.dtype]), x * x)
        return self.where(magnitude < SMALL_ANGLE, small, large)

    def exp(self, x: Value) -> Value:
        """exp(x) for x <= 0, to about one unit in the last place; NaN stays NaN."""
        return self.exps([x])[0]

    def exps(self, xs: list[Value]) -> list[Value]:
        """``exp`` of several vectors, interleaved: a processor does not look far enough ahead to overlap them itself.

        Results below 2**-100 (2**-960 in double precision) are set to 0: products of smaller weights with values would
        be subnormal, and slow. x log2(e) is split into an integer n and a fraction by adding a constant, after which
        the low bits hold n plus the exponent bias. For a NaN, 2**n is meaningless, but the product is NaN.
        """
        mantissa, bias, degree, lowest = _FORMATS[self.tile.dtype]
        magic = 1.5 * 2**mantissa + bias
        each = range(len(xs))
        shifted = [self.fma(x, LOG2E, magic) for x in xs]
        fractions = [self.fma(xs[i], LOG2E, -(shifted[i] - magic)) for i in each]
        *coefficients, highest = exp2_coefficients(degree)
        results = [self.splat(highest)] * len(xs)
        for coefficient in reversed(coefficients):
            results = [self.fma(results[i], fractions[i], coefficient) for i in each]
        return [self.where(xs[i] < lowest * math.log(2), 0, results[i] * self._power_of_2(shifted[i])) for i in each]

    def _power_of_2(self, shifted: Value) -> Value:
        """2**n, where the low bits of ``shifted`` hold n plus the exponent bias."""
        return (shifted.view(self.integer) << _FORMATS[self.tile.dtype].mantissa_bits).view(self.scalar)

    def exp_of_any(self, x: Value) -> Value:
        """exp(x) for any x, to about one unit in the last place. Results that would be subnormal are 0."""
        mantissa, bias, degree, _ = _FORMATS[self.tile.dtype]
        # log2(e) is split in two parts, so that its product with x keeps enough digits.
        high = float(np.dtype(self.tile.dtype).type(LOG2E))
        log2 = math.log(2)
        low = LOG2E_LOW if self.itemsize == 8 else LOG2E - high
        magic = 1.5 * 2**mantissa + bias - 1  # half of the power, so that the largest one is finite
        shifted = self.fma(x, high, magic)
        fraction = self.fma(x, low, self.fma(x, high, -(shifted - magic)))
        result = self.polynomial(exp2_coefficients(degree), fraction) * 2 * self._power_of_2(shifted)
        return self.where(x > (bias + 1) * log2, np.inf, self.where(x < (2 - bias) * log2, 0, result))

    def log_reduced(self, x: Value) -> tuple[Value, Value]:
        """f and n such that x = 2**n (1 + f) / (1 - f), with small f; see ``system.exponentials``."""
        real = x.type.element
        mantissa, bias, _, _ = _FORMATS["float32" if real == F32 else "float64"]
        integer = I32 if real == F32 else I64
        subnormal = x < 2.0 ** (1 - bias)
        bits = self.where(subnormal, x * 2.0 ** (mantissa + 1), x).view(integer)
        power = ((bits >> mantissa).astype(I32) - (bias - 1)).astype(real)
        power = self.where(subnormal, power - (mantissa + 1), power)
        fraction = (bits & ((1 << mantissa) - 1) | (bias - 1) << mantissa).view(real)  # 1/2 <= fraction < 1
        small = fraction < ROOT_HALF
        fraction = self.where(small, fraction + fraction, fraction)
        return (fraction - 1) / (fraction + 1), self.where(small, power - 1, power)

    def log_completed(self, x: Value, logarithm: Value) -> Value:
        """``logarithm`` where x is positive and finite, and the special values elsewhere."""
        is_zero = x == 0
        is_negative = x < 0
        of_positive = self.where(x < np.inf, logarithm, x)  # infinity and NaN stay as they are
        return self.where(is_zero, -np.inf, self.where(is_negative, np.nan, of_positive))

    def log(self, x: Value) -> Value:
        """The natural logarithm, to about two units in the last place."""
        f, power = self.log_reduced(x)
        square = f * f
        series = self.polynomial([2 / n for n in range(3, 22 if self.itemsize == 8 else 10, 2)], square)
        rest = f + self.fma(f * square, series, f)
        # log(2) is split in two parts. Products of the high part with exponents are exact.
        unit = 2.0 ** (_FORMATS[self.tile.dtype].mantissa_bits - 11)
        high = round(math.log(2) * unit) / unit
        return self.log_completed(x, self.fma(power, high, self.fma(power, math.log(2) - high, rest)))
