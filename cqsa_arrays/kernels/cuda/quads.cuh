// Scores and sums of float32 in the registers where tensor cores leave them, and the end of their rows.
//
// A warp owns ROW_TILES x 16 rows. Each row is shared by a quad of lanes, which have two neighbours of every eight columns.
// Source: PTX ISA, "Matrix fragments for mma.m16n8k16".
// Defines and constants of the including file: BLOCK_KEYS, VALUE_DIM, ROW_TILES, and WARP_ROWS, by which the rows of a warp
// are behind those of the warp before.
#pragma once
#include "fragment.cuh"
#include "origin.cuh"
#include "score.cuh"

constexpr int ROWS = 2 * ROW_TILES, SCORE_TILES = BLOCK_KEYS / 8, VALUE_TILES = VALUE_DIM / 8;

// Row i of a thread, in its block.
__device__ __forceinline__ int row_of(int thread, int i) {
    return thread / 32 * WARP_ROWS + i / 2 * 16 + i % 2 * 8 + thread % 32 / 4;
}

// TILES x 8 columns of the warp's rows, `at` as products have them. A thread has 2 TILES numbers of each of its rows.
template <int TILES>
struct Fragments {
    float at[ROW_TILES][TILES][4];

    __device__ __forceinline__ float& operator()(int i, int n) { return at[i / 2][n / 2][i % 2 * 2 + n % 2]; }
    __device__ __forceinline__ float operator()(int i, int n) const { return at[i / 2][n / 2][i % 2 * 2 + n % 2]; }
    __device__ __forceinline__ void scale(int i, float factor) {
#pragma unroll
        for (int n = 0; n < 2 * TILES; ++n) (*this)(i, n) *= factor;
    }
};
typedef Fragments<SCORE_TILES> Scores;

// What a thread keeps of its rows.
struct Rows {
    float base[ROWS];     // what is subtracted from the row's scores, in powers of 2; NO_BASE before any key was seen
    float highest[ROWS];  // that base has been, where it can fall
    float sum[ROWS];      // of this lane's weights
    Fragments<VALUE_TILES> acc;
    bool shifted = true;  // see origin.cuh

    __device__ __forceinline__ Rows() { clear(); }
    __device__ __forceinline__ void clear() {
#pragma unroll
        for (int i = 0; i < ROWS; ++i) base[i] = highest[i] = NO_BASE, sum[i] = 0;
        acc = {};
    }
};

// What the spans of a launch have come to so far. It lies in local memory, of which the driver keeps some for every thread
// that can be resident anyway, and is touched once a span: it takes neither registers nor memory of the plan.
struct alignas(16) Totals {
    float acc[ROWS][2 * VALUE_TILES], base[ROWS], sum[ROWS];

    // Who gives its address away keeps it in memory.
    __device__ __forceinline__ Totals() : base{} { asm volatile("" ::"l"(this) : "memory"); }
};

// The sum and the largest over the lanes of a row, in each of them.
__device__ __forceinline__ float quad_sum(float x) {
    x += __shfl_xor_sync(~0u, x, 1);
    return x + __shfl_xor_sync(~0u, x, 2);
}
__device__ __forceinline__ float quad_max(float x) {
    x = fmaxf(x, __shfl_xor_sync(~0u, x, 1));
    return fmaxf(x, __shfl_xor_sync(~0u, x, 2));
}

// Products, in multiples of `unit`, become scores; `first` is the token of the tile's first key.
__device__ __forceinline__ void score(Scores& scores, const Call& call, const Place& block, int64 first, float unit = 1) {
    int thread = thread_now();
    score_pairs<float, ROWS, 2 * SCORE_TILES>(
        call, block, first + thread % 4 * 2, BLOCK_KEYS, unit, [&](int i) { return row_of(thread, i); },
        [](int n) { return n / 2 * 8 + n % 2; }, [&](int i, int n) -> float& { return scores(i, n); });
}

// Scores of keys that a row does not see become -inf; `count` keys exist, from the token `first` on.
__device__ __forceinline__ void apply_mask(Scores& scores, const Call& call, int64 block_row, int64 first, int count) {
    int thread = thread_now();
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        const auto [low, high] = seen_in_tile(call, block_row + row_of(thread, i), first, count, BLOCK_KEYS);
        // The same twice, for registers: with few rows one comparison a key, where keys before `low` wrap around.
        uint32 width = max(high - low, 0), before = low - thread % 4 * 2;
#pragma unroll
        for (int n = 0; n < 2 * SCORE_TILES; ++n) {
            int step = n / 2 * 8 + n % 2, key = step + thread % 4 * 2;
            bool sees = ROW_TILES == 1 ? step - before < width : key >= low && key < high;
            scores(i, n) = sees ? scores(i, n) : negative_infinity(0.0f);
        }
    }
}

// The largest scores that this lane has of its rows.
__device__ __forceinline__ void best_of_scores(float (&best)[ROWS], const Scores& scores) {
#pragma unroll
    for (int n = 0; n < 2 * SCORE_TILES; n += 2)
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            float larger = fmaxf(scores(i, n), scores(i, n + 1));
            best[i] = n == 0 ? larger : fmaxf(best[i], larger);
        }
}

// Scores become the weights 2^(s c - base - BITS). They are summed tile by tile, so that a long sum has few terms.
template <int BITS = 0>
__device__ __forceinline__ void exponentiate(Scores& scores, Rows& rows, float c) {
    float sum[ROWS];
#pragma unroll
    for (int n = 0; n < 2 * SCORE_TILES; n += 2)
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            float &x = scores(i, n), &y = scores(i, n + 1), base = BITS ? rows.base[i] + BITS : rows.base[i];
            x = exp2_of(fmaf(x, c, -base)), y = exp2_of(fmaf(y, c, -base));
            sum[i] = n == 0 ? x + y : sum[i] + (x + y);
        }
#pragma unroll
    for (int i = 0; i < ROWS; ++i) rows.sum[i] += sum[i];
}

// Merge the rows into the state, or finish them. Their sums are those of all four lanes, of weights as `exponentiate` makes
// them. Accumulator n is of the value column `column(n)`; see `end_elements` for PAIRED, and `end_of_row` for `block_lse`.
template <int BITS = 0, bool PAIRED = false, typename Column>
__device__ __forceinline__ void end_block(
    Rows& rows, const Origins<ROWS>& origins, const Call& call, const Place& block, double* block_lse, Column column) {
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        int64 row = block.row + row_of(threadIdx.x, i);
        bool exists = row < call.query_tokens;
        Base base = natural_base(call, origins.at[i], rows.base[i], BITS);
        RowEnd end = end_of_row<float>(call, block, row, base, rows.sum[i], exists, exists && threadIdx.x % 4 == 0, block_lse);
        if (!exists) continue;
        end_elements<float, 2 * VALUE_TILES, PAIRED>(call, block, row, end, column, [&](int n) -> float& { return rows.acc(i, n); });
    }
}

// The same, where the columns are in the order of the products.
template <int BITS = 0>
__device__ __forceinline__ void end_block(Rows& rows, const Origins<ROWS>& origins, const Call& call, const Place& block, double* block_lse) {
    auto column = [](int n) { return n / 2 * 8 + int(threadIdx.x % 4) * 2 + n % 2; };
    end_block<BITS, true>(rows, origins, call, block, block_lse, column);
}
