// Scores of any size for the kernels whose weights are 2^(s c - base), by one multiply-add.
//
// A float32 base is the rounded s c, whereas the multiply-add keeps the exact product. At s = -1e9 they differ by up to 64,
// and s c of the lowest float32 is not finite. So each row has an origin, which is subtracted from its scores first:
//
//   origin = 0                                  where the row's largest score so far has |s c| < MAX_BASE
//            that score, so that s - origin     elsewhere
//            is exact for all keys that count
//
// Origins only rise. They lie in local memory: a warp whose origins are all 0 looks at them only when a score reaches
// MAX_BASE, in the branch that changes bases anyway.
#pragma once
#include "state.cuh"

// Bases up to twice this are rounded by at most 2^-9, for which float16 weights have room.
constexpr float MAX_BASE = 0x1p15f;
// The base before any key was seen. Lower scores weigh nothing beside the row's largest.
constexpr float NO_BASE = -2 * MAX_BASE;
constexpr float MAX_FLOAT = 3.402823466e38f;

template <int ROWS>
struct Origins {
    float at[ROWS];

    __device__ __forceinline__ Origins() {
#pragma unroll
        for (int i = 0; i < ROWS; ++i) at[i] = -MAX_FLOAT;
        asm volatile("" ::"l"(this) : "memory");  // an address that escapes keeps them out of registers
    }
};

// A base after its origin has risen by `rise`.
__device__ __forceinline__ float lowered(float base, float rise, float c) { return fmaxf(fmaf(rise, -c, base), NO_BASE); }

// Raises the origins for a tile, and subtracts them from its scores `at(i, n)` and from `best`, the largest of each row.
// These are multiples of `unit`, a power of 2. `lower_bases(i, rise)` is called for each row. `shifted` says whether some
// origin of the warp is not 0; it starts as true. All lanes of the warp must call.
template <int KEYS, int ROWS, typename At, typename LowerBases>
__device__ __forceinline__ void subtract_origins(
    Origins<ROWS>& origins, bool& shifted, float (&best)[ROWS], float c, float unit, At& at, LowerBases lower_bases) {
#pragma unroll
    for (int i = 0; i < ROWS; ++i) shifted |= best[i] * unit * c >= MAX_BASE;
    if (__builtin_expect(!__any_sync(~0u, shifted), 1)) return;
    const float per_unit = __int_as_float((254 << 23) - __float_as_int(unit));
    bool nonzero = false;
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        float score = best[i] * unit;
        float origin = fmaxf(origins.at[i], fabsf(score * c) < MAX_BASE ? 0 : fminf(score, MAX_FLOAT));
        lower_bases(i, origin - origins.at[i]);
        origins.at[i] = origin, nonzero |= origin != 0;
        float shift = fmaxf(origin * per_unit, -MAX_FLOAT);  // hidden keys stay at -inf
        best[i] -= shift;
#pragma unroll
        for (int n = 0; n < KEYS; ++n) at(i, n) -= shift;
    }
    shifted = __any_sync(~0u, nonzero);
}

// The base of a row's state, where its weights are 2^((s - origin) c - base - bits).
__device__ __forceinline__ Base natural_base(const Call& call, float origin, float base, int bits = 0) {
    return base_of(call.scale, origin, base == NO_BASE ? negative_infinity(0.0) : (double(base) + bits) * LN2);
}
