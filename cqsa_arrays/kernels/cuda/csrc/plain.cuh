// Softmax weights for the kernels that use plain arithmetic, in float or double. Defines: ARITHMETIC.
#pragma once
#include "fragment.cuh"
#include "simple.cuh"

typedef ARITHMETIC REAL;
// The base of a row that has seen no key.
const REAL LOWEST = sizeof(REAL) == 4 ? REAL(-3.402823466e38) : REAL(-1.7976931348623157e308);
// A row's largest weight is about 2^-UNIT. A launch has fewer than 2^36 keys, so its weights sum to at most 1.
constexpr int UNIT = 36;

// e^(scale x). For double, `c` is the scale; for float, it is the scale times log2(e).
// `x` is a difference of scores. Multiplying before subtracting would lose too many digits for points that are far from
// all others.
__device__ __forceinline__ float power_of(float x, float c) { return exp2_of(x * c); }
__device__ __forceinline__ double power_of(double x, double c) { return exp(x * c); }

// `power_of` times 2^-UNIT. Subtracting UNIT from the exponent instead would round five bits off the largest weights.
__device__ __forceinline__ float weight_of(float x, float c) { return __fmul_rn(power_of(x, c), 0x1p-36f); }
__device__ __forceinline__ double weight_of(double x, double c) { return power_of(x, c) * 0x1p-36; }
