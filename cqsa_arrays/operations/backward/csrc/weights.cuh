// The weights of attention, from the statistics of a forward pass:  p = exp(score - m) / l.
#pragma once
#include "tiled/block.cuh"

enum { M, L, DELTA };  // indices into `Arrays::scalars`; if the array of l is absent, l is 1

// Return p, clamped to at most 1, because the forward pass may have rounded a large score differently. NaN stays NaN.
__device__ __forceinline__ float probability(float score, float m, float inverse_l) {
    float p = exp2_of((score - m) * float(LOG2E)) * inverse_l;
#if __CUDA_ARCH__ >= 800
    asm("min.NaN.f32 %0, %0, 0f3F800000;" : "+f"(p));
    return p;
#else
    return minimum(p, 1.0f);
#endif
}
__device__ __forceinline__ double probability(double score, double m, double inverse_l) {
    return minimum(exp(score - m) * inverse_l, 1.0);
}

// The first COUNT of m, 1 / l and delta in shared memory, for kernels whose columns are the queries. It holds two
// tiles. Call `fetch` and `arrived` from the callbacks of `Block::walk` that have these names.
template <int COUNT>
struct ColumnScalars {
    static_assert(BLOCK_KEYS <= THREADS, "a column for each thread");
    REAL stages[2][COUNT][BLOCK_KEYS];

    // Start to copy the scalars of a tile, one column per thread.
    __device__ __forceinline__ void fetch(const Block& block, const Tile& tile) {
        const int column = tile.offset + min(int(threadIdx.x), tile.count(block.call) - 1);
#pragma unroll
        for (int which = 0; which < COUNT; ++which) {
            const Scalars& scalars = block.arrays.scalars[which];
            if (threadIdx.x >= BLOCK_KEYS || (which == L && !scalars.pieces[0])) continue;
            copy_number(
                &stages[tile.stage][which][threadIdx.x],
                scalars.pieces[tile.piece] + element_of(scalars.strides, block.column_place, column));
        }
    }

    // Replace l by its inverse.
    __device__ __forceinline__ void arrived(const Block& block, const Tile& tile) {
        if (threadIdx.x >= BLOCK_KEYS) return;
        REAL& l = stages[tile.stage][L][threadIdx.x];
        l = block.arrays.scalars[L].pieces[0] ? 1 / l : 1;
    }

    // Return a scalar of this thread's column `n`.
    __device__ __forceinline__ REAL get(const Tile& tile, int which, int n) const {
        return stages[tile.stage][which][first_key() + key_step(n)];
    }
};
