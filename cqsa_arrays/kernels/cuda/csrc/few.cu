// Attention in float16 and bfloat16 for a few rows against many keys, as fast as keys and values can be read.
//
// All warps have the same BLOCK_ROWS rows, and each warp has its own BLOCK_KEYS keys of a tile. Their sums are merged
// at the end. Keys and values bypass shared memory: a lane loads words of 16 bytes straight into the registers that the
// products read. That works because the coordinates of a dot product and the columns of the result may come in any
// order:
//
//   scores    Lane 4 g + t reads words t, t + 4, ... of key g, and the same words of the queries. A word holds the
//             coordinates 8 t .. 8 t + 7. It feeds two products, each at the depths 2 t, 2 t + 1, 2 t + 8 and 2 t + 9.
//   outputs   Lane 4 g + t reads word g of the values of keys 2 t, 2 t + 1, 2 t + 8 and 2 t + 9. Product j takes
//             element j of these words, so its column n is value column 8 n + j.
//
// The next keys are loaded while the weights of this tile are computed, and the next values while the next scores are.
// So half of a warp's keys and values are always in flight.
//
// Shared memory first holds the queries, with consecutive rows 64 bytes apart modulo 128. At the end it holds the sums
// of half of the warps:
//   SHARED_BYTES = max(2 BLOCK_ROWS (HEAD_DIM + 32), 16 WARPS (BLOCK_ROWS / 16) (2 VALUE_DIM + 16))
//
// Sources: PTX ISA, "Matrix fragments for mma.m16n8k16".
// Defines: ELEMENT (FLOAT16 or BFLOAT16), HEAD_DIM (a multiple of 32), VALUE_DIM (of 64), BLOCK_ROWS, BLOCK_KEYS,
// WARPS, BLOCKS (per multiprocessor), SHARED_BYTES.
constexpr int THREADS = 32 * WARPS;
constexpr int ROW_TILES = BLOCK_ROWS / 16;
constexpr int WARP_ROWS = 0;  // every warp starts at row 0 of the block (quads.cuh)

#include "copy.cuh"
#include "irregular.cuh"
#include "product.cuh"
#include "softmax.cuh"

constexpr int TILE_KEYS = WARPS * BLOCK_KEYS;
constexpr int QUERY_PITCH = HEAD_DIM + (HEAD_DIM % 64 ? 0 : 32);
// The number of words that a lane reads of one key, and of one value.
constexpr int KEY_WORDS = HEAD_DIM / 32;
constexpr int VALUE_WORDS = VALUE_DIM / 64;
static_assert(BLOCK_ROWS % 16 == 0 && HEAD_DIM % 32 == 0 && VALUE_DIM % 64 == 0, "whole fragments and words");

union Shared {
    uint16 queries[BLOCK_ROWS * QUERY_PITCH];
    float origins[WARPS][ROWS][32];
    Totals sums[WARPS / 2][32];
};
static_assert(sizeof(Shared) <= SHARED_BYTES, "the host reserves as much");

// A warp's share of the current tile in global memory. Only keys below `count` exist.
struct WarpTile {
    const uint16* keys;
    const uint16* values;
    int count;

    __device__ __forceinline__ WarpTile(const Call& call, const Place& block, const Walk<TILE_KEYS>& walk) {
        const Piece& piece = call.pieces[walk.piece];
        const int64 first = walk.offset + threadIdx.x / 32 * BLOCK_KEYS;
        keys = static_cast<const uint16*>(piece.keys) + key_element_of(call.key_strides, block, first);
        values = static_cast<const uint16*>(piece.values) + key_element_of(call.value_strides, block, first);
        count = int(piece.tokens - first);
    }
};

// A lane's words of the warp's keys. Missing keys and columns are zeros.
struct Keys {
    uint4 words[SCORE_TILES][KEY_WORDS];

    __device__ __forceinline__ void load(const Call& call, const WarpTile& tile) {
        const int lane = threadIdx.x % 32;
#pragma unroll
        for (int n = 0; n < SCORE_TILES; ++n)
#pragma unroll
            for (int word = 0; word < KEY_WORDS; ++word) {
                int key = n * 8 + lane / 4;
                int column = 8 * (lane % 4 + 4 * word);
                words[n][word] = load_word(
                    tile.keys + key * call.key_strides.token + column, key < tile.count && column < call.head_dim);
            }
    }
};

// A lane's words of the warp's values. Missing keys and columns are zeros.
struct Values {
    uint4 words[BLOCK_KEYS / 16][4][VALUE_WORDS];

    // The key that words[k][i] of a thread belongs to.
    __device__ __forceinline__ static int key_of(int thread, int k, int i) {
        return 16 * k + i / 2 * 8 + thread % 4 * 2 + i % 2;
    }

    __device__ __forceinline__ void load(const Call& call, const WarpTile& tile) {
        const int lane = threadIdx.x % 32;
#pragma unroll
        for (int k = 0; k < BLOCK_KEYS / 16; ++k)
#pragma unroll
            for (int i = 0; i < 4; ++i)
#pragma unroll
                for (int word = 0; word < VALUE_WORDS; ++word) {
                    int key = key_of(lane, k, i);
                    int column = 64 * word + 8 * (lane / 4);
                    words[k][i][word] = load_word(
                        tile.values + key * call.value_strides.token + column,
                        key < tile.count && column < call.value_dim);
                }
    }

    // Replace infinities and NaN by 0 (irregular.cuh). The warp's first key is `first_token`.
    __device__ __forceinline__ void clear_irregular(const BlockView& view, int64 first_token) {
        clear_registers<BLOCK_KEYS>(view, first_token, [&](auto visit) {
#pragma unroll
            for (int k = 0; k < BLOCK_KEYS / 16; ++k)
                for (int i = 0; i < 4; ++i)
                    for (int word = 0; word < VALUE_WORDS; ++word) visit(words[k][i][word], key_of(thread_now(), k, i));
        });
    }
};

// S = Q K^T for the warp's keys.
__device__ __forceinline__ void score_keys(Scores& scores, const uint16* queries, const Keys& keys) {
    const int lane = threadIdx.x % 32;
    scores = {};
#pragma unroll
    for (int word = 0; word < KEY_WORDS; ++word)
#pragma unroll
        for (int t = 0; t < ROW_TILES; ++t) {
            const uint16* query = queries + (16 * t + lane / 4) * QUERY_PITCH + 8 * (lane % 4 + 4 * word);
            const uint4 row = *reinterpret_cast<const uint4*>(query);
            const uint4 row_8 = *reinterpret_cast<const uint4*>(query + 8 * QUERY_PITCH);
#pragma unroll
            for (int n = 0; n < SCORE_TILES; ++n) {
                const uint4& key = keys.words[n][word];
                multiply(scores.at[t][n], {row.x, row_8.x, row.y, row_8.y}, key.x, key.y);
                multiply(scores.at[t][n], {row.z, row_8.z, row.w, row_8.w}, key.z, key.w);
            }
        }
}

// Pack the low halves of two registers into one, or their high halves.
__device__ __forceinline__ uint32 pack_halves(uint32 first, uint32 second, bool high) {
    return __byte_perm(first, second, high ? 0x7632 : 0x5410);
}

// O += P V for the warp's keys. The B operand of product j is element j of the lane's four keys.
__device__ __forceinline__ void add_values(Rows& rows, const Weights& weights, const Values& values) {
#pragma unroll
    for (int k = 0; k < BLOCK_KEYS / 16; ++k)
#pragma unroll
        for (int word = 0; word < VALUE_WORDS; ++word) {
            auto& by_key = values.words[k];
#pragma unroll
            for (int j = 0; j < 8; ++j) {
                // The register of a word that holds element j and its neighbour.
                auto pair = [&](const uint4& bits) {
                    return j < 2 ? bits.x : j < 4 ? bits.y : j < 6 ? bits.z : bits.w;
                };
                uint32 b0 = pack_halves(pair(by_key[0][word]), pair(by_key[1][word]), j % 2);
                uint32 b1 = pack_halves(pair(by_key[2][word]), pair(by_key[3][word]), j % 2);
#pragma unroll
                for (int t = 0; t < ROW_TILES; ++t) multiply(rows.acc.at[t][word * 8 + j], weights.at[k][t], b0, b1);
            }
        }
}

// Give each row the same origin (origin.cuh) in all warps: the highest that any of them has. This takes one barrier if
// all origins are 0, and two otherwise.
__device__ __forceinline__ void share_origins(Rows& rows, Origins<ROWS>& origins, Shared& shared, float c) {
    if (!__syncthreads_or(rows.shifted)) return;
    const int lane = threadIdx.x % 32;
#pragma unroll
    for (int i = 0; i < ROWS; ++i) shared.origins[threadIdx.x / 32][i][lane] = origins.at[i];
    __syncthreads();
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        float origin = origins.at[i];
        for (int warp = 0; warp < WARPS; ++warp) origin = fmaxf(origin, shared.origins[warp][i][lane]);
        rows.base[i] = lowered_base(rows.base[i], origin - origins.at[i], c);
        origins.at[i] = origin;
    }
}

// Merge the sums of all warps into warp 0. In each round, the upper half of the remaining warps passes its sums to the
// lower half.
__device__ __forceinline__ void join_warps(Rows& rows, Shared& shared) {
    const int warp = threadIdx.x / 32;
    const int lane = threadIdx.x % 32;
#pragma unroll 1
    for (int half = WARPS / 2; half; half /= 2) {
        __syncthreads();
        if (warp >= half && warp < 2 * half)
#pragma unroll
            for (int i = 0; i < ROWS; ++i) save_totals(shared.sums[warp - half][lane], rows, i);
        __syncthreads();
        if (warp < half)
#pragma unroll
            for (int i = 0; i < ROWS; ++i) add_totals(rows, shared.sums[warp][lane], i);
    }
}

extern "C" __global__ void __launch_bounds__(THREADS, BLOCKS) attend(const __grid_constant__ Call call) {
    extern __shared__ __align__(16) char memory[];
    Shared& shared = *reinterpret_cast<Shared*>(memory);
    const Place block = place_of<BLOCK_ROWS>(call);
    reset_cleared_keys();
    const BlockView& view = view_of_rows<THREADS>(call, block, BLOCK_ROWS);
    const float c = float(call.scale * LOG2E);  // the factor from products to exponents of 2

    // Load the first tile and the queries.
    Walk<TILE_KEYS> walk(call, view);
    Keys keys;
    Values values;
    if (walk.more(call)) {
        keys.load(call, WarpTile(call, block, walk));
        values.load(call, WarpTile(call, block, walk));
    }
    copy_queries<BLOCK_ROWS, HEAD_DIM, QUERY_PITCH, THREADS>(shared.queries, call, block);
    wait_for_copies();
    __syncthreads();

    int span_keys = 0;  // this warp's keys in the current span
    bool first_span = true;
    Totals totals;          // the sums of the closed spans
    Origins<ROWS> origins;  // subtracted from very large scores (origin.cuh)
    Rows rows;              // the sums of the current span
    while (walk.more(call)) {
        Scores scores;
        Weights weights;
        score_keys(scores, shared.queries, keys);
        const int64 token = walk.token(call) + threadIdx.x / 32 * BLOCK_KEYS;
        const int count = walk.count(call) - threadIdx.x / 32 * BLOCK_KEYS;
        const bool full = walk.full(call, view);  // whether every row sees every key of the tile
        walk.step(call, view);  // from here on, `walk` is at the next tile
        span_keys += BLOCK_KEYS;
        const bool more = walk.more(call);
        if (more) keys.load(call, WarpTile(call, block, walk));
        if (SCORED) score(scores, call, block, token);  // the score hook (score.cuh)
        if (!full) {
            values.clear_irregular(view, token);  // a weight of 0 would not hide an infinity or NaN
            apply_mask(scores, call, block, token, count);
        }
        update_softmax(scores, rows, totals, origins, c, [&](const float(&alpha)[ROWS]) { rescale(rows, alpha); });
        pack(weights, scores);
        add_values(rows, weights, values);
        if (more) values.load(call, WarpTile(call, block, walk));
        if (more && span_keys >= call.span_keys) {
            close_span(rows, totals, first_span, /*last=*/false);
            first_span = false;
            span_keys = 0;
        }
    }
    close_span(rows, totals, first_span, /*last=*/true);

    // Merge the sums of all warps into warp 0. Their bases are comparable only with the same origins.
    share_origins(rows, origins, shared, c);
    join_warps(rows, shared);
    // The value column of a thread's accumulator n; see "outputs" at the top of this file.
    auto column = [](int n) { return n / 16 * 64 + (threadIdx.x % 4 * 2 + n % 2) * 8 + n / 2 % 8; };
    // Warp 0 stores the rows. Then all warps add the cleared values to the rows that see them (irregular.cuh).
    end_and_restore<float, THREADS>(call, block, view, memory, [&](double* lse) {
        if (threadIdx.x < 32) end_block(rows, origins, call, block, lse, column);
    });
}
