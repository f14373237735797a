// The simplest attention kernel: one warp per row, 32 keys at a time, one fused multiply-add per term.
//
// Faster kernels fall back to `simple_rows` for a block whose numbers are finite, but too large for their arithmetic.
#pragma once
#include "score.cuh"
#include "state.cuh"

// One pass over the keys accumulates this many value columns. Longer values take more passes.
constexpr int SIMPLE_COLUMNS = 256;
// The weight of a row's largest score. A launch has fewer than 2^36 keys, so the weights sum to at most 1, and a
// weighted sum of values is no larger than the largest value.
constexpr double SIMPLE_MAX_WEIGHT = 0x1p-36;

// The dot product or squared distance of the query `row` and key number `key` of a piece.
template <int KIND, typename REAL>
__device__ __forceinline__ REAL simple_score(
    const Call& call, const Piece& piece, const Place& place, int64 row, int64 key) {
    int64 query_start = element_of(call.query_strides, place, row);
    int64 key_start = key_element_of(call.key_strides, place, key);
    REAL sum = 0;
    // Sum 256 coordinates at a time, because a longer running sum loses digits.
    for (int begin = 0; begin < call.head_dim; begin += 256) {
        REAL part = 0;
        for (int d = begin; d < min(begin + 256, call.head_dim); ++d)
            part = with_coordinate(
                load_element<KIND, REAL>(call.queries, query_start + d),
                load_element<KIND, REAL>(piece.keys, key_start + d), factor_at<REAL>(call, d), part);
        sum += part;
    }
    return sum;
}

// The final score of that pair, after scale and hook (score.cuh). It is -inf if the row does not see the key.
template <int KIND, typename REAL>
__device__ __forceinline__ REAL visible_score(
    const Call& call, const Piece& piece, const Place& place, int64 row, int64 key) {
    const Interval seen = visible_keys(call, row);
    const int64 token = piece.start + key;
    if (token < seen.low || token >= seen.high) return negative_infinity(REAL(0));
    REAL score = multiply_by(simple_score<KIND, REAL>(call, piece, place, row, key), REAL(call.scale));
    score_pairs<REAL, 1, 1>(
        call, place, token, 1, REAL(1), [&](int) { return row - place.row; }, [](int) { return 0; },
        [to = &score](int, int) -> REAL& { return *to; });
    select_pairs<REAL, 1, 1>(
        call, place, token, [&](int) { return row - place.row; }, [](int) { return 0; },
        [to = &score](int, int) -> REAL& { return *to; });
    return score;
}

// A compensated sum (Knuth's two-sum), whose error does not grow with the number of terms.
template <typename REAL>
struct CompensatedSum {
    REAL high;  // the rounded sum
    REAL low;   // the sum of its rounding errors

    __device__ __forceinline__ void add(REAL x) {
        REAL sum = high + x;
        REAL added = sum - high;
        low += (high - (sum - added)) + (x - added);
        high = sum;
    }
    __device__ __forceinline__ void scale(REAL factor) {
        high *= factor;
        low *= factor;
    }
    // If `high` is infinite, `low` is NaN and must be left out.
    __device__ __forceinline__ REAL value() const { return isfinite(high) ? high + low : high; }
};

// The running softmax of a row, as one lane holds it. The sums are doubles, whatever REAL is.
template <typename REAL>
struct SimpleRow {
    REAL m;                                           // the largest score so far
    CompensatedSum<double> l;                         // the sum of the weights
    CompensatedSum<double> acc[SIMPLE_COLUMNS / 32];  // acc[i] belongs to value column first_column + lane + 32 i
};

// Add `count` <= 32 keys of a piece, from `first_key` on, to the `state` of a row. Each lane first scores one key, and
// then accumulates its own value columns over all these keys. They are summed from zero before they join the state.
template <int KIND, typename REAL>
__device__ void simple_keys(
    const Call& call, const Piece& piece, const Place& place, int64 row, int64 first_key, int count, int first_column,
    SimpleRow<REAL>& state) {
    const REAL minus_inf = negative_infinity(REAL(0));
    int lane = threadIdx.x % 32;
    const REAL score = lane < count ? visible_score<KIND, REAL>(call, piece, place, row, first_key + lane) : minus_inf;
    const bool visible = score != minus_inf;

    // Find the new maximum, and rescale the state. The maximum ignores NaN, which reaches the sums through its weight.
    REAL best = score;
    for (int offset = 16; offset; offset >>= 1) {
        REAL other = __shfl_xor_sync(~0u, best, offset);
        best = best > other ? best : other == other ? other : best;  // the larger one, or `best` if `other` is NaN
    }
    REAL m = best > state.m ? best : state.m;
    REAL base = m == minus_inf ? REAL(0) : m;  // for a row without keys, -inf - -inf would be NaN
    double lane_weight = visible ? exp_of(score - base) * SIMPLE_MAX_WEIGHT : 0.0;
    double alpha = state.m == minus_inf ? 0.0 : exp(double(state.m) - double(base));  // converts to the new base
    state.m = m;
    state.l.scale(alpha);
    for (CompensatedSum<double>& sum : state.acc) sum.scale(alpha);

    // Sum the weights and weighted values of the visible keys.
    uint32 visible_bits = __ballot_sync(~0u, visible);
    double l = 0;
    double acc[SIMPLE_COLUMNS / 32] = {};
    for (int j = 0; j < count; ++j) {
        double weight = __shfl_sync(~0u, lane_weight, j);
        if (!(visible_bits >> j & 1)) continue;  // a weight of 0 would not hide an infinite or NaN value
        l += weight;
        int64 value_start = key_element_of(call.value_strides, place, first_key + j);
        for (int i = 0; i < SIMPLE_COLUMNS / 32; ++i) {
            int column = first_column + lane + 32 * i;
            if (column < call.value_dim)
                acc[i] = fma(weight, double(load_element<KIND, REAL>(piece.values, value_start + column)), acc[i]);
        }
    }
    state.l.add(l);
    for (int i = 0; i < SIMPLE_COLUMNS / 32; ++i) state.acc[i].add(acc[i]);
}

// Compute one row against all its keys, and store it (state.cuh). A whole warp must call. It walks over tiles of TILE
// keys, once for every SIMPLE_COLUMNS value columns.
template <int KIND, typename REAL, int TILE>
__device__ __forceinline__ void simple_row(const Call& call, const Place& block, const BlockView& view, int64 row) {
    const REAL minus_inf = negative_infinity(REAL(0));
    const int lane = threadIdx.x % 32;
    RowEnd end;  // the factors that merge the row's columns into its state, or finish them
    int first_column = 0;
    do {  // runs once even if there are no values
        SimpleRow<REAL> state = {minus_inf, {}, {}};
        for (Walk<TILE> walk(call, view); walk.more(call); walk.step(call, view))
            for (int key = 0; key < walk.count(call); key += 32)
                simple_keys<KIND, REAL>(
                    call, call.pieces[walk.piece], block, row, walk.offset + key, min(walk.count(call) - key, 32),
                    first_column, state);
        // The scores are already scaled. The weights' factor SIMPLE_MAX_WEIGHT counts as a part of the base.
        Base base = base_of(1.0, state.m, -log(SIMPLE_MAX_WEIGHT));
        // Every pass finds the same m and l. Only the first stores them, and the others reuse its factors.
        if (first_column == 0)
            end = end_of_row<REAL>(call, block, row, base, state.l.value(), /*exists=*/true, /*writer=*/lane == 0);
        for (int i = 0; i < SIMPLE_COLUMNS / 32; ++i) {
            int column = first_column + lane + 32 * i;
            if (column < call.value_dim) end_element<REAL>(call, block, row, column, end, state.acc[i].value());
        }
        first_column += SIMPLE_COLUMNS;
    } while (first_column < call.value_dim);
}

// Compute and store the ROWS rows of a block, with THREADS threads. The function is not inlined, so that it takes no
// registers from the loop that calls it.
template <int KIND, typename REAL, int ROWS, int TILE, int THREADS>
__device__ __noinline__ void simple_rows(const Call& call, Place block, const BlockView& view) {
    for (int64 row = block.row + threadIdx.x / 32; row < min64(block.row + ROWS, call.query_tokens);
         row += THREADS / 32)
        simple_row<KIND, REAL, TILE>(call, block, view, row);
}
