// The shared memory of half.cu, its copies, the turns of its groups, and its walk over the keys.
//
// Sources: PTX ISA, "Matrix fragments for mma.m16n8k16", "ldmatrix" and "bar". Defines as in half.cu.
#pragma once
constexpr int THREADS = 32 * WARPS;
constexpr int ROW_TILES = BLOCK_ROWS / (16 * WARPS);
constexpr int WARP_ROWS = 16 * ROW_TILES;

#include "copy.cuh"
#include "irregular.cuh"
#include "product.cuh"
#include "softmax.cuh"

constexpr int KEY_PITCH = HEAD_DIM + 8;
constexpr int VALUE_PITCH = VALUE_DIM + 8;
// The warps of a group multiply at the same time. Two groups take turns, and the first one also copies.
constexpr int GROUPS = WARPS / 4;
constexpr int GROUP_THREADS = THREADS / GROUPS;

struct Shared {
    uint16 queries[BLOCK_ROWS * KEY_PITCH];
    uint16 keys[2][BLOCK_KEYS * KEY_PITCH];
    uint16 values[3][BLOCK_KEYS * VALUE_PITCH];
};
// The bytes of one slot.
constexpr uint32 KEY_TILE_BYTES = sizeof(Shared::keys) / 2;
constexpr uint32 VALUE_TILE_BYTES = sizeof(Shared::values) / 3;
static_assert(sizeof(Shared) == SHARED_BYTES, "the host computes the same size");
static_assert(GROUPS == 1 || GROUPS == 2, "two groups take turns");
static_assert(ROW_TILES * 16 * WARPS == BLOCK_ROWS && BLOCK_KEYS % 16 == 0, "whole fragments");

// One thread's share in copying consecutive complete tiles, whose rows have WIDTH columns, to shared memory.
// LANES threads share a row, and the group copies PASS_ROWS rows in each pass.
template <int WIDTH, int PITCH>
struct Stream {
    static constexpr int WORDS = WIDTH / 8;       // of 16 bytes, in a row
    static constexpr int LANES = WORDS & -WORDS;  // the largest power of 2 that divides WORDS
    static constexpr int PASS_ROWS = GROUP_THREADS / LANES;
    static constexpr int PASSES = (BLOCK_KEYS + PASS_ROWS - 1) / PASS_ROWS;
    const uint16* from;  // this thread's first word in the next tile
    uint32 to;           // where that word goes in the first slot

    __device__ static int column() { return threadIdx.x % LANES * 8; }

    // Whether this thread has a row in that pass. The last pass may have fewer rows.
    __device__ static bool has_row(int pass) {
        return (pass + 1) * PASS_ROWS <= BLOCK_KEYS || pass * PASS_ROWS + threadIdx.x / LANES < BLOCK_KEYS;
    }

    __device__ __forceinline__ explicit Stream(const uint16* slots) {
        to = shared_address(slots) + 2 * (threadIdx.x / LANES * PITCH + column());
    }

    // Make `tile` the next tile.
    __device__ void start(const uint16* tile, int64 stride) {
        int thread = thread_now();
        from = tile + thread / LANES * stride + thread % LANES * 8;
    }

    // Start to copy part `part` of `parts` of the next tile, to the slot at byte offset `slot`. The last part advances
    // the stream. Columns from `columns` on become zero. Does nothing if `enabled` is 0.
    __device__ __forceinline__ void copy_part(
        uint32 slot, int64 stride, int columns, int part, int parts, int enabled) {
#pragma unroll
        for (int pass = 0; pass < PASSES; ++pass) {
            if (pass * parts / PASSES != part || !has_row(pass)) continue;
#pragma unroll
            for (int j = 0; j < WORDS; j += LANES)
                asm volatile("{ .reg .pred p; setp.ne.b32 p, %3, 0; @p cp.async.cg.shared.global [%0], [%1], 16, %2; }"
                             :
                             : "r"(slot + to + 2 * (pass * PASS_ROWS * PITCH + j * 8)),
                               "l"(from + pass * PASS_ROWS * stride + j * 8),
                               "r"(column() + j * 8 < columns ? 16 : 0),
                               "r"(enabled));
        }
        if (part == parts - 1 && enabled) from += BLOCK_KEYS * stride;
    }
};

// The streams of keys and values.
struct Streams {
    Stream<HEAD_DIM, KEY_PITCH> keys;
    Stream<VALUE_DIM, VALUE_PITCH> values;

    __device__ __forceinline__ explicit Streams(const Shared& shared)
        : keys(shared.keys[0]), values(shared.values[0]) {}

    __device__ __forceinline__ void copy_part(
        const Call& call, uint32 key_slot, uint32 value_slot, int part, int parts, int enabled) {
        keys.copy_part(key_slot, call.key_strides.token, call.head_dim, part, parts, enabled);
        values.copy_part(value_slot, call.value_strides.token, call.value_dim, part, parts, enabled);
    }
};

// Wait for this thread's copies, and then until the other group passes the turn. With one group, this is a barrier of
// the block.
__device__ __forceinline__ void wait_for_turn(int group) {
    wait_for_copies();
    if (GROUPS == 1) {
        __syncthreads();
    } else {
        asm volatile("bar.sync %0, %1;" ::"r"(group + 1), "n"(THREADS) : "memory");
    }
}

// Pass the turn from `group` to the other group.
__device__ __forceinline__ void pass_turn(int group) {
    if (GROUPS == 2) asm volatile("bar.arrive %0, %1;" ::"r"(2 - group), "n"(THREADS) : "memory");
}

// Consecutive tiles of one piece and one span, which the main loop processes without a pause. An incomplete tile, or a
// tile of unaligned vectors, is a stretch by itself. The loop counts down: it identifies a tile by `remaining`, the
// number of tiles after it in the stretch.
struct Stretch {
    int piece;
    int offset;  // of the first tile in the piece
    int tiles;
    int tile_keys;  // BLOCK_KEYS, unless the tile is incomplete
    // Tiles with  unmasked_low <= remaining < unmasked_high  lie in the interval of every row.
    int unmasked_low, unmasked_high;
};

// The first token of the tile that has `remaining` tiles after it.
__device__ __forceinline__ int64 token_of(const Call& call, const Stretch& stretch, int remaining) {
    return call.pieces[stretch.piece].start + stretch.offset + (stretch.tiles - 1 - remaining) * BLOCK_KEYS;
}

// Whether some row does not see every key of the tile that has `remaining` tiles after it.
__device__ __forceinline__ bool needs_mask(const Stretch& stretch, int remaining) {
    return remaining < stretch.unmasked_low || remaining >= stretch.unmasked_high ||
           !is_shown_whole<BLOCK_KEYS>(stretch.piece, stretch.offset + (stretch.tiles - 1 - remaining) * BLOCK_KEYS);
}

// How far a block has come through its keys. It is kept in shared memory, because few tiles need it.
struct Progress {
    Place block;
    Walk<BLOCK_KEYS> walk;  // the first tile after the current stretch
    Stretch stretch;
    int keys_in_span;
    bool span_done;  // the current stretch is the last of its span
    bool all_done;   // the current stretch is the last of the block

    // Return the stretch that begins at the walk's tile, and advance the walk past it. It is as long as possible within
    // the block's view, the complete tiles of the piece, and the span.
    __device__ __forceinline__ Stretch next_stretch(const Call& call, const BlockView& view) {
        const Piece& piece = call.pieces[walk.piece];
        Stretch stretch = {walk.piece, walk.offset, /*tiles=*/1, /*tile_keys=*/walk.count(call), 0, 0};
        int end = int(min64(walk.end, piece.tokens));  // where the block's view ends in the piece
        // The main loop copies only complete tiles of aligned vectors. Any other tile is a stretch by itself.
        if (call.aligned && stretch.tile_keys == BLOCK_KEYS) {
            int visible_tiles = (end - walk.offset + BLOCK_KEYS - 1) / BLOCK_KEYS;
            int complete_tiles = int(piece.tokens - walk.offset) / BLOCK_KEYS;
            stretch.tiles = min(min(visible_tiles, complete_tiles), int(call.span_keys - keys_in_span) / BLOCK_KEYS);
        }
#ifdef SELECTS  // end the stretch before the first tile that the mask hides
#pragma unroll 1
        for (int tile = 1; tile < stretch.tiles; ++tile) {
            const int offset = walk.offset + tile * BLOCK_KEYS;
            if (next_shown_tile<BLOCK_KEYS>(walk.piece, offset, offset + BLOCK_KEYS) != offset) stretch.tiles = tile;
        }
#endif
        // Every row sees the keys of `view.inner`, so complete tiles inside it need no mask. Find their range, counted
        // from the start of the stretch.
        int64 unmasked_begin = (view.inner.low - piece.start - walk.offset + BLOCK_KEYS - 1) / BLOCK_KEYS;
        int64 unmasked_end = (view.inner.high - piece.start - walk.offset) / BLOCK_KEYS;
        if (view.inner.low - piece.start - walk.offset < 0) unmasked_begin = 0;
        if (view.inner.high - piece.start - walk.offset < 0) unmasked_end = 0;
        if (stretch.tile_keys < BLOCK_KEYS) unmasked_end = 0;
        int clamped_begin = int(min64(unmasked_begin, stretch.tiles));
        int clamped_end = int(min64(unmasked_end, stretch.tiles));
        // The main loop counts down, so count the range from the end of the stretch.
        stretch.unmasked_low = stretch.tiles - clamped_end;
        stretch.unmasked_high = stretch.tiles - clamped_begin;

        keys_in_span += stretch.tiles * BLOCK_KEYS;
        walk.offset += (stretch.tiles - 1) * BLOCK_KEYS;  // to the last tile of the stretch
        walk.step(call, view);
        all_done = !walk.more(call);
        span_done = all_done || keys_in_span >= call.span_keys;
        return stretch;
    }
};
