// The weights of attention, from the statistics of a forward pass:  p = exp(score - m) / l.
#pragma once
#include "tiled/block.cuh"

enum { M, L, DELTA };  // in `Arrays::scalars`; without L, it is 1

// At most 1, although the forward pass has rounded a large score differently.
__device__ __forceinline__ float probability(float score, float m, float inverse_l) {
    float p;
    asm("min.NaN.f32 %0, %1, 0f3F800000;" : "=f"(p) : "f"(exp2_of((score - m) * float(LOG2E)) * inverse_l));
    return p;
}
__device__ __forceinline__ double probability(double score, double m, double inverse_l) {
    return minimum(exp(score - m) * inverse_l, 1.0);
}

// The first COUNT scalars of the queries of two tiles of columns, in shared memory, with 1 / l in the place of l.
template <int COUNT>
struct ColumnScalars {
    static_assert(BLOCK_KEYS <= THREADS, "a column for each thread");
    REAL stages[2][COUNT][BLOCK_KEYS];

    __device__ __forceinline__ void fetch(const Block& block, const Tile& tile) {
        const int column = tile.offset + min(int(threadIdx.x), tile.count(block.call) - 1);
#pragma unroll
        for (int which = 0; which < COUNT; ++which) {
            const Scalars& scalars = block.arrays.scalars[which];
            if (threadIdx.x >= BLOCK_KEYS || (which == L && !scalars.pieces[0])) continue;
            asm volatile("cp.async.ca.shared.global [%0], [%1], %2;" ::"r"(shared_address(&stages[tile.stage][which][threadIdx.x])),
                         "l"(scalars.pieces[tile.piece] + element_of(scalars.strides, block.columns, column)), "n"(sizeof(REAL)));
        }
    }
    __device__ __forceinline__ void arrived(const Block& block, const Tile& tile) {
        if (threadIdx.x >= BLOCK_KEYS) return;
        REAL& l = stages[tile.stage][L][threadIdx.x];
        l = block.arrays.scalars[L].pieces[0] ? 1 / l : 1;
    }
    // Of this thread's column `n`.
    __device__ __forceinline__ REAL at(const Tile& tile, int which, int n) const {
        return stages[tile.stage][which][first_key() + key_step(n)];
    }
};

// The sum over the lanes of a row, in each of them.
template <typename T>
__device__ __forceinline__ T row_sum(T x) {
#pragma unroll
    for (int offset = 1; offset < ROW_LANES; offset *= 2) x += __shfl_xor_sync(~0u, x, offset);
    return x;
}

// Add `term` to `total`, and return what was rounded off (Knuth's two-sum). Adding that again changes neither.
__device__ __forceinline__ REAL add_with_error(REAL& total, REAL term) {
    const REAL sum = add(total, term), back = sum - total, error = (total - (sum - back)) + subtract(term, back);
    total = sum;
    return isfinite(error) ? error : 0;
}
