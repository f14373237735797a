// The two products of a tile with wgmma, on compute capability 9.0. A warp group of four warps computes 64 rows.
// This file is part of mma.cuh, and uses its register layout.
#pragma once
#include "wgmma.cuh"

static_assert(WARPS == 8 && BLOCK_ROWS == 128 && !CHUNKED, "two groups, whole vectors");

__device__ __forceinline__ int group_of_warp() { return __shfl_sync(~0u, threadIdx.x / 128, 0); }

// Whether `condition` is true in any thread of the warp group. Uses the named barrier 2 or 3.
__device__ __forceinline__ bool any_of_group(bool condition) {
    uint32 any;
    asm volatile("{ .reg .pred p, q; setp.ne.u32 p, %2, 0; bar.red.or.pred q, %1, 128, p; selp.u32 %0, 1, 0, q; }"
                 : "=r"(any)
                 : "r"(2 + group_of_warp()), "r"(uint32(condition))
                 : "memory");
    return any;
}

// Put `sums` into the order of wgmma's accumulators, and call `issue(fragments)` to start products into them. Then
// wait for the products, and copy the results back to `sums`.
template <int N, typename Issue>
__device__ __forceinline__ void with_fragments(float (&sums)[ROWS][N], Issue issue) {
    float fragments[N / 2][4];
#pragma unroll
    for (int n = 0; n < N; ++n) {
        fragments[n / 2][n % 2] = sums[0][n];
        fragments[n / 2][2 + n % 2] = sums[1][n];
    }
    pin(fragments);
    products_begin();
    issue(fragments[0]);
    commit_products();
    wait_for_products<0>(fragments);
#pragma unroll
    for (int n = 0; n < N; ++n) {
        sums[0][n] = fragments[n / 2][n % 2];
        sums[1][n] = fragments[n / 2][2 + n % 2];
    }
}

// The first product: x = rows times the transpose of columns, in steps of 16 coordinates.
template <int WIDTH, bool DIFFERENCES>
__device__ __forceinline__ void multiply_vectors(
    Pairs& x, const Element* rows, const Element* columns, const Call&, int, int) {
    const Matrix left = Matrix::at(rows, 0) + group_of_warp() * sizeof(Element[64][ATOM]);
    const Matrix right = Matrix::at(columns, 0);
    with_fragments(x, [&](float* fragments) {
#pragma unroll
        for (int k = 0; k < WIDTH / 16; ++k) {
            // An atom has 128 bytes of each vector, which are four steps.
            const uint32 bytes_in_atom = k % 4 * 32;
            const uint32 bytes_before_atom = k / 4 * 128;  // per vector
            Product<BLOCK_KEYS>::of_shared(
                fragments,
                left + (bytes_before_atom * BLOCK_ROWS + bytes_in_atom),
                right + (bytes_before_atom * BLOCK_KEYS + bytes_in_atom),
                k > 0);
        }
    });
}

// The second product: sums += weights times columns, in steps of 16 columns.
template <int N>
__device__ __forceinline__ void add_by_group(
    float (&sums)[ROWS][N], const uint32 (&weights)[KEYS / 4][1][4], const Element* columns) {
    const Matrix right = Matrix::at(columns, BLOCK_KEYS * 128);
    with_fragments(sums, [&](float* fragments) {
#pragma unroll
        for (int k = 0; k < BLOCK_KEYS / 16; ++k)
            Product<ROW_LANES * N>::add_of_registers(fragments, weights[k][0], right + k * 16 * 128);
    });
}
