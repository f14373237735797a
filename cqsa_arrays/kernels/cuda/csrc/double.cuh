// Building blocks of double.cu: the float64 matrix instruction, the exponential function, and copies of tiles.
//
// Sources: PTX ISA, "Matrix fragments" for mma.m8n8k4, m16n8k8 and m16n8k16 with .f64; Tang, "Table-driven
// implementation of the exponential function in IEEE floating-point arithmetic", ACM TOMS 15 (1989).
#pragma once
#include "copy.cuh"

constexpr int THREADS = 32 * WARPS;
// Compute capability 9.0 has the shapes 16 x 8 x 16 and 16 x 8 x 8. All others have only 8 x 8 x 4, which runs at half
// the rate on 9.0.
constexpr bool LARGE_PRODUCTS = __CUDA_ARCH__ == 900;

// sum (16 x 8) += a (16 x 4 COUNT) b (4 COUNT x 8). Lane 4 g + t holds these elements:
//   sum[2 h + e]   row g + 8 h, column 2 t + e
//   a[2 i + h]     row g + 8 h, depth 4 i + t
//   b[i]           column g,    depth 4 i + t
// The depth is the index that the product sums over. Keys or coordinates may come in any order along it, as long as
// a and b use the same order.
template <int COUNT>
__device__ __forceinline__ void multiply(double (&sum)[4], const double (&a)[2 * COUNT], const double (&b)[COUNT]) {
    if constexpr (LARGE_PRODUCTS && COUNT == 4) {
        asm("mma.sync.aligned.m16n8k16.row.col.f64.f64.f64.f64 "
            "{%0,%1,%2,%3}, {%4,%5,%6,%7,%8,%9,%10,%11}, {%12,%13,%14,%15}, {%0,%1,%2,%3};"
            : "+d"(sum[0]), "+d"(sum[1]), "+d"(sum[2]), "+d"(sum[3])
            : "d"(a[0]), "d"(a[1]), "d"(a[2]), "d"(a[3]), "d"(a[4]), "d"(a[5]), "d"(a[6]), "d"(a[7]),
              "d"(b[0]), "d"(b[1]), "d"(b[2]), "d"(b[3]));
    } else if constexpr (LARGE_PRODUCTS && COUNT == 2) {
        asm("mma.sync.aligned.m16n8k8.row.col.f64.f64.f64.f64 {%0,%1,%2,%3}, {%4,%5,%6,%7}, {%8,%9}, {%0,%1,%2,%3};"
            : "+d"(sum[0]), "+d"(sum[1]), "+d"(sum[2]), "+d"(sum[3])
            : "d"(a[0]), "d"(a[1]), "d"(a[2]), "d"(a[3]), "d"(b[0]), "d"(b[1]));
    } else {
#pragma unroll
        for (int i = 0; i < 2 * COUNT; ++i)
            asm("mma.sync.aligned.m8n8k4.row.col.f64.f64.f64.f64 {%0,%1}, {%2}, {%3}, {%0,%1};"
                : "+d"(sum[i % 2 * 2]), "+d"(sum[i % 2 * 2 + 1])
                : "d"(a[i]), "d"(b[i / 2]));
    }
}

// When a row gets a new base, its largest weight is 2^-HEADROOM_BITS. Weights may grow by 2^GROWTH_BITS before the base
// moves again. So 2^32 weights sum to at most 1, and a weighted sum of values is no larger than the largest value.
constexpr int HEADROOM_BITS = 40;
constexpr int GROWTH_BITS = 8;

// POWERS[j] = 2^(j / 16 - 960 - HEADROOM_BITS)
__constant__ double POWERS[16] = {
    0x1.0000000000000p-1000, 0x1.0b5586cf9890fp-1000, 0x1.172b83c7d517bp-1000, 0x1.2387a6e756238p-1000,
    0x1.306fe0a31b715p-1000, 0x1.3dea64c123422p-1000, 0x1.4bfdad5362a27p-1000, 0x1.5ab07dd485429p-1000,
    0x1.6a09e667f3bcdp-1000, 0x1.7a11473eb0187p-1000, 0x1.8ace5422aa0dbp-1000, 0x1.9c49182a3f090p-1000,
    0x1.ae89f995ad3adp-1000, 0x1.c199bdd85529cp-1000, 0x1.d5818dcfba487p-1000, 0x1.ea4afa2a490dap-1000};

// Return 2^(x c / 16 - HEADROOM_BITS), for c > 0 and x c / 16 <= GROWTH_BITS. The result is 0 if x c / 16 is below
// -960, which includes -inf. A NaN gives either 0 or NaN.
//
// Write x c = n + f, with n the nearest integer. The table and the exponent field give 2^(n / 16). A polynomial gives
// 2^(f / 16) = 1 + f q(f), where q interpolates at the Chebyshev points (relative error 2^-56).
// `powers` is a copy of POWERS in shared memory. Its 16 doubles cover each bank once, so there are no bank conflicts.
__device__ __forceinline__ double weight_of(double x, double c, const double* powers) {
    // Adding 1.5 * 2^52 rounds to an integer, and leaves n + 16 * 960 in the low word of the sum.
    constexpr double SHIFT = 6755399441055744.0 + 16 * 960;
    constexpr int SHIFT_HIGH_WORD = 0x43380000;  // the sum's high word is smaller if n + 16 * 960 is negative
    double shifted = fma(x, c, SHIFT);
    double f = fma(x, c, SHIFT - shifted);
    double p = fma(f, 9.181354192172116e-12, 1.2716120543851127e-09);
    p = fma(f, p, 1.4676100321236697e-07);
    p = fma(f, p, 1.3550807776390032e-05);
    p = fma(f, p, 0.0009383847928089877);
    p = fma(f, p, 0.04332169878499668);
    p = fma(f, p, 1.0);
    int biased_n = __double2loint(shifted);
    double power = powers[biased_n & 15];
    // Add biased_n / 16 to the exponent field, which starts at bit 20 of the high word.
    power = __hiloint2double(__double2hiint(power) + ((biased_n & ~15) << 16), __double2loint(power));
    return __double2hiint(shifted) >= SHIFT_HIGH_WORD ? power * p : 0.0;
}

// Return 2^(x c / 16), under the conditions of `weight_of`.
__device__ __forceinline__ double factor_of(double x, double c, const double* powers) {
    return double(1ll << HEADROOM_BITS) * weight_of(x, c, powers);
}

// Start to copy 8 bytes, or write zeros if `wanted` is false. This serves arrays that are not aligned to 16 bytes.
__device__ __forceinline__ void copy_half_word(uint32 to, const void* from, bool wanted) {
    asm volatile("cp.async.ca.shared.global [%0], [%1], 8, %2;" ::"r"(to), "l"(from), "r"(wanted ? 8 : 0));
}

// Start to copy a tile, with the same result as `copy_rows`. A Word is one or two doubles; both copy asynchronously.
// 16 threads share a row. So the rows and columns of a thread are evenly spaced, and it needs only one address and few
// registers.
template <typename Word, int WIDTH, int PITCH>
__device__ __forceinline__ void copy_tile(double* to, const double* from, int64 stride, int count, int columns) {
    constexpr int WORD_ELEMENTS = sizeof(Word) / 8;
    constexpr int ROWS_PER_PASS = THREADS / 16;
    int column = threadIdx.x % 16 * WORD_ELEMENTS;
    const double* source = from + threadIdx.x / 16 * stride + column;
#pragma unroll
    for (int first_row = 0; first_row < BLOCK_KEYS; first_row += ROWS_PER_PASS) {
        int row = first_row + threadIdx.x / 16;
        if (BLOCK_KEYS % ROWS_PER_PASS != 0 && row >= BLOCK_KEYS) break;
#pragma unroll
        for (int step = 0; step < WIDTH; step += 16 * WORD_ELEMENTS) {
            uint32 target = shared_address(to + row * PITCH + column + step);
            bool wanted = row < count && column + step < columns;
            if (WORD_ELEMENTS == 2) copy_word(target, source + step, wanted);
            else copy_half_word(target, source + step, wanted);
        }
        source += ROWS_PER_PASS * stride;
    }
}
