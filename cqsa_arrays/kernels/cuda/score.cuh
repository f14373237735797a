// What becomes of a product: one hook for every kernel, between the products of a tile and its softmax.
//
//   SCORE    an expression of `x`, the product q . k, and of `at`, which pair it is; score.py writes it
//   SQUARES  `x` is the sum of the squares of (q - k) times `factors` instead
//   NEAR     a bias by distance is added, whose numbers begin at column NEAR of those of the head
//   PAIRS    an array of this ElementKind is added, which has a number for each pair; -inf hides a NaN, too
//   SELECTS  pairs that `call.mask` hides get the score -inf, whatever they had
//
// Without them nothing happens here. Operations are functions that round once: the compiler may not contract them, and
// the CPU finds the same numbers.
#pragma once
#include "state.cuh"

#ifdef SCORE
constexpr bool SCORED = true;
#else
constexpr bool SCORED = false;
#define SCORE x
#endif
#ifndef NEAR
#define NEAR -1
#endif
#ifndef PAIRS
#define PAIRS -1
#endif

__device__ __forceinline__ float add(float a, float b) { return __fadd_rn(a, b); }
__device__ __forceinline__ double add(double a, double b) { return __dadd_rn(a, b); }
__device__ __forceinline__ float subtract(float a, float b) { return __fsub_rn(a, b); }
__device__ __forceinline__ double subtract(double a, double b) { return __dsub_rn(a, b); }
__device__ __forceinline__ float divide(float a, float b) { return __fdiv_rn(a, b); }
__device__ __forceinline__ double divide(double a, double b) { return __ddiv_rn(a, b); }
__device__ __forceinline__ float root(float a) { return __fsqrt_rn(a); }
__device__ __forceinline__ double root(double a) { return __dsqrt_rn(a); }
// A NaN wins, as in NumPy.
template <typename REAL>
__device__ __forceinline__ REAL minimum(REAL a, REAL b) { return a < b || a != a ? a : b; }
template <typename REAL>
__device__ __forceinline__ REAL maximum(REAL a, REAL b) { return a > b || a != a ? a : b; }
template <typename REAL>
__device__ __forceinline__ REAL less(REAL a, REAL b) { return a < b ? REAL(1) : REAL(0); }
template <typename REAL>
__device__ __forceinline__ REAL less_equal(REAL a, REAL b) { return a <= b ? REAL(1) : REAL(0); }
template <typename REAL>
__device__ __forceinline__ REAL equal(REAL a, REAL b) { return a == b ? REAL(1) : REAL(0); }
template <typename REAL>
__device__ __forceinline__ REAL is_zero(REAL a) { return equal(a, REAL(0)); }
template <typename REAL>
__device__ __forceinline__ REAL negative(REAL a) { return -a; }
template <typename REAL>
__device__ __forceinline__ REAL absolute(REAL a) { return a < 0 ? -a : a; }
template <typename REAL>
__device__ __forceinline__ REAL where(REAL condition, REAL a, REAL b) { return condition != 0 ? a : b; }

// 1 - 2 / (e^2a + 1) where that loses no digits, else a + a^3 p(a^2) with the least error of degree 4.
__device__ __forceinline__ float tanh_of(float a) {
    float size = fabsf(a), power, share, square = a * a;
    asm("ex2.approx.ftz.f32 %0, %1;" : "=f"(power) : "f"(size * float(2 * LOG2E)));
    asm("rcp.approx.ftz.f32 %0, %1;" : "=f"(share) : "f"(power + 1));
    float p = fmaf(square, fmaf(square, fmaf(square, fmaf(square, -0.00619879f, 0.0210206f), -0.05384053f), 0.13332481f), -0.33333315f);
    return size < 0.55f ? fmaf(a, square * p, a) : copysignf(fmaf(share, -2.0f, 1.0f), a);
}
__device__ __forceinline__ double tanh_of(double a) { return tanh(a); }

// What coordinate `d` of a difference is multiplied by.
template <typename REAL>
__device__ __forceinline__ REAL factor_at(const Call& call, int d) {
#ifdef SQUARES
    return static_cast<const REAL*>(call.factors)[d];
#else
    return 1;
#endif
}

// The sum of the products of two vectors, or of the squares of their differences, goes on by one coordinate. Products of
// points instead of differences would lose all digits where these are small.
template <typename REAL>
__device__ __forceinline__ REAL with_coordinate(REAL a, REAL b, REAL factor, REAL sum) {
#ifdef SQUARES
    REAL difference = (a - b) * factor;
    return fma(difference, difference, sum);
#else
    return fma(a, b, sum);
#endif
}

// Which pair a score belongs to: a row of the launch that exists, and the key `step` tokens behind `key`. `step` is known
// to the compiler, the others once a tile: so token numbers, 64-bit integers, are converted once a tile.
template <typename REAL>
struct PairAt {
    const Call& call;
    const Place& place;
    int64 row, key;
    int step;

    // Constant n of the formula.
    __device__ __forceinline__ REAL constant(int n) const { return reinterpret_cast<const REAL*>(call.constants)[n]; }
    __device__ __forceinline__ int64 query() const { return call.query_start + row; }
    // a query + b key + c
    __device__ __forceinline__ REAL tokens(int64 a, int64 b, int64 c) const {
        return add(REAL(a * query() + b * key + c), REAL(b * step));
    }
    // Number n of the head.
    __device__ __forceinline__ REAL of_head(int n) const { return of_heads()[n]; }
    __device__ __forceinline__ const REAL* of_heads() const {
        return static_cast<const REAL*>(call.numbers) + element_of(call.number_strides, place, 0);
    }
    // Entry  a query + b key + c  of table n, or the nearest one.
    __device__ __forceinline__ REAL entry(int n, int a, int b, int64 c) const {
        int first = int(most(-(1 << 29), least(a * query() + b * key + c, 1 << 29))), length = int(call.table_length);
        return static_cast<const REAL*>(call.tables)[n * length + min(max(first + b * step, 0), length - 1)];
    }
};

template <typename REAL>
__device__ __forceinline__ REAL score_of(REAL x, const PairAt<REAL>& at) { return SCORE; }

// A bias by distance: a table, and lines on both sides of it. `numbers` are what a token adds before it and after it, then
// the table. The scores are those of `keys` keys from `first` on, counted from the table's first entry.
template <typename REAL, int KEYS, typename Step, typename At>
__device__ __forceinline__ void add_bias(const REAL* numbers, int64 first, int last, int width, Step step, At at) {
    const REAL before = REAL(-first), after = REAL(first - last);
    if (first >= last || first + width <= 0) {
        REAL slope = first >= last ? numbers[1] : -numbers[0];
        REAL nearest = first >= last ? fma(slope, after, numbers[2 + last]) : fma(-slope, before, numbers[2]);
#pragma unroll
        for (int n = 0; n < KEYS; ++n) at(n) += fma(slope, REAL(step(n)), nearest);
        return;
    }
#pragma unroll
    for (int n = 0; n < KEYS; ++n) {
        int entry = min(max(int(first) + step(n), 0), last);
        REAL left = before - step(n), right = after + step(n);
        at(n) += numbers[2 + entry] + (left > 0 ? left * numbers[0] : right > 0 ? right * numbers[1] : REAL(0));
    }
}

// Products become scores: `at(i, n)` is that of row `row(i)` of the block and of the key `step(n)` tokens behind `key`, which
// are less than `width`. `x` of a formula is `unit` times the product.
template <typename REAL, int ROWS, int KEYS, typename Row, typename Step, typename At>
__device__ __forceinline__ void score_pairs(
    const Call& call, const Place& block, int64 key, int width, REAL unit, Row row, Step step, At at) {
    if constexpr (SCORED) {
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            const PairAt<REAL> first = {call, block, least(block.row + row(i), call.query_tokens - 1), key, 0};
            auto at_row = [&](int n) -> REAL& { return at(i, n); };
#pragma unroll
            for (int n = 0; n < KEYS; ++n) {
                const PairAt<REAL> pair = {call, block, first.row, key, step(n)};
                at_row(n) = score_of<REAL>(at_row(n) * unit, pair);
            }
            if constexpr (NEAR >= 0) {
                int64 distance = key - (call.query_start + first.row);
                add_bias<REAL, KEYS>(
                    first.of_heads() + NEAR, distance - call.bias_first, int(call.bias_last - call.bias_first), width, step,
                    at_row);
            }
            if constexpr (PAIRS >= 0) {
                const void* numbers =
                    element_at<PAIRS>(call.pairs, element_of(call.pair_strides, block, first.row) + strided(key, call.pair_step));
                int last = int(least(call.pair_keys - 1 - key, width));
#pragma unroll
                for (int n = 0; n < KEYS; ++n) {
                    const REAL added = load_element<PAIRS, REAL>(numbers, strided(min(step(n), last), call.pair_step));
                    at_row(n) = added == negative_infinity(REAL(0)) ? added : at_row(n) + added;
                }
            }
#ifdef SELECTS
            const int64 column = least(key - call.mask_start, call.mask_keys - 1);
            const unsigned char* shown = call.mask + element_of(call.mask_strides, block, first.row) + strided(column, call.mask_step);
            const int end = int(least(call.mask_keys - 1 - column, width));
#pragma unroll
            for (int n = 0; n < KEYS; ++n)  // a signed index needs a second register for its sign
                at_row(n) = shown[strided(uint32(min(step(n), end)), call.mask_step)] ? at_row(n) : negative_infinity(REAL(0));
#endif
        }
    }
}
