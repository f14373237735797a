// Support for scores of any size, in the kernels that compute a weight as 2^(s c - base) with one multiply-add.
//
// A float32 base is s c after rounding, whereas the multiply-add uses the exact product. At s = -1e9 they differ by up
// to 64, and for the lowest float32, s c is not even finite. So each row has an origin, which is subtracted from its
// scores first. It depends on the row's largest score so far:
//
//   origin = 0            if that score has |s c| < MAX_BASE
//            that score   otherwise; s - origin is then exact for all keys whose weights matter
//
// Origins only rise. They are kept in local memory. A warp whose origins are all 0 reads them only when a score reaches
// MAX_BASE, in the branch that changes the bases anyway.
#pragma once
#include "state.cuh"

// Bases up to twice this value have a rounding error of at most 2^-9. The range of float16 weights has room for that.
constexpr float MAX_BASE = 0x1p15f;
// The base of a row that has seen no key. Lower scores have no weight compared with the row's largest score.
constexpr float NO_BASE = -2 * MAX_BASE;
constexpr float MAX_FLOAT = 3.402823466e38f;

template <int ROWS>
struct Origins {
    float at[ROWS];

    __device__ __forceinline__ Origins() {
#pragma unroll
        for (int i = 0; i < ROWS; ++i) at[i] = -MAX_FLOAT;
        asm volatile("" ::"l"(this) : "memory");  // the address escapes, which keeps the origins out of registers
    }
};

// The new value of a base after its row's origin has risen by `rise`.
__device__ __forceinline__ float lowered_base(float base, float rise, float c) {
    return fmaxf(fmaf(rise, -c, base), NO_BASE);
}

// Raise the origins for a tile, and subtract them from its `scores(i, n)` and from `best`, each row's largest score.
//
// `scores` and `best` are in units of `unit`, a power of 2. `lower_bases(i, rise)` must adjust the bases of row i to
// the rise of its origin. `shifted` tracks whether any origin of the warp is not 0. It must start as true, because the
// origins start at the lowest float32. All lanes of the warp must call.
template <int KEYS, int ROWS, typename ScoreAt, typename LowerBases>
__device__ __forceinline__ void subtract_origins(
    Origins<ROWS>& origins, bool& shifted, float (&best)[ROWS], float c, float unit, ScoreAt& scores,
    LowerBases lower_bases) {
#pragma unroll
    for (int i = 0; i < ROWS; ++i) shifted |= best[i] * unit * c >= MAX_BASE;
    if (__builtin_expect(!__any_sync(~0u, shifted), 1)) return;  // all origins are 0, and stay 0

    const float inverse_unit = __int_as_float((254 << 23) - __float_as_int(unit));  // 1 / unit: negates the exponent
    bool any_nonzero = false;
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        float score = best[i] * unit;
        float origin = fmaxf(origins.at[i], fabsf(score * c) < MAX_BASE ? 0 : fminf(score, MAX_FLOAT));
        lower_bases(i, origin - origins.at[i]);
        origins.at[i] = origin;
        any_nonzero |= origin != 0;
        float shift = fmaxf(origin * inverse_unit, -MAX_FLOAT);  // not -inf, so that hidden keys stay at -inf
        best[i] -= shift;
#pragma unroll
        for (int n = 0; n < KEYS; ++n) scores(i, n) -= shift;
    }
    shifted = __any_sync(~0u, any_nonzero);
}

// The base in natural units, for the state of a row whose weights are 2^((s - origin) c - base - bits).
__device__ __forceinline__ Base natural_base(const Call& call, float origin, float base, int bits = 0) {
    return base_of(call.scale, origin, base == NO_BASE ? negative_infinity(0.0) : (double(base) + bits) * LN2);
}
