// The score hook: it turns the products of a tile into scores, before the softmax. Every kernel uses it.
//
// These macros select its steps. Without them, it does nothing.
//
//   SCORE    the score as an expression of `x`, the product q . k, and of `at`, a PairAt; score.py generates it
//   SQUARES  `x` is the sum of the squares of (q - k) times `factors` instead
//   CAP      replace the score s by  cap * tanh(s), where the cap is constant number CAP
//   NEAR     add a bias by distance, whose numbers begin at index NEAR among those of the head
//   PAIRS    add an array of this ElementKind with a number for each pair; -inf there also hides a NaN score
//
// The operations of SCORE are functions that round once. The compiler cannot fuse them, so the CPU gets the same
// numbers.
//
// SELECTS, which needs no SCORE, turns on `select_pairs`: the step that applies a boolean array.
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
// `minimum` and `maximum` propagate NaN, as in NumPy.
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

// tanh(a) for |a| < SMALL_TANH_LIMIT, as a + a^3 p(a^2). p is the polynomial of degree 4 with the least error.
constexpr float SMALL_TANH_LIMIT = 0.55f;
__device__ __forceinline__ float small_tanh_of(float a) {
    float square = a * a;
    float p = fmaf(square, -0.00619879f, 0.0210206f);
    p = fmaf(square, p, -0.05384053f);
    p = fmaf(square, p, 0.13332481f);
    p = fmaf(square, p, -0.33333315f);
    return fmaf(a, square * p, a);
}

// tanh(a) = 1 - 2 / (e^2a + 1), except for small |a|, where that loses digits.
__device__ __forceinline__ float tanh_of(float a) {
    float magnitude = fabsf(a);
    float power, reciprocal;
    asm("ex2.approx.ftz.f32 %0, %1;" : "=f"(power) : "f"(magnitude * float(2 * LOG2E)));
    asm("rcp.approx.ftz.f32 %0, %1;" : "=f"(reciprocal) : "f"(power + 1));
    float small = small_tanh_of(a);
    return magnitude < SMALL_TANH_LIMIT ? small : copysignf(fmaf(reciprocal, -2.0f, 1.0f), a);
}
__device__ __forceinline__ double tanh_of(double a) { return tanh(a); }

// The factor for coordinate `d` of q - k.
template <typename REAL>
__device__ __forceinline__ REAL factor_at(const Call& call, int d) {
#ifdef SQUARES
    return static_cast<const REAL*>(call.factors)[d];
#else
    return 1;
#endif
}

// Add one coordinate to a dot product or, with SQUARES, to a squared distance. Distances use differences, because
// deriving a small distance from the products of the points would lose all digits.
template <typename REAL>
__device__ __forceinline__ REAL with_coordinate(REAL a, REAL b, REAL factor, REAL sum) {
#ifdef SQUARES
    REAL difference = (a - b) * factor;
    return fma(difference, difference, sum);
#else
    return fma(a, b, sum);
#endif
}

// The pair that a score belongs to: `row`, which must exist, and the key at token `key + step`. `step` is a
// compile-time constant, and the other fields change once per tile. So the 64-bit token numbers are converted to REAL
// only once per tile.
template <typename REAL>
struct PairAt {
    const Call& call;
    const Place& place;
    int64 row, key;
    int step;

    // Constant n of the formula.
    __device__ __forceinline__ REAL constant(int n) const { return reinterpret_cast<const REAL*>(call.constants)[n]; }

    // The token of the row.
    __device__ __forceinline__ int64 query() const { return call.query_start + row; }

    // a * query + b * key + c, of the pair's two tokens.
    __device__ __forceinline__ REAL tokens(int64 a, int64 b, int64 c) const {
        return add(REAL(a * query() + b * key + c), REAL(b * step));
    }

    // Number n of the head.
    __device__ __forceinline__ REAL of_head(int n) const { return head_numbers()[n]; }
    __device__ __forceinline__ const REAL* head_numbers() const {
        return static_cast<const REAL*>(call.numbers) + element_of(call.number_strides, place, 0);
    }

    // The entry of table n at index  a * query + b * key + c, which is clamped to the table.
    __device__ __forceinline__ REAL entry(int n, int a, int b, int64 c) const {
        int first = int(max64(-(1 << 29), min64(a * query() + b * key + c, 1 << 29)));
        int length = int(call.table_length);
        return static_cast<const REAL*>(call.tables)[n * length + min(max(first + b * step, 0), length - 1)];
    }
};

template <typename REAL>
__device__ __forceinline__ REAL score_of(REAL x, const PairAt<REAL>& at) { return SCORE; }

// The backward pass needs the same tanh for SLOPE. The compiler computes it only once if no branch lies between.
#ifdef SLOPE
constexpr bool SHARES_TANH = true;
#else
constexpr bool SHARES_TANH = false;
#endif

// Replace `score(n)` by  cap * tanh(score(n)), for n < KEYS. If KEYS > 1, all lanes of the warp must call.
//
// Scores usually lie far below the cap. If all of the warp's do, it computes only the polynomial, which takes half the
// instructions and gives the same bits.
template <typename REAL, int KEYS, typename ScoreAt>
__device__ __forceinline__ void cap_scores(REAL cap, ScoreAt score) {
    if constexpr (sizeof(REAL) == 4 && KEYS > 1 && !SHARES_TANH) {
        float largest = 0;  // ignores NaN, which the polynomial keeps
#pragma unroll
        for (int n = 0; n < KEYS; ++n) largest = fmaxf(largest, fabsf(score(n)));
        if (!__any_sync(~0u, largest >= SMALL_TANH_LIMIT)) {
#pragma unroll
            for (int n = 0; n < KEYS; ++n) score(n) = multiply_by(small_tanh_of(score(n)), cap);
            return;
        }
    }
#pragma unroll
    for (int n = 0; n < KEYS; ++n) score(n) = multiply_by(tanh_of(score(n)), cap);
}

// Add a bias by distance to `score(n)`, for n < KEYS. The bias is a table, extended by a straight line on each side:
//
//   numbers[0]               is added for each token before the table
//   numbers[1]               is added for each token after the table
//   numbers[2 .. 2 + last]   the table
//
// Key n has the index  first + step(n)  in the table, where step(n) < width.
template <typename REAL, int KEYS, typename Step, typename ScoreAt>
__device__ __forceinline__ void add_bias(
    const REAL* numbers, int64 first, int last, int width, Step step, ScoreAt score) {
    // How far index `first` lies before and after the table.
    const REAL before = REAL(-first);
    const REAL after = REAL(first - last);
    if (first >= last || first + width <= 0) {  // all keys are on the line after the table, or all on the one before it
        // `slope` is the change from one key to the next, and `first_bias` the bias at index `first`.
        REAL slope = first >= last ? numbers[1] : -numbers[0];
        REAL first_bias = first >= last ? fma(slope, after, numbers[2 + last]) : fma(-slope, before, numbers[2]);
#pragma unroll
        for (int n = 0; n < KEYS; ++n) score(n) += fma(slope, REAL(step(n)), first_bias);
        return;
    }
#pragma unroll
    for (int n = 0; n < KEYS; ++n) {
        // The nearest entry of the table, plus the line if the key lies `left` or `right` of the table.
        int entry = min(max(int(first) + step(n), 0), last);
        REAL left = before - step(n);
        REAL right = after + step(n);
        score(n) += numbers[2 + entry] + (left > 0    ? left * numbers[0]
                                          : right > 0 ? right * numbers[1]
                                                      : REAL(0));
    }
}

// Turn a thread's ROWS x KEYS products into scores, in place.
//
// `scores(i, n)` belongs to row `row(i)` of the block and to the key at token  key + step(n), where step(n) < width.
// `x` of the formula is `unit` times the product. Rows and keys past the end of an array read its last entry.
// If KEYS > 1, all lanes of the warp must call.
template <typename REAL, int ROWS, int KEYS, typename Row, typename Step, typename ScoreAt>
__device__ __forceinline__ void score_pairs(
    const Call& call, const Place& block, int64 key, int width, REAL unit, Row row, Step step, ScoreAt scores) {
    if constexpr (SCORED) {
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            const PairAt<REAL> first_pair = {call, block, min64(block.row + row(i), call.query_tokens - 1), key, 0};
            auto score = [&](int n) -> REAL& { return scores(i, n); };
#pragma unroll
            for (int n = 0; n < KEYS; ++n) {
                const PairAt<REAL> pair = {call, block, first_pair.row, key, step(n)};
                score(n) = score_of<REAL>(score(n) * unit, pair);
            }
#ifdef CAP
            cap_scores<REAL, KEYS>(first_pair.constant(CAP), score);
#endif
            if constexpr (NEAR >= 0) {  // NEAR and PAIRS are -1 if they are not used
                int64 distance = key - (call.query_start + first_pair.row);
                add_bias<REAL, KEYS>(
                    first_pair.head_numbers() + NEAR, distance - call.bias_first, int(call.bias_last - call.bias_first),
                    width, step, score);
            }
            if constexpr (PAIRS >= 0) {
                const void* biases = element_at<PAIRS>(
                    call.pairs,
                    element_of(call.pair_strides, block, first_pair.row) + offset_of_key(key, call.pair_step));
                int last = int(min64(call.pair_keys - 1 - key, width));  // later keys use the row's last number
#pragma unroll
                for (int n = 0; n < KEYS; ++n) {
                    const auto index = offset_of_key(min(step(n), last), call.pair_step);
                    const REAL bias = load_element<PAIRS, REAL>(biases, index);
                    score(n) = bias == negative_infinity(REAL(0)) ? bias : score(n) + bias;
                }
            }
        }
    }
}

// With SELECTS, set the scores of the pairs that `call.mask` hides to -inf, whatever they were before. Kernels call
// this for the tiles that are not full. The arguments are those of `score_pairs`, and `step(n)` rises with n.
template <typename REAL, int ROWS, int KEYS, typename Row, typename Step, typename ScoreAt>
__device__ __forceinline__ void select_pairs(
    const Call& call, const Place& block, int64 key, Row row, Step step, ScoreAt scores) {
#ifdef SELECTS
    const int64 column = min64(key - call.mask_start, call.mask_keys - 1);
    // Later keys use the row's last byte.
    const int last_step = int(min64(call.mask_keys - 1 - column, step(KEYS - 1)));
    // In most kernels, a thread's keys 2 n and 2 n + 1 are neighbours. One load then brings the bytes of both.
    // Kernels for longer elements gain little by that, and have no registers for a second path.
    bool has_neighbours = ELEMENT <= BFLOAT16 && KEYS % 2 == 0 && last_step == step(KEYS - 1) &&
                          (!TRANSPOSED || call.mask_step == 1);
#pragma unroll
    for (int n = 0; n + 1 < KEYS; n += 2) has_neighbours &= step(n) % 2 == 0 && step(n + 1) == step(n) + 1;
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        const int64 mask_row = mask_row_of(call, min64(block.row + row(i), call.query_tokens - 1));
        const unsigned char* shown =
            call.mask + element_of(call.mask_strides, block, mask_row) + offset_of_key(column, call.mask_step);
        auto select = [&](int n, bool sees) { scores(i, n) = sees ? scores(i, n) : negative_infinity(REAL(0)); };
        if (has_neighbours && reinterpret_cast<int64>(shown) % 2 == 0) {
#pragma unroll
            for (int n = 0; n + 1 < KEYS; n += 2) {
                const uint32 both = *reinterpret_cast<const unsigned short*>(shown + step(n));
                select(n, both & 0xff);
                select(n + 1, both > 0xff);
            }
        } else {
#pragma unroll
            for (int n = 0; n < KEYS; ++n)  // unsigned, because a signed index needs a second register for its sign
                select(n, shown[offset_of_key(uint32(min(step(n), last_step)), call.mask_step)]);
        }
    }
#endif
}
