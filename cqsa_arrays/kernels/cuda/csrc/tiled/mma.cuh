// The two products of a tile on tensor cores, for 16-bit elements. Part of block.cuh; fma.cuh describes the interface.
//
// The result of the first product has the layout of a left factor, so weights never leave the registers.
// Source: PTX ISA, "Matrix fragments for mma.m16n8k16".
#pragma once
#include "product.cuh"

constexpr int ROW_LANES = 4;
constexpr int LANE_STEP = 1;
constexpr int ROWS = WARP_ROWS / 8;
constexpr int KEYS = BLOCK_KEYS / ROW_LANES;
static_assert(BLOCK_ROWS % (16 * WARPS) == 0 && BLOCK_KEYS % 16 == 0 && HEAD_DIM % 16 == 0, "whole fragments");
typedef float Pairs[ROWS][KEYS];

__device__ __forceinline__ int row_of(int i) {
    return threadIdx.x / 32 * WARP_ROWS + threadIdx.x % 32 / ROW_LANES + 8 * i;
}
__device__ __forceinline__ int first_key() { return threadIdx.x % ROW_LANES * 2; }
__device__ __forceinline__ int key_step(int n) { return n / 2 * 8 + n % 2; }

// Add the product of the fragments a and b to the 2 x 2 elements of `sums` that begin at [i][n].
template <int N>
__device__ __forceinline__ void multiply_into(
    float (&sums)[ROWS][N], int i, int n, const uint32 (&a)[4], uint32 b0, uint32 b1) {
    float sum[4] = {sums[i][n], sums[i][n + 1], sums[i + 1][n], sums[i + 1][n + 1]};
    multiply(sum, a, b0, b1);
    sums[i][n] = sum[0];
    sums[i][n + 1] = sum[1];
    sums[i + 1][n] = sum[2];
    sums[i + 1][n + 1] = sum[3];
}

// Bit masks for a pair of 16-bit elements: 0xffff for each element that is not 0, or that is finite.
__device__ __forceinline__ uint32 nonzero_halves(uint32 pair) {
    return (pair << 16 ? 0xffffu : 0) | (pair >> 16 ? 0xffff0000u : 0);
}
__device__ __forceinline__ uint32 finite_halves(uint32 pair) {
    constexpr uint32 EXPONENT_BITS = ELEMENT == FLOAT16 ? 0x7c007c00 : 0x7f807f80;
    return nonzero_halves(~pair & EXPONENT_BITS);
}

// Return sums + weights times b. An infinity or NaN in b reaches only the rows that see it; a hidden pair has the
// weight -0.
//
// The product is computed twice: with b as it is, and with 0 for its non-finite elements. A third product counts the
// non-finite elements that each result sees, and so chooses between the two.
#if WARP_GROUPS  // a function call would make each wgmma wait for the previous one
__forceinline__
#else
__noinline__
#endif
__device__ float4 multiply_nonfinite(float4 sums, uint4 weights, uint32 b0, uint32 b1) {
    constexpr uint32 ONES = ELEMENT == FLOAT16 ? 0x3c003c00 : 0x3f803f80;
    // 1.0 for each weight that is not -0, else 0.0.
    auto shown = [&](uint32 pair) { return nonzero_halves(pair ^ 0x80008000) & ONES; };
    const uint32 a[4] = {weights.x, weights.y, weights.z, weights.w};
    const uint32 finite0 = finite_halves(b0);
    const uint32 finite1 = finite_halves(b1);
    float with_all[4] = {sums.x, sums.y, sums.z, sums.w};
    float with_finite[4] = {sums.x, sums.y, sums.z, sums.w};
    float nonfinite_seen[4] = {};
    multiply(with_all, a, b0, b1);
    multiply(with_finite, a, b0 & finite0, b1 & finite1);
    multiply(nonfinite_seen, {shown(a[0]), shown(a[1]), shown(a[2]), shown(a[3])}, ONES & ~finite0, ONES & ~finite1);
    auto result = [&](int j) { return nonfinite_seen[j] ? with_all[j] : with_finite[j]; };
    return {result(0), result(1), result(2), result(3)};
}

#if WARP_GROUPS
#include "tiled/groups.cuh"
#else
// The first product: x = rows times the transpose of columns, in steps of 16 coordinates.
template <int WIDTH, bool DIFFERENCES>
__device__ __forceinline__ void multiply_vectors(
    Pairs& x, const Element* rows, const Element* columns, const Call&, int, int) {
    static_assert(!DIFFERENCES, "products of points would lose the digits of small distances");
    const int lane = threadIdx.x % 32;
    // This lane's addresses for ldmatrix. They count bytes, two per element.
    const uint32 left =
        shared_address(rows + (threadIdx.x / 32 * WARP_ROWS + lane % 16) * PITCH<WIDTH> + lane / 16 * 8);
    const uint32 right = shared_address(columns + (lane / 16 * 8 + lane % 8) * PITCH<WIDTH> + lane / 8 % 2 * 8);
#pragma unroll
    for (int pair = 0; pair < ROWS * KEYS; ++pair) x[pair / KEYS][pair % KEYS] = 0;
#pragma unroll
    for (int d = 0; d < WIDTH; d += 16) {
        // Fragments of 16 rows each, and of 16 columns. A thread has 2 of these rows, and 4 of these columns.
        uint32 a[ROWS / 2][4];
        uint32 b[4];
#pragma unroll
        for (int i = 0; i < ROWS; i += 2) load_matrices(a[i / 2], left + 2 * (8 * i * PITCH<WIDTH> + d));
#pragma unroll
        for (int n = 0; n < KEYS; n += 4) {
            load_matrices(b, right + 2 * (4 * n * PITCH<WIDTH> + d));
#pragma unroll
            for (int i = 0; i < ROWS; i += 2) {
                multiply_into(x, i, n, a[i / 2], b[0], b[1]);
                multiply_into(x, i, n + 2, a[i / 2], b[2], b[3]);
            }
        }
    }
}
#endif

// Empty, because the weights stay in registers.
struct alignas(16) Exchange {};

// The second product: weighted sums of the columns. See `Sums` in fma.cuh.
template <int WIDTH, int SLICE, bool /* DIFFERENCES */, bool PROPAGATES>
struct Sums {
    static constexpr int COLUMNS = SLICE / ROW_LANES;
    static constexpr int MAX_POWER = 100;
    float acc[ROWS][COLUMNS] = {};
    int halvings[ROWS] = {};  // for float16: how often the scale of a row was halved, from 2^MAX_POWER

    __device__ __forceinline__ static int coordinate(int c) { return first_key() + key_step(c); }
    __device__ __forceinline__ float scale(int i) const {
        return ELEMENT == FLOAT16 ? two_to(MAX_POWER - halvings[i]) : 1;
    }
    // 2^power, or 0 if that is below the normal range.
    __device__ __forceinline__ static float two_to(int power) { return __int_as_float(max(127 + power, 0) << 23); }

    // Round the weights `w` to 16 bits, and add their product with the columns.
    __device__ __forceinline__ void add(
        Pairs& w, const Element*, const Element* columns, bool has_nonfinite, Exchange&, const Call&, int) {
        if (ELEMENT == FLOAT16) fit_scales(w);
        uint32 a[KEYS / 4][ROWS / 2][4];  // a left factor for each 16 columns and 16 rows
#pragma unroll
        for (int i = 0; i < ROWS; ++i)
#pragma unroll
            for (int n = 0; n < KEYS; n += 2)
                a[n / 4][i / 2][n % 4 + i % 2] = ELEMENT == FLOAT16
                    ? pack_pair(w[i][n] * scale(i), w[i][n + 1] * scale(i))
                    : pack_pair(w[i][n], w[i][n + 1]);
        if (__builtin_expect(has_nonfinite, 0)) return add_fragments<true>(a, columns);
#if WARP_GROUPS
        add_by_group(acc, a, columns);
#else
        add_fragments<false>(a, columns);
#endif
    }

    // The weights of long rows would underflow in float16. So each row scales them by a power of two, which keeps its
    // largest weight so far between 2^12 and 2^15. Lower the scales where `w` needs it, and rescale the sums to match.
    __device__ __forceinline__ void fit_scales(const Pairs& w) {
        float largest[ROWS] = {};
        bool overflows = false;
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
#pragma unroll
            for (int n = 0; n < KEYS; ++n) largest[i] = fmaxf(largest[i], fabsf(w[i][n]));
            overflows |= largest[i] * scale(i) >= 0x1p15f;
        }
        if (!__any_sync(~0u, overflows)) return;
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            // All lanes of a row must agree on its scale.
            for (int offset = 1; offset < ROW_LANES; offset *= 2)
                largest[i] = fmaxf(largest[i], __shfl_xor_sync(~0u, largest[i], offset));
            const int exponent = (__float_as_int(largest[i]) >> 23) - 127;  // floor(log2)
            const int scaled_exponent = exponent + MAX_POWER - halvings[i];
            const int excess = scaled_exponent < 15 ? 0 : scaled_exponent - 12;  // halvings that bring it back to 2^12
            halvings[i] += excess;
#pragma unroll
            for (int c = 0; c < COLUMNS; ++c) acc[i][c] *= two_to(-excess);
        }
    }

    // acc += a times the columns, with mma.sync. One load of `b` has 16 coordinates of 16 columns, for two products.
    // A step has 16 columns. `c` counts this thread's coordinates, a quarter of all. Infinities and NaN in the columns
    // count as 0; with PROPAGATES, only in hidden pairs.
    template <bool HAS_NONFINITE>
    __device__ __forceinline__ void add_fragments(const uint32 (&a)[KEYS / 4][ROWS / 2][4], const Element* columns) {
        // `thread_now` keeps the compiler from holding the addresses of this rare case in registers.
        const uint32 thread = HAS_NONFINITE ? thread_now() : threadIdx.x;
        // The column and the coordinate that this lane addresses for ldmatrix.
        const uint32 key = thread % 16;
        const uint32 d = thread % 32 / 16 * 8;
#pragma unroll
        for (int step = 0; step < KEYS / 4; ++step) {
            uint32 b[4];
#pragma unroll
            for (int c = 0; c < COLUMNS; c += 2) {
                if (c % 4 == 0)
                    load_transposed(
                        b, shared_address(columns) + 2 * shared_index<WIDTH, BLOCK_KEYS>(16 * step + key, 4 * c + d));
                if (HAS_NONFINITE && !PROPAGATES) {
                    b[c % 4] &= finite_halves(b[c % 4]);
                    b[c % 4 + 1] &= finite_halves(b[c % 4 + 1]);
                }
#pragma unroll
                for (int i = 0; i < ROWS; i += 2) {
                    const uint32(&w)[4] = a[step][i / 2];
                    if constexpr (HAS_NONFINITE && PROPAGATES) {
                        const float4 sum = multiply_nonfinite(
                            {acc[i][c], acc[i][c + 1], acc[i + 1][c], acc[i + 1][c + 1]},
                            {w[0], w[1], w[2], w[3]}, b[c % 4], b[c % 4 + 1]);
                        acc[i][c] = sum.x;
                        acc[i][c + 1] = sum.y;
                        acc[i + 1][c] = sum.z;
                        acc[i + 1][c + 1] = sum.w;
                    } else {
                        multiply_into(acc, i, c, w, b[c % 4], b[c % 4 + 1]);
                    }
                }
            }
        }
    }
};
