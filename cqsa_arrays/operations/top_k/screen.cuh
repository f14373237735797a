// Bounds of the products or squared distances of a tile, from float16 products on tensor cores. Part of top_k.cu.
//
// Let a and b be a query and a key; for distances they are (q - c) f and (k - c) f, with the factors f and the warp's first
// query as the centre c. Each is multiplied by a power of two s and rounded to float16. With its size
// A = |a| + sqrt(D) / 4s, which covers underflow, and e = 2^-10 + 3 (D + 256) 2^-23, the product p of the two gives
//
//   |q . k - p| <= e A B             |f (q - k)|^2 >= |a|^2 + |b|^2 - 2 p - e (A^2 + B^2)
//
// for the numbers that fma.cuh computes (docs/design/gpu-reductions.md). The scales suit the previous tile. A vector that
// overflows with them, or is not finite, has the size NaN, which rules out nothing.
#pragma once
#include "product.cuh"
#include "tiled/block.cuh"

struct Screen {
    static constexpr bool DISTANCES = Factors<false>::DIFFERENCES;
    static constexpr int GROUPS = KEYS / 2;  // of eight keys; the four lanes of a row share one key of each
    static_assert(ROWS == 2 && HEAD_DIM % 32 == 0 && sizeof(REAL) == 4, "one fragment of rows, and pairs of steps");
    float row_scales[ROWS] = {1, 1}, key_scale = 1;

    // Set `x` to values that give each pair at least its score.
    __device__ __forceinline__ void bound(Pairs& x, const Factors<false>& factors, const Tile& tile) {
        const Call& call = factors.block.call;
        const bool has_rows = factors.block.place.row + threadIdx.x / 32 * WARP_ROWS < call.query_tokens;
        float products[GROUPS][4] = {}, row_squares[ROWS] = {}, key_squares[GROUPS] = {};
        factors.each_chunk(tile, [&](const Element* rows, const Element* columns, int first) {
            const int steps = has_rows ? (min(HEAD_DIM, call.head_dim - first) + 31) / 32 * 2 : 0;
#pragma unroll 1
            for (int step = 0; step < steps; ++step) {
                // The order of coordinates is free. In this one, a lane reads four at once, without bank conflicts.
                const int d = step / 2 * 32 + threadIdx.x % 4 * 8 + step % 2 * 4;
                float centre[4], weights[4];
                if constexpr (DISTANCES) {
                    load_pack(centre, rows + threadIdx.x / 32 * WARP_ROWS * PITCH<HEAD_DIM> + d);
#pragma unroll
                    for (int j = 0; j < 4; ++j) weights[j] = factor_at<float>(call, min(first + d + j, call.head_dim - 1));
                }
                auto rounded = [&](const Element* vector, float scale, float& square) -> uint2 {
                    float v[4];
                    load_pack(v, vector + d);
#pragma unroll
                    for (int j = 0; j < 4; ++j) {
                        if constexpr (DISTANCES) v[j] = (v[j] - centre[j]) * weights[j];
                        square = fmaf(v[j], v[j], square);
                    }
                    return {packed<FLOAT16>(v[0] * scale, v[1] * scale), packed<FLOAT16>(v[2] * scale, v[3] * scale)};
                };
                const uint2 upper = rounded(rows + row_of(0) * PITCH<HEAD_DIM>, row_scales[0], row_squares[0]);
                const uint2 lower = rounded(rows + row_of(1) * PITCH<HEAD_DIM>, row_scales[1], row_squares[1]);
#pragma unroll
                for (int g = 0; g < GROUPS; ++g) {
                    const uint2 key = rounded(columns + (8 * g + threadIdx.x % 32 / 4) * PITCH<HEAD_DIM>, key_scale, key_squares[g]);
                    multiply<FLOAT16>(products[g], {upper.x, lower.x, upper.y, lower.y}, key.x, key.y);
                }
            }
        });
        const float error = 0x1p-10f + 0x3p-23f * (call.head_dim + 256), underflow = square_root(call.head_dim) / 4;
        // What a vector adds to the bound. Its square becomes that of all four lanes, or 0 if it is not finite.
        auto term_of = [&](float& square, float scale) {
            for (int lane = 1; lane < 4; lane *= 2) square += __shfl_xor_sync(~0u, square, lane);
            const float norm = square_root(square), size = norm * scale < 0x1p15f ? fmaf(underflow, inverse(scale), norm) : not_a_number();
            const float term = DISTANCES ? square - error * size * size : size;
            if (!isfinite(square)) square = 0;
            return term;
        };
        float row_terms[ROWS], units[ROWS], largest = 0;
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            row_terms[i] = term_of(row_squares[i], row_scales[i]) * (DISTANCES ? 1 : call.scale < 0 ? -error : error);
            units[i] = inverse(row_scales[i]) * inverse(key_scale), row_scales[i] = scale_for(row_squares[i]);
        }
#pragma unroll
        for (int g = 0; g < GROUPS; ++g) {
            const float term = term_of(key_squares[g], key_scale);
            largest = fmaxf(largest, key_squares[g]);
#pragma unroll
            for (int n = 0; n < 2; ++n) {
                const float key_term = __shfl_sync(~0u, term, 4 * (first_key() + n));
#pragma unroll
                for (int i = 0; i < ROWS; ++i) {
                    const float p = products[g][2 * i + n] * units[i];
                    x[i][2 * g + n] = DISTANCES ? maximum(fmaf(p, -2.0f, row_terms[i] + key_term), 0.0f) : fmaf(row_terms[i], key_term, p);
                }
            }
        }
        for (int lane = 4; lane < 32; lane *= 2) largest = fmaxf(largest, __shfl_xor_sync(~0u, largest, lane));
        key_scale = scale_for(largest);
    }

  private:
    // The power of two that takes a norm to about 2^10. Its limits keep all bounds far from overflow and underflow.
    __device__ __forceinline__ static float scale_for(float square) {
        return __int_as_float((127 + max(-44, min(10 - ((__float_as_int(square) >> 23) - 127) / 2, 50))) << 23);
    }
    __device__ __forceinline__ static float inverse(float power_of_two) { return __int_as_float((254 << 23) - __float_as_int(power_of_two)); }
    __device__ __forceinline__ static float square_root(float x) {
        asm("sqrt.approx.ftz.f32 %0, %0;" : "+f"(x));
        return x;
    }
};

// The score of a query and the key `token`, by one thread from global memory, with the bits that a tile gives it.
__device__ __noinline__ float exact_score(const Call& call, Place place, int key_head, int64 row, int64 token) {
    const Piece* piece = call.pieces;
    while (token < piece->start || token >= piece->start + piece->tokens) ++piece;
    const Element* query = static_cast<const Element*>(call.queries) + element_of(call.query_strides, place, row);
    const Element* key = static_cast<const Element*>(piece->keys) + element_of(call.key_strides, {place.batch, key_head}, token - piece->start);
    float earlier[1];
    ChunkSums<1> sums = {call.head_dim, {}, earlier};
#pragma unroll 1
    for (int first = 0; first < call.head_dim; first += HEAD_DIM) {
        const int end = min(first + HEAD_DIM, call.head_dim);
        float part = 0;
        int d = first;
#pragma unroll 1
        for (; call.aligned && d + 32 <= end; d += 32) {  // the loads of 32 coordinates wait together
            float a[8][4], b[8][4];
#pragma unroll
            for (int j = 0; j < 8; ++j) load_pack(b[j], key + d + 4 * j), load_pack(a[j], query + d + 4 * j);
#pragma unroll
            for (int j = 0; j < 32; ++j) part = with_coordinate(a[j / 4][j % 4], b[j / 4][j % 4], factor_at<float>(call, d + j), part);
        }
#pragma unroll 4
        for (; d < end; ++d)
            part = with_coordinate(load_element<ELEMENT, float>(query, d), load_element<ELEMENT, float>(key, d), factor_at<float>(call, d), part);
        sums.add(first + HEAD_DIM, [&](int) { return part; });
    }
    return SCORED ? score_of<float>(sums.recent[0], {call, place, row, token, 0}) : multiply_by(sums.recent[0], float(call.scale));
}
