// Bounds of the products or squared distances of a tile, from float16 products on tensor cores. Part of top_k.cu.
//
// Let a and b be a query and a key. For distances, they are (q - c) f and (k - c) f instead, where f are the factors
// and the centre c is the warp's first query. Each vector is multiplied by a power of two s and rounded to float16.
// Let p be the product of the rounded vectors, divided by their scales, and
//
//   A = |a| + sqrt(D) / 4s          the size of a, whose second term covers underflow; B is the size of b
//   e = 2^-10 + 3 (D + 256) 2^-23   the relative error
//
// Then the numbers that fma.cuh computes satisfy (docs/design/gpu-reductions.md):
//
//   |q . k - p| <= e A B             |f (q - k)|^2 >= |a|^2 + |b|^2 - 2 p - e (A^2 + B^2)
//
// The scales are chosen from the previous tile. A vector that overflows with its scale, or is not finite, gets the size
// NaN, so none of its pairs is ruled out.
#pragma once
#include "product.cuh"
#include "tiled/block.cuh"

struct Screen {
    static constexpr bool DISTANCES = Factors<false>::DIFFERENCES;
    static constexpr int GROUPS = KEYS / 2;  // groups of eight keys; the four lanes of a row read one key of each
    static_assert(ROWS == 2 && HEAD_DIM % 32 == 0 && sizeof(REAL) == 4, "one fragment of rows, and pairs of steps");
    float row_scales[ROWS] = {1, 1};
    float key_scale = 1;  // the same for all keys of a tile

    // Set `x` to bounds of the products or squared distances. A score computed from a bound is at least the exact
    // score. Also choose the scales for the next tile. With CHUNKED, this contains barriers.
    __device__ __forceinline__ void bound(Pairs& x, const Factors<false>& factors, const Tile& tile) {
        const Call& call = factors.block.call;
        const bool warp_has_rows = factors.block.place.row + threadIdx.x / 32 * WARP_ROWS < call.query_tokens;

        // Multiply the rounded vectors, and sum the squares of this lane's coordinates.
        float products[GROUPS][4] = {};
        float row_squares[ROWS] = {};
        float key_squares[GROUPS] = {};
        factors.each_chunk(tile, [&](const Element* rows, const Element* columns, int first) {
            // A step has 16 coordinates, and steps come in pairs.
            const int steps = warp_has_rows ? (min(HEAD_DIM, call.head_dim - first) + 31) / 32 * 2 : 0;
#pragma unroll 1
            for (int step = 0; step < steps; ++step) {
                // Any order of coordinates will do. In this one, a lane reads four at once, without bank conflicts.
                const int d = step / 2 * 32 + threadIdx.x % 4 * 8 + step % 2 * 4;
                float centre[4];
                float f[4];
                if constexpr (DISTANCES) {
                    load_pack(centre, rows + threadIdx.x / 32 * WARP_ROWS * PITCH<HEAD_DIM> + d);
#pragma unroll
                    for (int j = 0; j < 4; ++j) f[j] = factor_at<float>(call, min(first + d + j, call.head_dim - 1));
                }
                // Return four coordinates of a or b, scaled and rounded, and add their squares to `square`.
                auto load_rounded = [&](const Element* vector, float scale, float& square) -> uint2 {
                    float v[4];
                    load_pack(v, vector + d);
#pragma unroll
                    for (int j = 0; j < 4; ++j) {
                        if constexpr (DISTANCES) v[j] = (v[j] - centre[j]) * f[j];
                        square = fmaf(v[j], v[j], square);
                    }
                    return {
                        pack_pair<FLOAT16>(v[0] * scale, v[1] * scale), pack_pair<FLOAT16>(v[2] * scale, v[3] * scale)};
                };
                // This thread's two rows, in the upper and the lower half of the fragment.
                const uint2 upper = load_rounded(rows + row_of(0) * PITCH<HEAD_DIM>, row_scales[0], row_squares[0]);
                const uint2 lower = load_rounded(rows + row_of(1) * PITCH<HEAD_DIM>, row_scales[1], row_squares[1]);
#pragma unroll
                for (int g = 0; g < GROUPS; ++g) {
                    const Element* column = columns + (8 * g + threadIdx.x % 32 / 4) * PITCH<HEAD_DIM>;
                    const uint2 key = load_rounded(column, key_scale, key_squares[g]);
                    multiply<FLOAT16>(products[g], {upper.x, lower.x, upper.y, lower.y}, key.x, key.y);
                }
            }
        });

        // e and the second term of A, from the top of this file.
        const float error = 0x1p-10f + 0x3p-23f * (call.head_dim + 256);
        const float underflow = square_root(call.head_dim) / 4;
        // Return a vector's term in the bound: |a|^2 - e A^2 for distances, else A. Also replace `square` by its sum
        // over the four lanes, or by 0 if that is not finite.
        auto term_of = [&](float& square, float scale) {
            for (int offset = 1; offset < 4; offset *= 2) square += __shfl_xor_sync(~0u, square, offset);
            const float norm = square_root(square);
            // A vector that may have overflowed float16 gets the size NaN.
            const float size = norm * scale < 0x1p15f ? fmaf(underflow, inverse(scale), norm) : not_a_number();
            const float term = DISTANCES ? square - error * size * size : size;
            if (!isfinite(square)) square = 0;
            return term;
        };

        float row_terms[ROWS];
        float inverse_scales[ROWS];  // of the products
        float largest_key_square = 0;
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            row_terms[i] = term_of(row_squares[i], row_scales[i]);
            // A negative scale of the scores needs a lower bound of the product.
            if constexpr (!DISTANCES) row_terms[i] *= call.scale < 0 ? -error : error;
            inverse_scales[i] = inverse(row_scales[i]) * inverse(key_scale);
            row_scales[i] = scale_for(row_squares[i]);
        }
#pragma unroll
        for (int g = 0; g < GROUPS; ++g) {
            const float term = term_of(key_squares[g], key_scale);
            largest_key_square = fmaxf(largest_key_square, key_squares[g]);
#pragma unroll
            for (int n = 0; n < 2; ++n) {
                // The term of this thread's column comes from the lanes that read that key.
                const float key_term = __shfl_sync(~0u, term, 4 * (first_key() + n));
#pragma unroll
                for (int i = 0; i < ROWS; ++i) {
                    const float p = products[g][2 * i + n] * inverse_scales[i];
                    if constexpr (DISTANCES) x[i][2 * g + n] = maximum(fmaf(p, -2.0f, row_terms[i] + key_term), 0.0f);
                    else x[i][2 * g + n] = fmaf(row_terms[i], key_term, p);
                }
            }
        }
        // The longest key of this tile, over the whole warp, sets the scale of the next.
        for (int offset = 4; offset < 32; offset *= 2)
            largest_key_square = fmaxf(largest_key_square, __shfl_xor_sync(~0u, largest_key_square, offset));
        key_scale = scale_for(largest_key_square);
    }

  private:
    // The power of two that scales a vector with the squared norm `square` to a norm of about 2^10. It lies between
    // 2^-44 and 2^50, which keeps all bounds far from overflow and underflow.
    __device__ __forceinline__ static float scale_for(float square) {
        const int norm_exponent = ((__float_as_int(square) >> 23) - 127) / 2;
        const int exponent = max(-44, min(10 - norm_exponent, 50));
        return __int_as_float((127 + exponent) << 23);
    }
    __device__ __forceinline__ static float inverse(float power_of_two) {
        return __int_as_float((254 << 23) - __float_as_int(power_of_two));
    }
    __device__ __forceinline__ static float square_root(float x) {
        asm("sqrt.approx.ftz.f32 %0, %0;" : "+f"(x));
        return x;
    }
};

// The score of the query `row` and the key `token`, computed by one thread from global memory. It sums in the same
// order and the same chunks as a tile does, so it has the same bits.
__device__ __noinline__ float exact_score(const Call& call, Place place, int key_head, int64 row, int64 token) {
    const Piece* piece = call.pieces;  // find the block of keys that holds the token
    while (token < piece->start || token >= piece->start + piece->tokens) ++piece;
    const Element* query = static_cast<const Element*>(call.queries) + element_of(call.query_strides, place, row);
    const Element* key = static_cast<const Element*>(piece->keys) +
                         element_of(call.key_strides, {place.batch, key_head}, token - piece->start);
    // `with_coordinate` adds a term of the product or squared distance. Chunks are added as in `Factors::multiply`.
    float earlier[1];
    ChunkSums<1> sums = {call.head_dim, {}, earlier};
#pragma unroll 1
    for (int first = 0; first < call.head_dim; first += HEAD_DIM) {
        const int end = min(first + HEAD_DIM, call.head_dim);
        float chunk_sum = 0;
        int d = first;
#pragma unroll 1
        for (; call.aligned && d + 32 <= end; d += 32) {  // the loads of 32 coordinates are in flight together
            float a[8][4];
            float b[8][4];
#pragma unroll
            for (int j = 0; j < 8; ++j) {
                load_pack(b[j], key + d + 4 * j);
                load_pack(a[j], query + d + 4 * j);
            }
#pragma unroll
            for (int j = 0; j < 32; ++j)
                chunk_sum = with_coordinate(a[j / 4][j % 4], b[j / 4][j % 4], factor_at<float>(call, d + j), chunk_sum);
        }
#pragma unroll 4
        for (; d < end; ++d) {
            const float a = load_element<ELEMENT, float>(query, d);
            const float b = load_element<ELEMENT, float>(key, d);
            chunk_sum = with_coordinate(a, b, factor_at<float>(call, d), chunk_sum);
        }
        sums.add(first + HEAD_DIM, [&](int) { return chunk_sum; });
    }
    if (SCORED) return score_of<float>(sums.recent[0], {call, place, row, token, 0});
    return multiply_by(sums.recent[0], float(call.scale));
}
