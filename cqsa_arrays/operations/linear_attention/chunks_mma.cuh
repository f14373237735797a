// The products of chunks.cu on tensor cores. Features, pairs, decayed values and S are rounded to 16 bits as factors;
// S itself stays float32. For float16, each row of a factor that is a sum gets a power of two that keeps it in range.
#pragma once
#include "copy.cuh"
#include "fragment.cuh"
#include "product.cuh"

// Lanes point at a 16 x 16 square of `matrix`: its four parts come row by row, or with `DOWN` column by column.
template <bool DOWN, int PITCH>
__device__ __forceinline__ uint32 square(const Operand (&matrix)[TILE][PITCH], int row, int column) {
    const int lane = threadIdx.x % 32;
    const int own = DOWN ? lane % 16 * PITCH + lane / 16 * 8 : (lane / 16 * 8 + lane % 8) * PITCH + lane / 8 % 2 * 8;
    return shared_address(matrix[0] + own) + 2 * (row * PITCH + column);
}

// to += a times the transpose of 16 columns of `matrix`.
template <int PITCH>
__device__ __forceinline__ void multiply_by_rows(Results& to, const uint32 (&a)[4], const Operand (&matrix)[TILE][PITCH], int column) {
#pragma unroll
    for (int n = 0; n < TILE / 8; n += 2) {
        uint32 b[4];
        load_matrices(b, square<false>(matrix, 8 * n, column));
        multiply(to[n], a, b[0], b[1]), multiply(to[n + 1], a, b[2], b[3]);
    }
}

// The powers of two in which this thread's two rows of `x` are below 2^15, and their inverses.
struct Units {
    float of_row[2] = {1, 1}, inverse[2] = {1, 1};

    template <int COUNT>
    __device__ __forceinline__ explicit Units(const float (&x)[COUNT][4]) {
        if (ELEMENT != FLOAT16) return;
        float largest[2] = {0x1p-100f, 0x1p-100f};
        each_element<COUNT>([&](int n, int i) { largest[i / 2] = fmaxf(largest[i / 2], fabsf(x[n][i])); });
#pragma unroll
        for (int row = 0; row < 2; ++row) {
            largest[row] = fmaxf(largest[row], __shfl_xor_sync(~0u, largest[row], 1));
            largest[row] = fmaxf(largest[row], __shfl_xor_sync(~0u, largest[row], 2));
            const uint32 exponent = (__float_as_uint(largest[row]) >> 23) - 14;
            of_row[row] = __uint_as_float(exponent << 23), inverse[row] = __uint_as_float(254 - exponent << 23);
        }
    }
    // Elements i and i + 1.
    __device__ __forceinline__ uint32 pack(const float (&x)[4], int i) const { return packed(x[i] * inverse[i / 2], x[i + 1] * inverse[i / 2]); }
};

__device__ __forceinline__ float unpacked(uint32 both, int half) {
    return ELEMENT == FLOAT16 ? half_to_float(both >> 16 * half) : bfloat_to_float(both >> 16 * half);
}

// The decayed lower triangle of Q K', by the last two warps: they own no values if there are few.
__device__ __forceinline__ void multiply_pairs(Shared& shared) {
    const int top = 16 * (WARPS - 1 - warp_index());
    if (top >= TILE) return;
    Results pairs = {};
#pragma unroll
    for (int d = 0; d < HEAD_DIM; d += 16) {
        uint32 a[4];
        load_matrices(a, square<true>(shared.q, top, d));
        multiply_by_rows(pairs, a, shared.k, d);
    }
    each_element<TILE / 8>([&](int n, int i) {
        const int distance = top + row_of(i) - column_of(n, i);
        pairs[n][i] = distance < 0 ? 0 : pairs[n][i] * shared.powers[max(distance, 0)];
    });
    const Units units(pairs);
    each_element<TILE / 8>([&](int n, int i) {
        if (i % 2 == 0) *reinterpret_cast<uint32*>(&shared.pairs[top + row_of(i)][column_of(n, i)]) = units.pack(pairs[n], i);
        if (ELEMENT == FLOAT16 && column_of(n, i) == 0) shared.pair_units[top + row_of(i)] = units.of_row[i / 2];
    });
}

// results += V' pairs'. The zeros of the triangle must not carry a NaN or infinity of V to earlier rows.
__device__ __forceinline__ void add_pairs(Results& results, const Shared& shared) {
    constexpr uint32 EXPONENTS = ELEMENT == FLOAT16 ? 0x7c007c00 : 0x7f807f80, LOWEST = EXPONENTS & ~(EXPONENTS << 1);
    Results own = {};
    uint32 irregular = 0;
#pragma unroll
    for (int key = 0; key < TILE; key += 16) {
        uint32 a[4];
        load_transposed(a, square<false>(shared.v, key, 16 * warp_index()));
#pragma unroll
        for (int j = 0; j < 4; ++j) {
            const uint32 carried = ((a[j] & EXPONENTS) + LOWEST) >> 15 & 0x10001;  // by an exponent of all ones
            irregular |= carried, a[j] &= ~(carried * 0xffff);
        }
        multiply_by_rows(own, a, shared.pairs, key);
    }
    if (__any_sync(~0u, irregular)) {
#pragma unroll 1
        for (int key = 0; key < TILE; ++key)
            each_element<TILE / 8>([&](int n, int i) {
                if (key <= column_of(n, i)) own[n][i] += 0 * unpacked(shared.v[key][16 * warp_index() + row_of(i)], 0);
            });
    }
    each_element<TILE / 8>([&](int n, int i) {
        results[n][i] = fmaf(own[n][i], ELEMENT == FLOAT16 ? shared.pair_units[column_of(n, i)] : 1, results[n][i]);
    });
}

// A warp's 16 rows of the transpose of S.
struct Sum {
    float elements[HEAD_DIM / 8][4];

    __device__ __forceinline__ static int coordinate(int n, int i) { return column_of(n, i); }

    // results = S' Q'
    __device__ __forceinline__ void apply(Results& results, const Shared& shared) const {
        const Units units(elements);
        each_element<TILE / 8>([&](int n, int i) { results[n][i] = 0; });
#pragma unroll
        for (int n = 0; n < HEAD_DIM / 8; n += 2) {
            const uint32 a[4] = {units.pack(elements[n], 0), units.pack(elements[n], 2), units.pack(elements[n + 1], 0), units.pack(elements[n + 1], 2)};
            multiply_by_rows(results, a, shared.q, 8 * n);
        }
        each_element<TILE / 8>([&](int n, int i) { results[n][i] *= units.of_row[i / 2]; });
    }

    // S' += V' K, all decayed to the last of `count` keys.
    __device__ __forceinline__ void add(const Shared& shared, int count, bool decays) {
        if (decays) each_element<HEAD_DIM / 8>([&](int n, int i) { elements[n][i] *= shared.powers[count]; });
#pragma unroll
        for (int key = 0; key < TILE; key += 16) {
            uint32 a[4], b[4];
            load_transposed(a, square<false>(shared.v, key, 16 * warp_index()));
            auto decayed = [&](int j, int half) { return unpacked(a[j], half) * shared.powers[max(0, count - 1 - key - column_of(j / 2, half))]; };
#pragma unroll
            for (int j = 0; j < 4; ++j)
                if (decays) a[j] = packed(decayed(j, 0), decayed(j, 1));
#pragma unroll
            for (int n = 0; n < HEAD_DIM / 8; n += 2) {
                load_transposed(b, square<true>(shared.k, key, 8 * n));
                multiply(elements[n], a, b[0], b[1]), multiply(elements[n + 1], a, b[2], b[3]);
            }
        }
    }
};
