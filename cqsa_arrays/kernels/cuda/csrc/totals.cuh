// Compensated sums for the float32 kernels on tensor cores.
//
// A span of keys is accumulated in registers, and then added to float32 totals. The rounding error of that addition
// stays in the registers, and is added with the next span. So the error does not grow with the number of spans.
//
// The bases of the weights are integers, so that a change of base multiplies by a power of 2, which is exact. They are
// stored as float32, and are NO_BASE until the row sees a key. Only a rise of the origin (origin.cuh) can leave a
// fractional base, and then the scores themselves have far larger rounding errors.
//
// Source: Dekker, "A floating-point technique for extending the available precision", Numer. Math. 18 (1971), the sum
// of two numbers by three additions.
#pragma once
#include "quads.cuh"

// Weights are at most 2^-SPAN_BITS. The weights of a span then sum to at most 1/4, so weighted sums are smaller than
// the values. This also holds for the totals, because a base rises when one of the row's four lanes has a sum above
// MAX_LANE_SUM.
#ifndef BOUNDED_VALUES
constexpr int SPAN_BITS = 12;
constexpr float MAX_LANE_SUM = 0.0625f;
#else  // values are below 2^63, so sums are finite anyway, and larger weights underflow later
constexpr int SPAN_BITS = 0;
constexpr float MAX_LANE_SUM = 1 << 30;
#endif

// `x` rounded up to an integer, and at least NO_BASE.
__device__ __forceinline__ float ceil_base(float x) { return fmaxf(ceilf(x), NO_BASE); }

// Elements of a row's totals that are loaded together. Waiting for each load in turn would be slower.
constexpr int BATCH = 4;

// The factor from scores in units of `unit` to exponents of 2. It is never flushed to 0, which would turn the -inf of
// hidden keys into NaN.
__device__ __forceinline__ float exponent_factor(float c, float unit) { return fmaxf(c * unit, 0x1p-126f); }

// Give row i a new base, and rescale its sum and accumulators to match.
__device__ __forceinline__ void move_base(Rows& rows, int i, float base) {
    const float alpha = exp2_of(rows.base[i] - base);
    rows.base[i] = base;
    rows.sum[i] *= alpha;
    rows.acc.scale(i, alpha);
}

// Raise the bases of the warp's rows where a tile's scores exceed them, and set `best` to each row's largest score.
// `scores` and `best` are in units of `unit`. On return, the origins have been subtracted from both.
__device__ __forceinline__ void raise_bases(
    Scores& scores, float (&best)[ROWS], Rows& rows, Totals& totals, Origins<ROWS>& origins, float c, float unit) {
    const float factor = exponent_factor(c, unit);
    bool needs_update = rows.shifted;
    lane_maxima(best, scores);
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        best[i] = quad_max(best[i]);
        needs_update |= best[i] * factor > rows.base[i];
    }
    if (!__any_sync(~0u, needs_update)) return;

    subtract_origins<2 * SCORE_TILES>(origins, rows.shifted, best, c, unit, scores, [&](int i, float rise) {
        rows.base[i] = lowered_base(rows.base[i], rise, c);
        totals.base[i] = lowered_base(totals.base[i], rise, c);
    });
#pragma unroll
    for (int i = 0; i < ROWS; ++i) move_base(rows, i, fmaxf(ceil_base(best[i] * factor), rows.base[i]));
}

// Set  total = factor * total + x, and leave the rounding error in `x`. `factor` is a power of 2.
// In the rare case that x is the larger term, its last bit may be lost.
__device__ __forceinline__ void add_compensated(float& total, float factor, float& x) {
    float sum = fmaf(factor, total, x);
    x -= fmaf(-factor, total, sum);
    total = sum;
}

// End a span that is not the last: add the thread's sums to the totals, and leave the rounding errors in `rows`.
// In the `first` span, the sums of `totals` are uninitialized. All numbers must be finite.
__device__ __forceinline__ void close_span(Rows& rows, Totals& totals, bool first) {
    bool too_large = false;
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        float factor = first ? 0 : exp2_of(totals.base[i] - rows.base[i]);  // converts the totals to the current base
        float sum = first ? 0 : totals.sum[i];
        add_compensated(sum, factor, rows.sum[i]);
        totals.base[i] = rows.base[i];
        totals.sum[i] = sum;
        too_large |= sum > MAX_LANE_SUM;
#pragma unroll
        for (int n = 0; n < 2 * VALUE_TILES; n += BATCH) {
            float total[BATCH] = {};
            // Keep the compiler from loading all batches at once, which would not fit in the registers.
            asm volatile("" ::: "memory");
            if (!first)
#pragma unroll
                for (int j = 0; j < BATCH; ++j) total[j] = totals.acc[i][n + j];
#pragma unroll
            for (int j = 0; j < BATCH; ++j) {
                add_compensated(total[j], factor, rows.acc(i, n + j));
                totals.acc[i][n + j] = total[j];
            }
        }
    }
    if (!__any_sync(~0u, too_large)) return;
    // Raise the base by 1, which halves the sums, so that weighted sums of large values cannot overflow. Do so only in
    // rows whose own total is too large. The weights of other rows would underflow.
#pragma unroll
    for (int i = 0; i < ROWS; ++i)
        move_base(rows, i, quad_max(totals.sum[i]) > MAX_LANE_SUM ? rows.base[i] + 1 : rows.base[i]);
}

// End the last span: add the totals to `rows`, unless it is also the `first`, and sum the weights over each quad.
__device__ __forceinline__ void close_last_span(Rows& rows, const Totals& totals, bool first) {
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        if (!first) {
            float factor = exp2_of(totals.base[i] - rows.base[i]);
            rows.sum[i] = fmaf(factor, totals.sum[i], rows.sum[i]);
#pragma unroll
            for (int n = 0; n < 2 * VALUE_TILES; ++n) rows.acc(i, n) = fmaf(factor, totals.acc[i][n], rows.acc(i, n));
        }
        rows.sum[i] = quad_sum(rows.sum[i]);
    }
}
