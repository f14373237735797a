// Attention in float32 on tensor cores, for vectors that are too long for `split.cu`; compute capability 8.0 and newer.
// Each operand is split into two TF32 parts, x = high + low. A product is then high * low + low * high + high * high,
// computed by mma.sync m16n8k8 with float32 accumulation.
//
// A block of BLOCK_ROWS rows walks over tiles of BLOCK_KEYS keys. A warp owns the same 16 rows throughout (quads.cuh).
//
//                 keys of the tile                            value columns
//   warp 0   +--------------------------+              +------------------------+
//   16 rows  |  S = Q K^T, registers    |  P = 2^(Sc-b)|  O += P V, registers   |
//   warp 1   +--------------------------+  ----------> +------------------------+
//     ...    |                          |  as A operand|                        |
//
// Both products are built from "units" of 16 rows x 8 columns, each summed over a depth of 16 in two mma steps. Tensor
// cores truncate where an ordinary addition rounds, so the errors of a long sum would all have the same sign. Therefore
// each unit starts from zero, takes its small products first, and an ordinary addition adds it to S or O.
//
// The order along the depth is free. It is chosen so that lanes read operands in words of 16 bytes, and need not
// exchange P. Let g = lane / 4 and t = lane % 4. In step s = 0, 1 of a unit, mma takes depths t and t + 4 from a lane:
//   Q K^T   These are dimensions 4 t + 2 s and 4 t + 2 s + 1 of 16. So both steps use one word of a query or key.
//   P V     These are keys 8 s + 2 t and 8 s + 2 t + 1 of 16, whose scores mma has left in this lane.
//           Column n of unit j is value column 4 n + j of 32. So the units j = 0 .. 3 use one word of a value.
//
// Shared memory holds Q, two K tiles and two V tiles, as float32. It serves 2 x 4 words at once, and the pitches put
// these into different banks. Q and K have a pitch of 16 modulo 32 elements. V has a pitch of 4 modulo 16, because the
// lanes read every second row of it.
//   SHARED_BYTES = 4 * ((BLOCK_ROWS + 2 BLOCK_KEYS) (HEAD_DIM + 16) + 2 BLOCK_KEYS (VALUE_DIM + 4))
//
// There is one barrier per tile. After it, tile i + 1 has arrived and all warps are done with tile i. Tile i + 2 is
// then copied into the buffer of tile i while tile i + 1 is computed.
//
// If an element is not finite, or its high part rounds to infinity, its products become NaN. A warp that finds NaN
// among the scores of a tile computes them again, with a split that preserves infinities. Infinities and NaN in the
// values are cleared (irregular.cuh). If a finite value rounds to infinity, the block falls back to `simple_rows`.
//
// Sources: Ootomo and Yokota, "Recovering single precision accuracy from Tensor Cores while surpassing the FP32
// theoretical peak performance", arXiv 2203.03341; Dao, "FlashAttention-2", arXiv 2307.08691 (the loop, rows by warps);
// PTX ISA, "Matrix fragments for mma.m16n8k8"; Zadouri et al., "FlashAttention-4" (rescaling only when a maximum has
// grown).
// Defines: ELEMENT (FLOAT32), HEAD_DIM, VALUE_DIM, BLOCK_ROWS, BLOCK_KEYS, WARPS, SHARED_BYTES.
constexpr int THREADS = 32 * WARPS;
constexpr int ROW_TILES = 1;
constexpr int WARP_ROWS = 16;

#include "copy.cuh"
#include "irregular.cuh"
#include "totals.cuh"

constexpr int KEY_PITCH = HEAD_DIM + 16;
constexpr int VALUE_PITCH = VALUE_DIM + 4;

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

__device__ __forceinline__ float4 shared_word(const float* from) { return *reinterpret_cast<const float4*>(from); }

// x = high + low, as the bits of two floats. `high` is x rounded to the 11 significant bits of TF32. `low` is the
// remainder, of which mma also reads 11 bits.
struct Split {
    uint32 high, low;

    __device__ __forceinline__ Split() {}
    // With `keep_infinities`, `high` is clamped to a finite number, so an infinity ends up in `low`. Low parts are
    // multiplied only by high parts, which have the signs of their numbers. So each product comes out as the infinity
    // or NaN that it should be.
    __device__ __forceinline__ Split(float x, bool keep_infinities) {
        constexpr float MAX_TF32 = 0x1.ffcp127f;
        const float clamped = keep_infinities ? fmaxf(-MAX_TF32, fminf(x, MAX_TF32)) : x;
        high = (__float_as_uint(clamped) + 0x1000) & 0xffffe000;  // round off the last 13 bits
        low = __float_as_uint(x - __uint_as_float(high));
    }
};

// A lane's elements of the A operand of one mma: rows g and g + 8 at depth t, then the same rows at depth t + 4.
struct OperandA {
    Split elements[4];
};
// A lane's elements of the B operand: column g at depths t and t + 4.
struct OperandB {
    Split elements[2];
};

// Split the lane's elements of rows g and g + 8 for both steps of a unit. Depths t and t + 4 are x and y in step 0, and
// z and w in step 1.
__device__ __forceinline__ void split_a(OperandA (&steps)[2], float4 row, float4 row_8, bool keep_infinities = false) {
    steps[0] = {Split(row.x, keep_infinities), Split(row_8.x, keep_infinities),
                Split(row.y, keep_infinities), Split(row_8.y, keep_infinities)};
    steps[1] = {Split(row.z, keep_infinities), Split(row_8.z, keep_infinities),
                Split(row.w, keep_infinities), Split(row_8.w, keep_infinities)};
}
// Split the lane's elements of column g in the same way.
__device__ __forceinline__ void split_b(OperandB (&steps)[2], float4 column, bool keep_infinities = false) {
    steps[0] = {Split(column.x, keep_infinities), Split(column.y, keep_infinities)};
    steps[1] = {Split(column.z, keep_infinities), Split(column.w, keep_infinities)};
}

// sum (16 x 8) += a (16 x 8) b (8 x 8), TF32
__device__ __forceinline__ void multiply(
    float (&sum)[4], uint32 a0, uint32 a1, uint32 a2, uint32 a3, uint32 b0, uint32 b1) {
    asm("mma.sync.aligned.m16n8k8.row.col.f32.tf32.tf32.f32 {%0,%1,%2,%3}, {%4,%5,%6,%7}, {%8,%9}, {%0,%1,%2,%3};"
        : "+f"(sum[0]), "+f"(sum[1]), "+f"(sum[2]), "+f"(sum[3])
        : "r"(a0), "r"(a1), "r"(a2), "r"(a3), "r"(b0), "r"(b1));
}

// sums[n] += a (16 x 16) b[n] (16 x 8), for N units. A unit takes six products: high * low, low * high and high * high,
// each in two steps. low * low is below the last bit, and is left out.
// The inner loop runs over the units, so consecutive mma do not wait for each other. The compiler keeps this order.
template <int N>
__device__ __forceinline__ void add_units(float (*sums)[4], const OperandA (&a)[2], const OperandB (&b)[N][2]) {
    float units[N][4] = {};
#pragma unroll
    for (int product = 0; product < 6; ++product)
#pragma unroll
        for (int n = 0; n < N; ++n) {
            const Split(&x)[4] = a[product % 2].elements;
            const Split(&y)[2] = b[n][product % 2].elements;
            if (product < 2) multiply(units[n], x[0].high, x[1].high, x[2].high, x[3].high, y[0].low, y[1].low);
            else if (product < 4) multiply(units[n], x[0].low, x[1].low, x[2].low, x[3].low, y[0].high, y[1].high);
            else multiply(units[n], x[0].high, x[1].high, x[2].high, x[3].high, y[0].high, y[1].high);
        }
#pragma unroll
    for (int n = 0; n < N; ++n)
        for (int e = 0; e < 4; ++e) sums[n][e] += units[n][e];
}

// S = Q K^T. `queries` points to this lane's first word in row g of the warp, and `keys` to that in key g of the tile.
template <bool KEEP_INFINITIES>
__device__ __forceinline__ void score_tile(Scores& scores, int head_dim, const float* queries, const float* keys) {
    scores = {};
#pragma unroll 1
    for (int k = 0; k < HEAD_DIM; k += 16) {
        if (k >= head_dim) break;  // the rest is padded with zeros
        OperandA a[2];
        OperandB b[SCORE_TILES][2];
        split_a(a, shared_word(queries + k), shared_word(queries + k + 8 * KEY_PITCH), KEEP_INFINITIES);
#pragma unroll
        for (int n = 0; n < SCORE_TILES; ++n) split_b(b[n], shared_word(keys + 8 * n * KEY_PITCH + k), KEEP_INFINITIES);
        add_units(scores.at[0], a, b);
    }
}

// Whether a query or key has made scores of the warp NaN. It affects a whole row or column of the tile, so it is enough
// to test scores that cover every row and every column.
__device__ __forceinline__ bool has_nan(const Scores& scores) {
    const float sum = scores(0, 0) + scores(0, 1) + scores(0, 2) + scores(1, 3);
    return __any_sync(~0u, sum != sum);
}

// O += P V. `values` points to this lane's first word in the value of key 2 t of the tile, where t = lane % 4. The lane
// has keys 2 t + 0, 1, 8 and 9, after which v0 to v9 are named.
__device__ __forceinline__ void add_values(Rows& rows, const Scores& weights, int value_dim, const float* values) {
    const float(&p0)[4] = weights.at[0][0];  // keys 0 .. 7
    const float(&p8)[4] = weights.at[0][1];  // keys 8 .. 15
    OperandA a[2];
    split_a(a, {p0[0], p0[1], p8[0], p8[1]}, {p0[2], p0[3], p8[2], p8[3]});  // rows g and g + 8
#pragma unroll
    for (int n = 0; n < VALUE_TILES; n += 4) {  // 4 units of 8 value columns at a time
        // The remaining columns are padding. This branch is rarely taken, but it keeps the compiler from loading
        // further ahead than it has registers for.
        if (8 * n >= value_dim) break;
        // Load four columns of the lane's four keys, and transpose them: each column goes to another unit.
        const float* value = values + 8 * n;
        float4 v0 = shared_word(value);
        float4 v1 = shared_word(value + VALUE_PITCH);
        float4 v8 = shared_word(value + 8 * VALUE_PITCH);
        float4 v9 = shared_word(value + 9 * VALUE_PITCH);
        const float4 columns[4] = {
            {v0.x, v1.x, v8.x, v9.x}, {v0.y, v1.y, v8.y, v9.y}, {v0.z, v1.z, v8.z, v9.z}, {v0.w, v1.w, v8.w, v9.w}};
        OperandB b[4][2];
#pragma unroll
        for (int j = 0; j < 4; ++j) split_b(b[j], columns[j]);
        add_units(rows.acc.at[0] + n, a, b);
    }
}

// Whether a row of the block has finite weights, but an accumulator that is not finite. This contains a barrier.
__device__ __forceinline__ bool has_overflowed_row(const Rows& rows) {
    bool overflowed = false;
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        float zero_or_nan = 0;  // x * 0 is NaN if x is not finite
#pragma unroll
        for (int n = 0; n < 2 * VALUE_TILES; ++n) zero_or_nan = fmaf(rows.acc(i, n), 0.0f, zero_or_nan);
        overflowed |= isfinite(quad_sum(rows.sum[i])) && zero_or_nan != zero_or_nan;
    }
    return __syncthreads_or(overflowed);
}

// Wait until the current tile of `walk`, if there is one, has arrived in `stage`. Each thread clears the infinities and
// NaN among the values that it has copied. This ends with a barrier.
__device__ __forceinline__ void await_tile(
    Shared& shared, int stage, const Call& call, const BlockView& view, const Walk<BLOCK_KEYS>& walk) {
    wait_for_copies();
    if (!call.aligned) __syncthreads();  // other threads have copied the values that this one clears
    if (walk.more(call))
        clear_tile<BLOCK_KEYS, VALUE_DIM, VALUE_PITCH, THREADS, 4>(
            shared.values[stage], view, walk.token(call), threadIdx.x);
    __syncthreads();
}

// Start to copy the current tile of `walk` to `stage` of shared memory.
__device__ __forceinline__ void fetch(
    Shared& shared, int stage, const Call& call, const Place& block, const Walk<BLOCK_KEYS>& walk) {
    const Piece& piece = call.pieces[walk.piece];
    const float* key = static_cast<const float*>(piece.keys) + key_element_of(call.key_strides, block, walk.offset);
    const float* value =
        static_cast<const float*>(piece.values) + key_element_of(call.value_strides, block, walk.offset);
    int count = walk.count(call);
    copy_rows<BLOCK_KEYS, HEAD_DIM, KEY_PITCH, THREADS>(
        shared.keys[stage], key, call.key_strides.token, count, call.head_dim, call.aligned);
    copy_rows<BLOCK_KEYS, VALUE_DIM, VALUE_PITCH, THREADS>(
        shared.values[stage], value, call.value_strides.token, count, call.value_dim, call.aligned);
    commit_copies();
}

extern "C" __global__ void __launch_bounds__(THREADS, 1) attend(const __grid_constant__ Call call) {
    extern __shared__ __align__(16) char memory[];
    Shared& shared = *reinterpret_cast<Shared*>(memory);
    const Place block = place_of<BLOCK_ROWS>(call);
    reset_cleared_keys();
    const BlockView& view = view_of_rows<THREADS>(call, block, BLOCK_ROWS);

    // Load the queries and the first tile.
    Walk<BLOCK_KEYS> walk(call, view);
    copy_queries<BLOCK_ROWS, HEAD_DIM, KEY_PITCH, THREADS>(shared.queries, call, block);
    if (walk.more(call)) fetch(shared, 0, call, block, walk);
    await_tile(shared, 0, call, view, walk);

    int g = threadIdx.x % 32 / 4;
    int t = threadIdx.x % 4;
    const float* queries = shared.queries + row_of(threadIdx.x, 0) * KEY_PITCH + 4 * t;
    const float c = float(call.scale * LOG2E);  // the factor from products to exponents of 2
    Totals totals;                              // the sums of the closed spans
    Origins<ROWS> origins;                      // subtracted from very large scores (origin.cuh)
    Rows rows;                                  // the sums of the current span
    const int span_tiles = int(call.span_keys / BLOCK_KEYS);
    int tile = 0;        // the number of tiles computed so far
    int span_start = 0;  // the first tile of the current span
    while (walk.more(call)) {  // each span
        for (; tile < span_start + span_tiles && walk.more(call); ++tile) {
            const int stage = tile % 2;
            const Walk<BLOCK_KEYS> current = walk;
            walk.step(call, view);
            if (walk.more(call)) fetch(shared, stage ^ 1, call, block, walk);
            Scores scores;
            const float* keys = shared.keys[stage] + g * KEY_PITCH + 4 * t;
            score_tile</*KEEP_INFINITIES=*/false>(scores, call.head_dim, queries, keys);
            if (__builtin_expect(has_nan(scores), 0))
                score_tile</*KEEP_INFINITIES=*/true>(scores, call.head_dim, queries, keys);
            if (SCORED) score(scores, call, block, current.token(call));
            if (!current.full(call, view))
                apply_mask(scores, call, block, current.token(call), current.count(call));
            float best[ROWS];
            // The online softmax: rescale the rows that have a new largest score, and turn the scores into weights.
            raise_bases(scores, best, rows, totals, origins, c, /*unit=*/1);
            exponentiate<SPAN_BITS>(scores, rows, c);
            add_values(rows, scores, call.value_dim, shared.values[stage] + 2 * t * VALUE_PITCH + 4 * g);
            await_tile(shared, stage ^ 1, call, view, walk);
        }
        // Start over with the simple kernel if a finite value was too large. No state has been written yet.
        if (has_overflowed_row(rows))
            return simple_rows<ELEMENT, float, BLOCK_ROWS, BLOCK_KEYS, THREADS>(call, block, view);
        if (walk.more(call)) {
            close_span(rows, totals, /*first=*/span_start == 0);
            span_start = tile;
        }
    }
    close_last_span(rows, totals, /*first=*/span_start == 0);
    // Store the rows, then add the cleared values to the rows that see them (irregular.cuh).
    end_and_restore<float, THREADS>(call, block, view, memory, [&](double* lse) {
        end_block<SPAN_BITS>(rows, origins, call, block, lse, [](int n) { return column_of(n); });
    });
}
