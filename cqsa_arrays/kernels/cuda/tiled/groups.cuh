// The two products of a tile by groups of four warps, on compute capability 9.0. Part of mma.cuh, whose fragments they have.
#pragma once
#include "wgmma.cuh"

static_assert(WARPS == 8 && BLOCK_ROWS == 128 && !CHUNKED, "two groups, whole vectors");

__device__ __forceinline__ int group_of_warp() { return __shfl_sync(~0u, threadIdx.x / 128, 0); }

// Whether `holds` in a thread of the group.
__device__ __forceinline__ bool any_of_group(bool holds) {
    uint32 any;
    asm volatile("{ .reg .pred p, q; setp.ne.u32 p, %2, 0; bar.red.or.pred q, %1, 128, p; selp.u32 %0, 1, 0, q; }"
                 : "=r"(any)
                 : "r"(2 + group_of_warp()), "r"(uint32(holds))
                 : "memory");
    return any;
}

// Calls `issue(fragments)` with `sums` in the order of a product's registers, and waits for its products.
template <int N, typename Issue>
__device__ __forceinline__ void with_fragments(float (&sums)[ROWS][N], Issue issue) {
    float fragments[N / 2][4];
#pragma unroll
    for (int n = 0; n < N; ++n) fragments[n / 2][n % 2] = sums[0][n], fragments[n / 2][2 + n % 2] = sums[1][n];
    pin(fragments);
    products_begin();
    issue(fragments[0]);
    products_issued();
    products_done<0>(fragments);
#pragma unroll
    for (int n = 0; n < N; ++n) sums[0][n] = fragments[n / 2][n % 2], sums[1][n] = fragments[n / 2][2 + n % 2];
}

template <int WIDTH, bool DIFFERENCES>
__device__ __forceinline__ void multiply_vectors(Pairs& x, const Element* rows, const Element* columns, const Call&, int, int) {
    const Matrix left = Matrix::at(rows, 0) + group_of_warp() * sizeof(Element[64][ATOM]), right = Matrix::at(columns, 0);
    with_fragments(x, [&](float* fragments) {
#pragma unroll
        for (int k = 0; k < WIDTH / 16; ++k) {
            const uint32 inside = k % 4 * 32, atom = k / 4 * 128;
            Product<BLOCK_KEYS>::of_shared(fragments, left + (atom * BLOCK_ROWS + inside), right + (atom * BLOCK_KEYS + inside), k > 0);
        }
    });
}

// sums += weights times the vectors of the columns.
template <int N>
__device__ __forceinline__ void add_by_group(float (&sums)[ROWS][N], const uint32 (&weights)[KEYS / 4][1][4], const Element* columns) {
    const Matrix right = Matrix::at(columns, BLOCK_KEYS * 128);
    with_fragments(sums, [&](float* fragments) {
#pragma unroll
        for (int k = 0; k < BLOCK_KEYS / 16; ++k) Product<ROW_LANES * N>::add_of_registers(fragments, weights[k][0], right + k * 16 * 128);
    });
}
