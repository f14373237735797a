// Float32 scores and sums in the register layout of the tensor cores, with their masking and final stores.
//
// A warp owns ROW_TILES x 16 rows. Four lanes, a "quad", share each row: each lane has two adjacent columns of every
// eight. Throughout, `i` indexes the rows of a thread, and `n` its columns.
//
// Source: PTX ISA, "Matrix fragments for mma.m16n8k16".
// Defines and constants of the including file: BLOCK_KEYS, VALUE_DIM, ROW_TILES, and WARP_ROWS, the distance between
// the first rows of consecutive warps.
#pragma once
#include "fragment.cuh"
#include "origin.cuh"
#include "score.cuh"

constexpr int ROWS = 2 * ROW_TILES;  // of a thread
constexpr int SCORE_TILES = BLOCK_KEYS / 8;
constexpr int VALUE_TILES = VALUE_DIM / 8;

// The index in the block of a thread's row i.
__device__ __forceinline__ int row_of(int thread, int i) {
    return thread / 32 * WARP_ROWS + i / 2 * 16 + i % 2 * 8 + thread % 32 / 4;
}

// A thread's share of TILES x 8 columns of the warp's rows: 2 TILES numbers for each of its rows.
template <int TILES>
struct Fragments {
    float at[ROW_TILES][TILES][4];  // in the layout of the tensor cores

    __device__ __forceinline__ float& operator()(int i, int n) { return at[i / 2][n / 2][i % 2 * 2 + n % 2]; }
    __device__ __forceinline__ float operator()(int i, int n) const { return at[i / 2][n / 2][i % 2 * 2 + n % 2]; }
    __device__ __forceinline__ void scale(int i, float factor) {
#pragma unroll
        for (int n = 0; n < 2 * TILES; ++n) (*this)(i, n) *= factor;
    }
};
typedef Fragments<SCORE_TILES> Scores;

// The running softmax of a thread's rows.
struct Rows {
    float base[ROWS];          // subtracted from the exponents of the weights; NO_BASE until the row sees a key
    float highest_base[ROWS];  // the largest base so far, in kernels whose bases can fall
    float sum[ROWS];           // of this lane's weights
    Fragments<VALUE_TILES> acc;
    bool shifted = true;  // whether any origin of the warp may be nonzero; see origin.cuh

    __device__ __forceinline__ Rows() { clear(); }
    __device__ __forceinline__ void clear() {
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            base[i] = highest_base[i] = NO_BASE;
            sum[i] = 0;
        }
        acc = {};
    }
};

// The sum of the finished spans of a launch. It is accessed once per span, so it is kept in local memory and takes no
// registers. Nor does it count against the plan: the driver reserves local memory for every resident thread anyway.
struct alignas(16) Totals {
    float acc[ROWS][2 * VALUE_TILES];
    float base[ROWS];
    float sum[ROWS];

    // The address escapes, which keeps the totals out of registers.
    __device__ __forceinline__ Totals() : base{} { asm volatile("" ::"l"(this) : "memory"); }
};

// The sum and the maximum over the four lanes of a row. Every lane gets the result.
__device__ __forceinline__ float quad_sum(float x) {
    x += __shfl_xor_sync(~0u, x, 1);
    return x + __shfl_xor_sync(~0u, x, 2);
}
__device__ __forceinline__ float quad_max(float x) {
    x = fmaxf(x, __shfl_xor_sync(~0u, x, 1));
    return fmaxf(x, __shfl_xor_sync(~0u, x, 2));
}

// Turn a tile's products, in units of `unit`, into scores (score.cuh). `first` is the token of the tile's first key.
__device__ __forceinline__ void score(
    Scores& scores, const Call& call, const Place& block, int64 first, float unit = 1) {
    int thread = thread_now();
    score_pairs<float, ROWS, 2 * SCORE_TILES>(
        call, block, first + thread % 4 * 2, BLOCK_KEYS, unit,
        [&](int i) { return row_of(thread, i); },
        [](int n) { return n / 2 * 8 + n % 2; },  // the distance from the lane's first key to its key n
        [&](int i, int n) -> float& { return scores(i, n); });
}

// Set the scores of keys that a row does not see to -inf. The tile has `count` keys, from token `first` on.
__device__ __forceinline__ void apply_mask(
    Scores& scores, const Call& call, const Place& block, int64 first, int count) {
    const int64 block_row = block.row;
    int thread = thread_now();
    select_pairs<float, ROWS, 2 * SCORE_TILES>(
        call, block, first + thread % 4 * 2,
        [&](int i) { return row_of(thread, i); },
        [](int n) { return n / 2 * 8 + n % 2; },
        [&](int i, int n) -> float& { return scores(i, n); });
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        const auto [low, high] = seen_in_tile(call, block_row + row_of(thread, i), first, count, BLOCK_KEYS);
#ifdef SELECTS  // often only the array hides keys of this tile
        if (low == 0 && high == BLOCK_KEYS) continue;
#endif
        // The test  low <= key < high  has two forms, to save registers. With one row tile it is a single unsigned
        // comparison, in which keys before `low` wrap around.
        uint32 width = max(high - low, 0);
        uint32 low_step = low - thread % 4 * 2;
#pragma unroll
        for (int n = 0; n < 2 * SCORE_TILES; ++n) {
            int step = n / 2 * 8 + n % 2;
            int key = step + thread % 4 * 2;
            bool sees = ROW_TILES == 1 ? step - low_step < width : key >= low && key < high;
            scores(i, n) = sees ? scores(i, n) : negative_infinity(0.0f);
        }
    }
}

// Set `best` to the largest of this lane's scores in each row.
__device__ __forceinline__ void lane_maxima(float (&best)[ROWS], const Scores& scores) {
#pragma unroll
    for (int n = 0; n < 2 * SCORE_TILES; n += 2)
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            float larger = fmaxf(scores(i, n), scores(i, n + 1));
            best[i] = n == 0 ? larger : fmaxf(best[i], larger);
        }
}

// Replace the scores by the weights 2^(s c - base - BITS), and add them to the rows' sums.
// The tile is summed first, so that the running sum has few terms.
template <int BITS = 0>
__device__ __forceinline__ void exponentiate(Scores& scores, Rows& rows, float c) {
    float tile_sum[ROWS];
#pragma unroll
    for (int n = 0; n < 2 * SCORE_TILES; n += 2)
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            float& x = scores(i, n);
            float& y = scores(i, n + 1);
            float base = BITS ? rows.base[i] + BITS : rows.base[i];
            x = exp2_of(fmaf(x, c, -base));
            y = exp2_of(fmaf(y, c, -base));
            tile_sum[i] = n == 0 ? x + y : tile_sum[i] + (x + y);
        }
#pragma unroll
    for (int i = 0; i < ROWS; ++i) rows.sum[i] += tile_sum[i];
}

// Merge the rows into the state, or finish them.
//
// `rows.sum` must already be summed over each quad, and BITS must be that of `exponentiate`. Accumulator n belongs to
// the value column `column(n)`. See `end_elements` for PAIRED, and `end_of_row` for `block_lse`.
template <int BITS = 0, bool PAIRED = false, typename Column>
__device__ __forceinline__ void end_block(
    Rows& rows, const Origins<ROWS>& origins, const Call& call, const Place& block, double* block_lse, Column column) {
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        int64 row = block.row + row_of(threadIdx.x, i);
        bool exists = row < call.query_tokens;
        Base base = natural_base(call, origins.at[i], rows.base[i], BITS);
        RowEnd end = end_of_row<float>(
            call, block, row, base, rows.sum[i], exists, exists && threadIdx.x % 4 == 0, block_lse);
        if (!exists) continue;
        end_elements<float, 2 * VALUE_TILES, PAIRED>(
            call, block, row, end, column, [&](int n) -> float& { return rows.acc(i, n); });
    }
}

// `end_block` for columns in the usual order of the tensor cores.
template <int BITS = 0>
__device__ __forceinline__ void end_block(
    Rows& rows, const Origins<ROWS>& origins, const Call& call, const Place& block, double* block_lse) {
    auto column = [](int n) { return n / 2 * 8 + int(threadIdx.x % 4) * 2 + n % 2; };
    end_block<BITS, true>(rows, origins, call, block, block_lse, column);
}
