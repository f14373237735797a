// The online softmax of the kernels for 16-bit elements: scores of a tile become weights, in the registers where products
// leave them.
//
// Weights are 2^(s c - base), and the base of a row follows its scores only where they leave a window around it (Zadouri et
// al., "FlashAttention-4", rescale for growth alone):
//
//   weight  2^LEAST ------- 2^TOP ------- 2^MOST
//           a tile whose    largest       a larger one makes
//           largest is      after a       a new base
//           smaller does    new base
//           so, too
//
// float16 weights use their whole range: MOST is just below the largest number. A base that also falls lets the small
// weights of later tiles count: beside the largest of all keys they would be nothing in float16, and many of them may
// be most of the sum. It falls by MOST_FALL at most, for accumulators grow as it does. bfloat16 has the range of float32:
// its weights are so small that a sum of large values stays finite, and its base never falls.
// Defines: ELEMENT, and those of quads.cuh.
#pragma once
#include "product.cuh"
#include "quads.cuh"

constexpr bool FALLS = ELEMENT == FLOAT16;
constexpr float TOP = FALLS ? 12 : -24, MOST = FALLS ? 15.99f : -16, LEAST = -5, MOST_FALL = 64;
// Of the weights of one span, or of several: 2^15 keys.
constexpr float LARGEST_SUM = FALLS ? 0x1p31f : 0x1p-1f;

// Weights of one tile, as A operands: 16 keys each.
struct Weights {
    uint32 at[BLOCK_KEYS / 16][ROW_TILES][4];
};

// Whether a largest weight of 2^x wants another base.
__device__ __forceinline__ bool outside(float x) { return x > MOST || (FALLS && x < LEAST); }

// Whether a tile with these scores may want one; of a row's lanes each knows some of its scores.
__device__ __forceinline__ bool may_be_outside(const Rows& rows, const float (&best)[ROWS], float c) {
    constexpr float MIDDLE = (MOST + LEAST) / 2, HALF = (MOST - LEAST) / 2;
    bool found = false;
#pragma unroll
    for (int i = 0; i < ROWS; ++i)
        found |= FALLS ? fabsf(fmaf(best[i], c, -(rows.base[i] + MIDDLE))) > HALF : fmaf(best[i], c, -rows.base[i]) > MOST;
    return found;
}

// The origin of row i has risen by `rise`.
__device__ __forceinline__ void lower_bases(Rows& rows, Totals& totals, int i, float rise, float c) {
    rows.base[i] = lowered(rows.base[i], rise, c), rows.highest[i] = lowered(rows.highest[i], rise, c);
    totals.base[i] = lowered(totals.base[i], rise, c);
}

// New bases where they are wanted; sums go over to them by `alpha`, and accumulators have to. The product is rounded once,
// so that the largest score has the weight 2^TOP.
__device__ __forceinline__ void rebase(Rows& rows, const float (&best)[ROWS], float (&alpha)[ROWS], float c) {
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        float peak = __fmul_rn(best[i], c), base = rows.base[i];
        if (outside(peak - base) && peak >= NO_BASE) base = peak - TOP;
        if (FALLS) base = fmaxf(base, rows.highest[i] - MOST_FALL), rows.highest[i] = fmaxf(rows.highest[i], base);
        alpha[i] = exp2_of(rows.base[i] - base);
        rows.sum[i] *= alpha[i], rows.base[i] = base;
    }
}

__device__ __forceinline__ void rescale(Rows& rows, const float (&alpha)[ROWS]) {
#pragma unroll
    for (int i = 0; i < ROWS; ++i) rows.acc.scale(i, alpha[i]);
}

// One step of the online softmax: scores become weights, still as float32. Where some row has a new base,
// `rescale_by(alpha)` is called, after which the accumulators are to be, or will be, rescaled.
template <typename RescaleBy>
__device__ __forceinline__ void update_softmax(
    Scores& scores, Rows& rows, Totals& totals, Origins<ROWS>& origins, float c, RescaleBy rescale_by) {
    float best[ROWS];
    best_of_scores(best, scores);
    if (__builtin_expect(__any_sync(~0u, may_be_outside(rows, best, c) | rows.shifted), 0)) {
#pragma unroll
        for (int i = 0; i < ROWS; ++i) best[i] = quad_max(best[i]);
        subtract_origins<2 * SCORE_TILES>(
            origins, rows.shifted, best, c, 1.0f, scores, [&](int i, float rise) { lower_bases(rows, totals, i, rise, c); });
        float alpha[ROWS];
        rebase(rows, best, alpha, c);
        rescale_by(alpha);
    }
    exponentiate(scores, rows, c);
}

__device__ __forceinline__ void pack(Weights& weights, const Scores& scores) {
#pragma unroll
    for (int n = 0; n < SCORE_TILES; ++n)
#pragma unroll
        for (int i = 0; i < ROWS; ++i) weights.at[n / 2][i / 2][n % 2 * 2 + i % 2] = packed(scores(i, 2 * n), scores(i, 2 * n + 1));
}

// Row i of `rows` goes on with what `totals` have of it.
__device__ __forceinline__ void join_row(Rows& rows, const Totals& totals, int i) {
    float base = fmaxf(rows.base[i], totals.base[i]);
    float fresh = exp2_of(rows.base[i] - base), old = exp2_of(totals.base[i] - base);
    float sum = fmaf(rows.sum[i], fresh, totals.sum[i] * old);
    // The base that is reached may be off by rounding: the factor goes by what it is.
    float higher = sum > LARGEST_SUM ? base + 1 : base, alpha = exp2_of(base - higher);
    fresh *= alpha, old *= alpha;
    rows.base[i] = higher, rows.sum[i] = sum * alpha;
#pragma unroll
    for (int n = 0; n < 2 * VALUE_TILES; ++n) rows.acc(i, n) = fmaf(rows.acc(i, n), fresh, totals.acc[i][n] * old);
}

__device__ __forceinline__ void keep_row(Totals& totals, const Rows& rows, int i) {
    totals.base[i] = rows.base[i], totals.sum[i] = rows.sum[i];
#pragma unroll
    for (int n = 0; n < 2 * VALUE_TILES; ++n) totals.acc[i][n] = rows.acc(i, n);
}

// A span ends: `rows` have it together with those before, if there are any. Where more follow, `totals` take it over, and
// `rows` begin anew.
__device__ __forceinline__ void close_span(Rows& rows, Totals& totals, bool first, bool last) {
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        rows.sum[i] = quad_sum(rows.sum[i]);
        if (!first) join_row(rows, totals, i);
        if (!last) keep_row(totals, rows, i);
    }
    if (!last) rows.clear();
}
