// attend, float32 on tensor cores, for vectors longer than `split.cu` takes: every operand is split into two TF32 numbers,
// x = high + low, and a product is high low + low high + high high by mma.sync m16n8k8, float32 accumulation; compute
// capability 8.0 and newer.
//
// A block of BLOCK_ROWS rows walks the tiles of BLOCK_KEYS keys. A warp owns 16 rows for good (quads.cuh).
//
//                 keys of the tile                            value columns
//   warp 0   +--------------------------+              +------------------------+
//   16 rows  |  S = Q K^T, registers    |  P = 2^(Sc-b)|  O += P V, registers   |
//   warp 1   +--------------------------+  ----------> +------------------------+
//     ...    |                          |  as A operand|                        |
//
// Both products are made of units: 16 rows x 8 columns, a contraction of 16. Tensor cores cut off what does not fit where
// an ordinary sum rounds, so errors of a long sum would all point the same way. Therefore a unit starts from zero with its
// small products, and is added to S or O by an ordinary addition.
//
// The contraction index may be permuted, so that operands are read by words of 16 bytes and P needs no exchange. With
// g = lane / 4 and t = lane % 4 (mma wants indices t and t + 4 of 8 from a lane), step s = 0, 1 of a unit:
//   Q K^T   index t of step s is dimension 4 t + 2 s of 16, index t + 4 the next one: one word of a row or key
//   P V     index t of step s is key 8 s + 2 t of 16, index t + 4 the next one, as mma leaves S to the lanes
//           column n of unit j is value column 4 n + j of 32: units j = 0 .. 3 take one word of a value
//
// Shared memory, as float32: Q, then two K tiles, then two V tiles. Rows of Q and K are 16 elements longer than the
// vectors: 16 modulo 32, so that the 2 x 4 words which shared memory serves together lie in different banks. For rows of V,
// of which each lane reads every second one, that is 4 modulo 16.
//   SHARED_BYTES = 4 * ((BLOCK_ROWS + 2 BLOCK_KEYS) (HEAD_DIM + 16) + 2 BLOCK_KEYS (VALUE_DIM + 4))
// One barrier a tile: it says that tile i + 1 has arrived and that everybody is done with tile i, whose place tile i + 2
// takes while tile i + 1 is computed.
//
// Of an element that is not finite, or rounds to infinity, the low part is NaN. A warp whose products of a tile show one in
// a query or key multiplies them again, with parts that keep infinities. Infinities and NaN in the values are cleared
// (irregular.cuh). A block that meets a finite value which rounds to infinity leaves its keys to `simple_rows`.
//
// Sources: Ootomo and Yokota, "Recovering single precision accuracy from Tensor Cores while surpassing the FP32 theoretical
// peak performance", arXiv 2203.03341; Dao, "FlashAttention-2", arXiv 2307.08691 (the loop, rows by warps); PTX ISA,
// "Matrix fragments for mma.m16n8k8"; rescaling only when a maximum grew: Zadouri et al., "FlashAttention-4".
// Defines: ELEMENT (FLOAT32), HEAD_DIM, VALUE_DIM, BLOCK_ROWS, BLOCK_KEYS, WARPS, SHARED_BYTES.
constexpr int THREADS = 32 * WARPS, ROW_TILES = 1, WARP_ROWS = 16;

#include "copy.cuh"
#include "irregular.cuh"
#include "totals.cuh"

constexpr int KEY_PITCH = HEAD_DIM + 16, VALUE_PITCH = VALUE_DIM + 4;

struct Shared {
    float queries[BLOCK_ROWS * KEY_PITCH];
    float keys[2][BLOCK_KEYS * KEY_PITCH];
    float values[2][BLOCK_KEYS * VALUE_PITCH];
};
static_assert(sizeof(Shared) == SHARED_BYTES, "the host computes the same size");
static_assert(ELEMENT == FLOAT32, "copied as it is");
static_assert(16 * WARPS == BLOCK_ROWS && BLOCK_KEYS == 16, "one unit of rows and keys");
static_assert(HEAD_DIM % 32 == 0 && VALUE_DIM % 32 == 0, "whole units, and rows that begin in the banks said above");

// The value column of a thread's accumulator n.
__device__ __forceinline__ int column_of(int n) { return n / 8 * 32 + threadIdx.x % 4 * 8 + n % 2 * 4 + n / 2 % 4; }

__device__ __forceinline__ float4 word_at(const float* from) { return *reinterpret_cast<const float4*>(from); }

// x = high + low: high is x rounded to the 11 significant bits of TF32, low what remains, of which mma takes as many.
struct Split {
    uint32 high, low;

    __device__ __forceinline__ Split() {}
    // If `careful`, high stays finite, so an infinity is in the low part. That is multiplied only by high parts, which have
    // the signs of their numbers. So a product is the infinity or NaN that it should be.
    __device__ __forceinline__ Split(float x, bool careful) {
        constexpr float LARGEST = 0x1.ffcp127f;
        high = __float_as_uint(careful ? fmaxf(-LARGEST, fminf(x, LARGEST)) : x) + 0x1000 & 0xffffe000;
        low = __float_as_uint(x - __uint_as_float(high));
    }
};

// This lane's part of the operands of one mma: rows g and g + 8 of index t, then both of index t + 4; or column g of each.
struct Left {
    Split at[4];
};
struct Right {
    Split at[2];
};

// Two steps of rows g and g + 8, whose elements of indices t and t + 4 are x, y in step 0 and z, w in step 1.
__device__ __forceinline__ void split_left(Left (&to)[2], float4 row, float4 row_8, bool careful = false) {
    to[0] = {Split(row.x, careful), Split(row_8.x, careful), Split(row.y, careful), Split(row_8.y, careful)};
    to[1] = {Split(row.z, careful), Split(row_8.z, careful), Split(row.w, careful), Split(row_8.w, careful)};
}
__device__ __forceinline__ void split_right(Right (&to)[2], float4 column, bool careful = false) {
    to[0] = {Split(column.x, careful), Split(column.y, careful)};
    to[1] = {Split(column.z, careful), Split(column.w, careful)};
}

// sum (16 x 8) += a (16 x 8) b (8 x 8), TF32
__device__ __forceinline__ void multiply(float (&sum)[4], uint32 a0, uint32 a1, uint32 a2, uint32 a3, uint32 b0, uint32 b1) {
    asm("mma.sync.aligned.m16n8k8.row.col.f32.tf32.tf32.f32 {%0,%1,%2,%3}, {%4,%5,%6,%7}, {%8,%9}, {%0,%1,%2,%3};"
        : "+f"(sum[0]), "+f"(sum[1]), "+f"(sum[2]), "+f"(sum[3])
        : "r"(a0), "r"(a1), "r"(a2), "r"(a3), "r"(b0), "r"(b1));
}

// Adds N units to the fragments from `sums` on: a (16 x 16) b (16 x 8), without low low, which is below the last bit. Product
// by product through all units: consecutive mma do not wait for one another, and the compiler keeps to that order.
template <int N>
__device__ __forceinline__ void add_units(float (*sums)[4], const Left (&a)[2], const Right (&b)[N][2]) {
    float units[N][4] = {};
#pragma unroll
    for (int product = 0; product < 6; ++product)
#pragma unroll
        for (int n = 0; n < N; ++n) {
            const Split(&l)[4] = a[product % 2].at, (&r)[2] = b[n][product % 2].at;
            if (product < 2) multiply(units[n], l[0].high, l[1].high, l[2].high, l[3].high, r[0].low, r[1].low);
            else if (product < 4) multiply(units[n], l[0].low, l[1].low, l[2].low, l[3].low, r[0].high, r[1].high);
            else multiply(units[n], l[0].high, l[1].high, l[2].high, l[3].high, r[0].high, r[1].high);
        }
#pragma unroll
    for (int n = 0; n < N; ++n)
        for (int e = 0; e < 4; ++e) sums[n][e] += units[n][e];
}

// S = Q K^T; pointers are to the words of this lane's row g of the warp, and of key g of the tile.
template <bool CAREFUL>
__device__ __forceinline__ void score_tile(Scores& scores, int dimensions, const float* queries, const float* keys) {
    scores = {};
#pragma unroll 1
    for (int k = 0; k < HEAD_DIM; k += 16) {
        if (k >= dimensions) break;  // the rest is zero
        Left a[2];
        Right b[SCORE_TILES][2];
        split_left(a, word_at(queries + k), word_at(queries + k + 8 * KEY_PITCH), CAREFUL);
#pragma unroll
        for (int n = 0; n < SCORE_TILES; ++n) split_right(b[n], word_at(keys + 8 * n * KEY_PITCH + k), CAREFUL);
        add_units(scores.at[0], a, b);
    }
}

// Whether a product of the warp is NaN. A query or key spoils a whole row or column, so a few products tell.
__device__ __forceinline__ bool has_nan(const Scores& scores) {
    const float sum = scores(0, 0) + scores(0, 1) + scores(0, 2) + scores(1, 3);
    return __any_sync(~0u, sum != sum);
}

// O += P V; the pointer is to this lane's columns of its first key of the tile.
__device__ __forceinline__ void add_values(Rows& rows, const Scores& weights, int columns, const float* values) {
    const float(&p)[4] = weights.at[0][0], (&q)[4] = weights.at[0][1];
    Left a[2];
    split_left(a, {p[0], p[1], q[0], q[1]}, {p[2], p[3], q[2], q[3]});
#pragma unroll
    for (int n = 0; n < VALUE_TILES; n += 4) {
        // Rarely so: the branch is to keep the compiler from reading ahead more than it has registers for.
        if (8 * n >= columns) break;
        const float* value = values + 8 * n;
        float4 v0 = word_at(value), v1 = word_at(value + VALUE_PITCH);
        float4 v8 = word_at(value + 8 * VALUE_PITCH), v9 = word_at(value + 9 * VALUE_PITCH);
        const float4 taken[4] = {
            {v0.x, v1.x, v8.x, v9.x}, {v0.y, v1.y, v8.y, v9.y}, {v0.z, v1.z, v8.z, v9.z}, {v0.w, v1.w, v8.w, v9.w}};
        Right b[4][2];
#pragma unroll
        for (int j = 0; j < 4; ++j) split_right(b[j], taken[j]);
        add_units(rows.acc.at[0] + n, a, b);
    }
}

// Whether a row of the block has finite weights, but a sum of values that is not finite; a barrier.
__device__ __forceinline__ bool has_spoiled_row(const Rows& rows) {
    bool spoiled = false;
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        float zero = 0;  // x * 0 is NaN for those
#pragma unroll
        for (int n = 0; n < 2 * VALUE_TILES; ++n) zero = fmaf(rows.acc(i, n), 0.0f, zero);
        spoiled |= isfinite(quad_sum(rows.sum[i])) && zero != zero;
    }
    return __syncthreads_or(spoiled);
}

// Clear the values that this thread has copied for the current tile of `walk`, if there is one, once they have arrived. Then
// a barrier.
__device__ __forceinline__ void await_tile(Shared& shared, int stage, const Call& call, const BlockView& view, const Walk<BLOCK_KEYS>& walk) {
    copies_arrived();
    if (!call.aligned) __syncthreads();  // other threads have copied them
    if (walk.more(call))
        clear_tile<BLOCK_KEYS, VALUE_DIM, VALUE_PITCH, THREADS, 4>(shared.values[stage], view, walk.token(call), threadIdx.x);
    __syncthreads();
}

// Ask for the current tile of `walk`.
__device__ __forceinline__ void fetch(Shared& shared, int stage, const Call& call, const Place& block, const Walk<BLOCK_KEYS>& walk) {
    const Piece& piece = call.pieces[walk.piece];
    const float* key = static_cast<const float*>(piece.keys) + element_of(call.key_strides, block, walk.offset);
    const float* value = static_cast<const float*>(piece.values) + element_of(call.value_strides, block, walk.offset);
    int count = walk.count(call);
    copy_rows<BLOCK_KEYS, HEAD_DIM, KEY_PITCH, THREADS>(
        shared.keys[stage], key, call.key_strides.token, count, call.head_dim, call.aligned);
    copy_rows<BLOCK_KEYS, VALUE_DIM, VALUE_PITCH, THREADS>(
        shared.values[stage], value, call.value_strides.token, count, call.value_dim, call.aligned);
    copies_issued();
}

extern "C" __global__ void __launch_bounds__(THREADS, 1) attend(const __grid_constant__ Call call) {
    extern __shared__ __align__(16) char memory[];
    Shared& shared = *reinterpret_cast<Shared*>(memory);
    const Place block = place_of<BLOCK_ROWS>(call);
    reset_cleared_keys();
    const BlockView& view = view_of_rows<THREADS>(call, block, BLOCK_ROWS);
    Walk<BLOCK_KEYS> walk(call, view);
    copy_queries<BLOCK_ROWS, HEAD_DIM, KEY_PITCH, THREADS>(shared.queries, call, block);
    if (walk.more(call)) fetch(shared, 0, call, block, walk);
    await_tile(shared, 0, call, view, walk);

    int g = threadIdx.x % 32 / 4, t = threadIdx.x % 4;
    const float* queries = shared.queries + row_of(threadIdx.x, 0) * KEY_PITCH + 4 * t;
    const float c = float(call.scale * LOG2E);
    Totals totals;
    Origins<ROWS> origins;
    Rows rows;
    const int span_tiles = int(call.span_keys / BLOCK_KEYS);
    int tile = 0, span = 0;  // tiles so far, and before the current span
    while (walk.more(call)) {
        for (; tile < span + span_tiles && walk.more(call); ++tile) {
            const int stage = tile % 2;
            const Walk<BLOCK_KEYS> here = walk;
            walk.step(call, view);
            if (walk.more(call)) fetch(shared, stage ^ 1, call, block, walk);
            Scores scores;
            const float* keys = shared.keys[stage] + g * KEY_PITCH + 4 * t;
            score_tile<false>(scores, call.head_dim, queries, keys);
            if (__builtin_expect(has_nan(scores), 0)) score_tile<true>(scores, call.head_dim, queries, keys);
            if (SCORED) score(scores, call, block, here.token(call));
            if (!here.full(call, view)) apply_mask(scores, call, block.row, here.token(call), here.count(call));
            float best[ROWS];
            raise_bases(scores, best, rows, totals, origins, c, 1);
            exponentiate<SPAN_BITS>(scores, rows, c);
            add_values(rows, scores, call.value_dim, shared.values[stage] + 2 * t * VALUE_PITCH + 4 * g);
            await_tile(shared, stage ^ 1, call, view, walk);
        }
        if (has_spoiled_row(rows)) return simple_rows<ELEMENT, float, BLOCK_ROWS, BLOCK_KEYS, THREADS>(call, block, view);
        if (walk.more(call)) close_span(rows, totals, span == 0), span = tile;
    }
    close_last_span(rows, totals, span == 0);
    end_and_restore<float, THREADS>(call, block, view, memory, [&](double* lse) {
        end_block<SPAN_BITS>(rows, origins, call, block, lse, [](int n) { return column_of(n); });
    });
}
