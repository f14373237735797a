// The online softmax of the 16-bit kernels. It turns a tile's scores into weights, in place in the registers.
//
// Weights are 2^(s c - base). A row gets a new base only when the largest weight of a tile leaves a window. (Zadouri et
// al., "FlashAttention-4", do this for growing weights only.)
//
//   2^WINDOW_LOW ------------------ 2^TOP ------------- 2^WINDOW_HIGH
//   below this,           the largest weight       above this,
//   the base falls        after a new base         the base rises
//
// float16 weights use their whole range: 2^WINDOW_HIGH is just below the largest float16. The base also falls, so that
// the small weights of later tiles still count. Relative to the largest of all keys they would round to 0, yet many of
// them together may be most of the sum. The base falls by at most MAX_FALL, because the accumulators grow as it falls.
//
// bfloat16 has the range of float32. Its weights are kept so small that a sum of large values stays finite, and its
// base never falls.
// Defines: ELEMENT, and those of quads.cuh.
#pragma once
#include "product.cuh"
#include "quads.cuh"

constexpr bool BASE_FALLS = ELEMENT == FLOAT16;  // whether a base can fall
// Exponents of 2; see the diagram above.
constexpr float TOP = BASE_FALLS ? 12 : -24;
constexpr float WINDOW_HIGH = BASE_FALLS ? 15.99f : -16;
constexpr float WINDOW_LOW = -5;
constexpr float MAX_FALL = 64;
// The largest sum of the weights of one span of 2^15 keys. `add_totals` keeps the sum of several spans below it, too.
constexpr float MAX_WEIGHT_SUM = BASE_FALLS ? 0x1p31f : 0x1p-1f;

// The weights of one tile, as A operands of 16 keys each.
struct Weights {
    uint32 at[BLOCK_KEYS / 16][ROW_TILES][4];
};

// Whether a tile whose largest weight is 2^x needs a new base.
__device__ __forceinline__ bool outside_window(float x) { return x > WINDOW_HIGH || (BASE_FALLS && x < WINDOW_LOW); }

// Whether any row of this thread may need a new base. `best` covers only this lane's scores, so it is not certain.
__device__ __forceinline__ bool may_need_new_base(const Rows& rows, const float (&best)[ROWS], float c) {
    constexpr float MIDDLE = (WINDOW_HIGH + WINDOW_LOW) / 2;
    constexpr float HALF_WIDTH = (WINDOW_HIGH - WINDOW_LOW) / 2;
    bool outside = false;
#pragma unroll
    for (int i = 0; i < ROWS; ++i)
        outside |= BASE_FALLS ? fabsf(fmaf(best[i], c, -(rows.base[i] + MIDDLE))) > HALF_WIDTH
                         : fmaf(best[i], c, -rows.base[i]) > WINDOW_HIGH;
    return outside;
}

// Adjust the bases of row i after its origin has risen by `rise`.
__device__ __forceinline__ void lower_bases(Rows& rows, Totals& totals, int i, float rise, float c) {
    rows.base[i] = lowered_base(rows.base[i], rise, c);
    rows.highest_base[i] = lowered_base(rows.highest_base[i], rise, c);
    totals.base[i] = lowered_base(totals.base[i], rise, c);
}

// Give new bases to the rows that need them, and rescale their sums. Set `alpha` to the factors by which the caller
// must rescale the accumulators.
__device__ __forceinline__ void rebase(Rows& rows, const float (&best)[ROWS], float (&alpha)[ROWS], float c) {
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        float peak = __fmul_rn(best[i], c);  // rounded once, so that the largest score gets the weight 2^TOP
        float base = rows.base[i];
        if (outside_window(peak - base) && peak >= NO_BASE) base = peak - TOP;
        if (BASE_FALLS) {
            base = fmaxf(base, rows.highest_base[i] - MAX_FALL);
            rows.highest_base[i] = fmaxf(rows.highest_base[i], base);
        }
        alpha[i] = exp2_of(rows.base[i] - base);
        rows.sum[i] *= alpha[i];
        rows.base[i] = base;
    }
}

__device__ __forceinline__ void rescale(Rows& rows, const float (&alpha)[ROWS]) {
#pragma unroll
    for (int i = 0; i < ROWS; ++i) rows.acc.scale(i, alpha[i]);
}

// One step of the online softmax: replace the scores by weights, still in float32.
// If bases may have changed, this calls `rescale_by(alpha)`, which must rescale the accumulators, at once or later.
template <typename RescaleBy>
__device__ __forceinline__ void update_softmax(
    Scores& scores, Rows& rows, Totals& totals, Origins<ROWS>& origins, float c, RescaleBy rescale_by) {
    float best[ROWS];
    lane_maxima(best, scores);
    if (__builtin_expect(__any_sync(~0u, may_need_new_base(rows, best, c) | rows.shifted), 0)) {
#pragma unroll
        for (int i = 0; i < ROWS; ++i) best[i] = quad_max(best[i]);
        subtract_origins<2 * SCORE_TILES>(origins, rows.shifted, best, c, 1.0f, scores, [&](int i, float rise) {
            lower_bases(rows, totals, i, rise, c);
        });
        float alpha[ROWS];
        rebase(rows, best, alpha, c);
        rescale_by(alpha);
    }
    exponentiate(scores, rows, c);
}

// Round the float32 weights in `scores` to 16 bits, as operands for the product with the values.
__device__ __forceinline__ void pack(Weights& weights, const Scores& scores) {
#pragma unroll
    for (int n = 0; n < SCORE_TILES; ++n)
#pragma unroll
        for (int i = 0; i < ROWS; ++i)
            weights.at[n / 2][i / 2][n % 2 * 2 + i % 2] = pack_pair(scores(i, 2 * n), scores(i, 2 * n + 1));
}

// Add row i of `totals` to row i of `rows`, on the larger of their bases.
__device__ __forceinline__ void add_totals(Rows& rows, const Totals& totals, int i) {
    float base = fmaxf(rows.base[i], totals.base[i]);
    float span_factor = exp2_of(rows.base[i] - base);
    float total_factor = exp2_of(totals.base[i] - base);
    float sum = fmaf(rows.sum[i], span_factor, totals.sum[i] * total_factor);
    // Halve a sum that is too large. base + 1 may be rounded, so the factor is computed from the actual new base.
    float new_base = sum > MAX_WEIGHT_SUM ? base + 1 : base;
    float alpha = exp2_of(base - new_base);
    span_factor *= alpha;
    total_factor *= alpha;
    rows.base[i] = new_base;
    rows.sum[i] = sum * alpha;
#pragma unroll
    for (int n = 0; n < 2 * VALUE_TILES; ++n)
        rows.acc(i, n) = fmaf(rows.acc(i, n), span_factor, totals.acc[i][n] * total_factor);
}

// Copy row i of `rows` to `totals`.
__device__ __forceinline__ void save_totals(Totals& totals, const Rows& rows, int i) {
    totals.base[i] = rows.base[i];
    totals.sum[i] = rows.sum[i];
#pragma unroll
    for (int n = 0; n < 2 * VALUE_TILES; ++n) totals.acc[i][n] = rows.acc(i, n);
}

// End a span: add the earlier spans to `rows`, unless it is the `first`. After the `last` span, the result stays in
// `rows`. Otherwise it moves to `totals`, and `rows` start again from zero.
__device__ __forceinline__ void close_span(Rows& rows, Totals& totals, bool first, bool last) {
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        rows.sum[i] = quad_sum(rows.sum[i]);
        if (!first) add_totals(rows, totals, i);
        if (!last) save_totals(totals, rows, i);
    }
    if (!last) rows.clear();
}
