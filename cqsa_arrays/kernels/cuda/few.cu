// attend, float16 and bfloat16, a few rows against many keys: at the rate at which keys and values can be read.
//
// All warps have the same BLOCK_ROWS rows, and each its own BLOCK_KEYS keys of a tile; at the end their sums are merged.
// Keys and values go from memory to the registers that the products read, 16 bytes at a time, and never to shared memory.
// That works because neither the coordinates of a dot product nor the columns of the result need to be in order:
//
//   scores    lane 4 g + t reads the words t, t + 4, ... of key g: coordinates 8 t .. 8 t + 7 of both operands are what the
//             products take for coordinates 2 t, 2 t + 1, 2 t + 8, 2 t + 9 of two steps
//   outputs   lane 4 g + t reads word g of the keys 2 t, 2 t + 1, 2 t + 8, 2 t + 9: column n of product j is column 8 n + j
//
// Keys are read while the weights of the tile before are computed, values during the next products: half of what a warp has
// in registers is always on its way.
//
// Shared memory: queries, whose rows 0 and 1 lie 64 bytes apart modulo 128; later half of the warps' sums:
//   SHARED_BYTES = max(2 BLOCK_ROWS (HEAD_DIM + 32), 16 WARPS (BLOCK_ROWS / 16) (2 VALUE_DIM + 16))
//
// Sources: PTX ISA, "Matrix fragments for mma.m16n8k16".
// Defines: ELEMENT (FLOAT16 or BFLOAT16), HEAD_DIM (a multiple of 32), VALUE_DIM (of 64), BLOCK_ROWS, BLOCK_KEYS, WARPS,
// BLOCKS (a multiprocessor), SHARED_BYTES.
constexpr int THREADS = 32 * WARPS, ROW_TILES = BLOCK_ROWS / 16, WARP_ROWS = 0;

#include "copy.cuh"
#include "irregular.cuh"
#include "product.cuh"
#include "softmax.cuh"

constexpr int TILE_KEYS = WARPS * BLOCK_KEYS, QUERY_PITCH = HEAD_DIM + (HEAD_DIM % 64 ? 0 : 32);
constexpr int KEY_WORDS = HEAD_DIM / 32, VALUE_WORDS = VALUE_DIM / 64;  // that a lane reads of a vector

union Shared {
    uint16 queries[BLOCK_ROWS * QUERY_PITCH];
    float origins[WARPS][ROWS][32];
    Totals sums[WARPS / 2][32];
};
static_assert(sizeof(Shared) <= SHARED_BYTES, "the host reserves as much");

// Where a warp's keys of the current tile are, and how many of them exist.
struct Part {
    const uint16 *keys, *values;
    int count;

    __device__ __forceinline__ Part(const Call& call, const Place& block, const Walk<TILE_KEYS>& walk) {
        const Piece& piece = call.pieces[walk.piece];
        const int64 first = walk.offset + threadIdx.x / 32 * BLOCK_KEYS;
        keys = static_cast<const uint16*>(piece.keys) + element_of(call.key_strides, block, first);
        values = static_cast<const uint16*>(piece.values) + element_of(call.value_strides, block, first);
        count = int(piece.tokens - first);
    }
};

struct Keys {
    uint4 at[SCORE_TILES][KEY_WORDS];

    __device__ __forceinline__ void load(const Call& call, const Part& part) {
        const int lane = threadIdx.x % 32;
#pragma unroll
        for (int n = 0; n < SCORE_TILES; ++n)
#pragma unroll
            for (int word = 0; word < KEY_WORDS; ++word) {
                int key = n * 8 + lane / 4, column = 8 * (lane % 4 + 4 * word);
                at[n][word] = word_at(part.keys + key * call.key_strides.token + column, key < part.count && column < call.head_dim);
            }
    }
};

struct Values {
    uint4 at[BLOCK_KEYS / 16][4][VALUE_WORDS];

    __device__ __forceinline__ static int key_of(int thread, int k, int i) { return 16 * k + i / 2 * 8 + thread % 4 * 2 + i % 2; }

    __device__ __forceinline__ void load(const Call& call, const Part& part) {
        const int lane = threadIdx.x % 32;
#pragma unroll
        for (int k = 0; k < BLOCK_KEYS / 16; ++k)
#pragma unroll
            for (int i = 0; i < 4; ++i)
#pragma unroll
                for (int word = 0; word < VALUE_WORDS; ++word) {
                    int key = key_of(lane, k, i), column = 64 * word + 8 * (lane / 4);
                    at[k][i][word] = word_at(
                        part.values + key * call.value_strides.token + column, key < part.count && column < call.value_dim);
                }
    }
    // Clear infinities and NaN; the first key is the token `first`.
    __device__ __forceinline__ void clear(const BlockView& view, int64 first) {
        clear_registers<BLOCK_KEYS>(view, first, [&](auto visit) {
#pragma unroll
            for (int k = 0; k < BLOCK_KEYS / 16; ++k)
                for (int i = 0; i < 4; ++i)
                    for (int word = 0; word < VALUE_WORDS; ++word) visit(at[k][i][word], key_of(thread_now(), k, i));
        });
    }
};

__device__ __forceinline__ void score_keys(Scores& scores, const uint16* queries, const Keys& keys) {
    const int lane = threadIdx.x % 32;
    scores = {};
#pragma unroll
    for (int word = 0; word < KEY_WORDS; ++word)
#pragma unroll
        for (int t = 0; t < ROW_TILES; ++t) {
            const uint16* query = queries + (16 * t + lane / 4) * QUERY_PITCH + 8 * (lane % 4 + 4 * word);
            const uint4 above = *reinterpret_cast<const uint4*>(query);
            const uint4 below = *reinterpret_cast<const uint4*>(query + 8 * QUERY_PITCH);
#pragma unroll
            for (int n = 0; n < SCORE_TILES; ++n) {
                const uint4& key = keys.at[n][word];
                multiply(scores.at[t][n], {above.x, below.x, above.y, below.y}, key.x, key.y);
                multiply(scores.at[t][n], {above.z, below.z, above.w, below.w}, key.z, key.w);
            }
        }
}

// The low or the high halves of two words.
__device__ __forceinline__ uint32 halves(uint32 first, uint32 second, bool high) {
    return __byte_perm(first, second, high ? 0x7632 : 0x5410);
}

__device__ __forceinline__ void add_values(Rows& rows, const Weights& weights, const Values& values) {
#pragma unroll
    for (int k = 0; k < BLOCK_KEYS / 16; ++k)
#pragma unroll
        for (int word = 0; word < VALUE_WORDS; ++word) {
            auto& at = values.at[k];
#pragma unroll
            for (int j = 0; j < 8; ++j) {
                auto pair = [&](const uint4& four) { return j < 2 ? four.x : j < 4 ? four.y : j < 6 ? four.z : four.w; };
                uint32 near = halves(pair(at[0][word]), pair(at[1][word]), j % 2);
                uint32 far = halves(pair(at[2][word]), pair(at[3][word]), j % 2);
#pragma unroll
                for (int t = 0; t < ROW_TILES; ++t) multiply(rows.acc.at[t][word * 8 + j], weights.at[k][t], near, far);
            }
        }
}

// All warps go over to the highest origin that any of them has for a row. Two barriers, where an origin is not 0.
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
        rows.base[i] = lowered(rows.base[i], origin - origins.at[i], c), origins.at[i] = origin;
    }
}

// The first warp gets the sums of all: the upper half of those left hands its own to the lower half.
__device__ __forceinline__ void join_warps(Rows& rows, Shared& shared) {
    const int warp = threadIdx.x / 32, lane = threadIdx.x % 32;
#pragma unroll 1
    for (int half = WARPS / 2; half; half /= 2) {
        __syncthreads();
        if (warp >= half && warp < 2 * half)
#pragma unroll
            for (int i = 0; i < ROWS; ++i) keep_row(shared.sums[warp - half][lane], rows, i);
        __syncthreads();
        if (warp < half)
#pragma unroll
            for (int i = 0; i < ROWS; ++i) join_row(rows, shared.sums[warp][lane], i);
    }
}

extern "C" __global__ void __launch_bounds__(THREADS, BLOCKS) attend(const __grid_constant__ Call call) {
    extern __shared__ __align__(16) char memory[];
    Shared& shared = *reinterpret_cast<Shared*>(memory);
    const Place block = place_of<BLOCK_ROWS>(call);
    reset_cleared_keys();
    const BlockView& view = view_of_rows<THREADS>(call, block, BLOCK_ROWS);
    const float c = float(call.scale * LOG2E);
    Walk<TILE_KEYS> walk(call, view);
    Keys keys;
    Values values;
    if (walk.more(call)) keys.load(call, Part(call, block, walk)), values.load(call, Part(call, block, walk));
    copy_queries<BLOCK_ROWS, HEAD_DIM, QUERY_PITCH, THREADS>(shared.queries, call, block);
    copies_arrived();
    __syncthreads();
    int span_keys = 0;
    bool first = true;
    Totals totals;
    Origins<ROWS> origins;
    Rows rows;
    while (walk.more(call)) {
        Scores scores;
        Weights weights;
        score_keys(scores, shared.queries, keys);
        const int64 token = walk.token(call) + threadIdx.x / 32 * BLOCK_KEYS;
        const int count = walk.count(call) - threadIdx.x / 32 * BLOCK_KEYS;
        const bool full = walk.full(call, view);
        walk.step(call, view), span_keys += BLOCK_KEYS;
        const bool more = walk.more(call);
        if (more) keys.load(call, Part(call, block, walk));
        if (SCORED) score(scores, call, block, token);
        if (!full) {
            values.clear(view, token);
            apply_mask(scores, call, block.row, token, count);
        }
        update_softmax(scores, rows, totals, origins, c, [&](const float(&alpha)[ROWS]) { rescale(rows, alpha); });
        pack(weights, scores);
        add_values(rows, weights, values);
        if (more) values.load(call, Part(call, block, walk));
        if (more && span_keys >= call.span_keys) close_span(rows, totals, first, false), first = false, span_keys = 0;
    }
    close_span(rows, totals, first, true);
    share_origins(rows, origins, shared, c);
    join_warps(rows, shared);
    auto column = [](int n) { return n / 16 * 64 + (threadIdx.x % 4 * 2 + n % 2) * 8 + n / 2 % 8; };
    end_and_restore<float, THREADS>(call, block, view, memory, [&](double* lse) {
        if (threadIdx.x < 32) end_block(rows, origins, call, block, lse, column);
    });
}
