// Sums of a launch for the kernels of float32 on tensor cores: spans of keys are accumulated in registers, and added up in
// float32, without loss: what rounding takes from a total stays in the registers and joins it at the next span's end, so that
// the error does not grow with the number of spans.
//
// Bases of weights are whole powers of 2, so that moving one costs no rounding. They are kept as float32; NO_BASE before any
// key was seen. Only a rise of the origin (origin.cuh) may leave a fraction, beside scores that are rounded by far more.
//
// Source: Dekker, "A floating-point technique for extending the available precision", Numer. Math. 18 (1971), the sum of
// two numbers by three additions.
#pragma once
#include "quads.cuh"

// Weights are at most 2^-SPAN_BITS, so that a span's sum of them is at most 1/4, and sums of values smaller than these. The
// totals stay so because bases rise where a lane's quarter of the sum exceeds MOST_SUM.
#ifndef BOUNDED_VALUES
constexpr int SPAN_BITS = 12;
constexpr float MOST_SUM = 0.0625f;
#else  // below 2^63: sums are finite anyway, and weights reach further down
constexpr int SPAN_BITS = 0;
constexpr float MOST_SUM = 1 << 30;
#endif

// The least whole number from `x` on, at least NO_BASE.
__device__ __forceinline__ float whole(float x) { return fmaxf(ceilf(x), NO_BASE); }

// Elements of a row's totals that are read at once: a wait for each would take longer than all.
constexpr int BATCH = 4;

// The factor that turns multiples of `unit` into powers of 2. It is never flushed to 0, which would make NaN of hidden keys.
__device__ __forceinline__ float exponent_factor(float c, float unit) { return fmaxf(c * unit, 0x1p-126f); }

__device__ __forceinline__ void move_base(Rows& rows, int i, float base) {
    const float alpha = exp2_of(rows.base[i] - base);
    rows.base[i] = base, rows.sum[i] *= alpha, rows.acc.scale(i, alpha);
}

// Raises the bases of the warp's rows where a tile exceeds them; the sums go over to them. `best` becomes the largest of each
// row. It and the `scores` are multiples of `unit`; afterwards they count from the origins.
__device__ __forceinline__ void raise_bases(
    Scores& scores, float (&best)[ROWS], Rows& rows, Totals& totals, Origins<ROWS>& origins, float c, float unit) {
    const float factor = exponent_factor(c, unit);
    bool grew = rows.shifted;
    best_of_scores(best, scores);
#pragma unroll
    for (int i = 0; i < ROWS; ++i) best[i] = quad_max(best[i]), grew |= best[i] * factor > rows.base[i];
    if (!__any_sync(~0u, grew)) return;
    subtract_origins<2 * SCORE_TILES>(origins, rows.shifted, best, c, unit, scores, [&](int i, float rise) {
        rows.base[i] = lowered(rows.base[i], rise, c), totals.base[i] = lowered(totals.base[i], rise, c);
    });
#pragma unroll
    for (int i = 0; i < ROWS; ++i) move_base(rows, i, fmaxf(whole(best[i] * factor), rows.base[i]));
}

// total = old * total + x, of which `x` keeps what is rounded off; `old` is a power of 2. Where x is the larger one, as few
// are, its last bit may be lost.
__device__ __forceinline__ void move_to(float& total, float old, float& x) {
    float sum = fmaf(old, total, x);
    x -= fmaf(-old, total, sum);
    total = sum;
}

// A span ends, after which others follow: what a thread has of its rows joins the totals. All numbers are finite.
__device__ __forceinline__ void close_span(Rows& rows, Totals& totals, bool first) {
    bool large = false;
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        float old = first ? 0 : exp2_of(totals.base[i] - rows.base[i]), sum = first ? 0 : totals.sum[i];
        move_to(sum, old, rows.sum[i]);
        totals.base[i] = rows.base[i], totals.sum[i] = sum;
        large |= sum > MOST_SUM;
#pragma unroll
        for (int n = 0; n < 2 * VALUE_TILES; n += BATCH) {
            float total[BATCH] = {};
            // So many are read at once and not all of them, which would not fit the registers.
            asm volatile("" ::: "memory");
            if (!first)
#pragma unroll
                for (int j = 0; j < BATCH; ++j) total[j] = totals.acc[i][n + j];
#pragma unroll
            for (int j = 0; j < BATCH; ++j) move_to(total[j], old, rows.acc(i, n + j)), totals.acc[i][n + j] = total[j];
        }
    }
    if (!__any_sync(~0u, large)) return;
    // Only the base of a row whose own total is large rises: others would lose their keys if theirs rose with it.
#pragma unroll
    for (int i = 0; i < ROWS; ++i) move_base(rows, i, quad_max(totals.sum[i]) > MOST_SUM ? rows.base[i] + 1 : rows.base[i]);
}

// The last span ends: the rows get the `totals`, unless it is also the `first`, and the sums of all their lanes.
__device__ __forceinline__ void close_last_span(Rows& rows, const Totals& totals, bool first) {
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        if (!first) {
            float old = exp2_of(totals.base[i] - rows.base[i]);
            rows.sum[i] = fmaf(old, totals.sum[i], rows.sum[i]);
#pragma unroll
            for (int n = 0; n < 2 * VALUE_TILES; ++n) rows.acc(i, n) = fmaf(old, totals.acc[i][n], rows.acc(i, n));
        }
        rows.sum[i] = quad_sum(rows.sum[i]);
    }
}
