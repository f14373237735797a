// Fragments and tiles of the kernel for 16-bit elements: what a warp loads, multiplies and copies.
//
// Sources: PTX ISA, "Matrix fragments for mma.m16n8k16", "ldmatrix" and "bar". Defines as in half.cu.
#pragma once
constexpr int THREADS = 32 * WARPS, ROW_TILES = BLOCK_ROWS / (16 * WARPS), WARP_ROWS = 16 * ROW_TILES;

#include "copy.cuh"
#include "irregular.cuh"
#include "product.cuh"
#include "softmax.cuh"

constexpr int KEY_PITCH = HEAD_DIM + 8, VALUE_PITCH = VALUE_DIM + 8;
// Warps that multiply at the same time; two groups of them take turns. The first one copies.
constexpr int GROUPS = WARPS / 4, GROUP_THREADS = THREADS / GROUPS;

struct Shared {
    uint16 queries[BLOCK_ROWS * KEY_PITCH];
    uint16 keys[2][BLOCK_KEYS * KEY_PITCH];
    uint16 values[3][BLOCK_KEYS * VALUE_PITCH];
};
constexpr uint32 KEY_TILE = sizeof(Shared::keys) / 2, VALUE_TILE = sizeof(Shared::values) / 3;
static_assert(sizeof(Shared) == SHARED_BYTES, "the host computes the same size");
static_assert(GROUPS == 1 || GROUPS == 2, "two groups take turns");
static_assert(ROW_TILES * 16 * WARPS == BLOCK_ROWS && BLOCK_KEYS % 16 == 0, "whole fragments");

// This thread's part in copying whole tiles of rows of WIDTH columns.
template <int WIDTH, int PITCH>
struct Stream {
    static constexpr int WORDS = WIDTH / 8, LANES = WORDS & -WORDS, PASS = GROUP_THREADS / LANES;
    static constexpr int PASSES = (BLOCK_KEYS + PASS - 1) / PASS;
    const uint16* from;  // of the next tile
    uint32 to;           // in the first tile's memory

    __device__ static int column() { return threadIdx.x % LANES * 8; }
    // Whether this thread copies a row of that pass: the last may have fewer.
    __device__ static bool takes_part(int pass) {
        return (pass + 1) * PASS <= BLOCK_KEYS || pass * PASS + threadIdx.x / LANES < BLOCK_KEYS;
    }
    __device__ __forceinline__ explicit Stream(const uint16* tiles) {
        to = shared_address(tiles) + 2 * (threadIdx.x / LANES * PITCH + column());
    }
    __device__ void start(const uint16* tile, int64 stride) {
        int thread = thread_now();
        from = tile + thread / LANES * stride + thread % LANES * 8;
    }
    // Part `part` of `parts` of the next tile, to `memory` bytes behind the first; nothing where `wanted` is 0.
    __device__ __forceinline__ void copy_part(uint32 memory, int64 stride, int columns, int part, int parts, int wanted) {
#pragma unroll
        for (int pass = 0; pass < PASSES; ++pass) {
            if (pass * parts / PASSES != part || !takes_part(pass)) continue;
#pragma unroll
            for (int j = 0; j < WORDS; j += LANES)
                asm volatile("{ .reg .pred p; setp.ne.b32 p, %3, 0; @p cp.async.cg.shared.global [%0], [%1], 16, %2; }" ::"r"(
                                 memory + to + 2 * (pass * PASS * PITCH + j * 8)),
                             "l"(from + pass * PASS * stride + j * 8), "r"(column() + j * 8 < columns ? 16 : 0), "r"(wanted));
        }
        if (part == parts - 1 && wanted) from += BLOCK_KEYS * stride;
    }
};

// Both streams of a block.
struct Streams {
    Stream<HEAD_DIM, KEY_PITCH> keys;
    Stream<VALUE_DIM, VALUE_PITCH> values;

    __device__ __forceinline__ explicit Streams(const Shared& shared) : keys(shared.keys[0]), values(shared.values[0]) {}
    __device__ __forceinline__ void copy_part(
        const Call& call, uint32 keys_to, uint32 values_to, int part, int parts, int wanted) {
        keys.copy_part(keys_to, call.key_strides.token, call.head_dim, part, parts, wanted);
        values.copy_part(values_to, call.value_strides.token, call.value_dim, part, parts, wanted);
    }
};

// Turns of the groups: `enter` waits until the other group has left. With one group, a barrier of the block. What was
// copied before has arrived then.
__device__ __forceinline__ void enter(int group) {
    copies_arrived();
    if (GROUPS == 1) {
        __syncthreads();
    } else {
        asm volatile("bar.sync %0, %1;" ::"r"(group + 1), "n"(THREADS) : "memory");
    }
}
__device__ __forceinline__ void leave(int group) {
    if (GROUPS == 2) asm volatile("bar.arrive %0, %1;" ::"r"(2 - group), "n"(THREADS) : "memory");
}

// Tiles of one piece and one span that exist as a whole, the first at `offset`; of those with `after` tiles after them
// full ones have  low <= after < high.
struct Stretch {
    int piece, offset, tiles, count, low, high;
};

// The first token of the tile with `after` tiles after it.
__device__ __forceinline__ int64 token_of(const Call& call, const Stretch& here, int after) {
    return call.pieces[here.piece].start + here.offset + (here.tiles - 1 - after) * BLOCK_KEYS;
}

// Where a block stands in its keys; in shared memory, for it is looked at once in many tiles.
struct Course {
    Place block;
    Walk<BLOCK_KEYS> walk;
    Stretch stretch;
    int span_keys;
    bool over, last;  // the span, all keys

    // The stretch that begins where the walk is; the walk goes on to what follows.
    __device__ __forceinline__ Stretch next(const Call& call, const BlockView& view) {
        const Piece& piece = call.pieces[walk.piece];
        Stretch stretch = {walk.piece, walk.offset, 1, walk.count(call), 0, 0};
        int end = int(least(walk.end, piece.tokens));
        if (call.aligned && stretch.count == BLOCK_KEYS) {
            int seen = (end - walk.offset + BLOCK_KEYS - 1) / BLOCK_KEYS, whole = int(piece.tokens - walk.offset) / BLOCK_KEYS;
            stretch.tiles = min(min(seen, whole), int(call.span_keys - span_keys) / BLOCK_KEYS);
        }
#ifdef SELECTS  // it ends before a tile that the mask hides
#pragma unroll 1
        for (int tile = 1; tile < stretch.tiles; ++tile) {
            const int offset = walk.offset + tile * BLOCK_KEYS;
            if (next_tile<BLOCK_KEYS>(walk.piece, offset, offset + BLOCK_KEYS) != offset) stretch.tiles = tile;
        }
#endif
        // First full tile and the one behind the last, counted in the stretch.
        int64 first = (view.inner.low - piece.start - walk.offset + BLOCK_KEYS - 1) / BLOCK_KEYS;
        int64 behind = (view.inner.high - piece.start - walk.offset) / BLOCK_KEYS;
        if (view.inner.low - piece.start - walk.offset < 0) first = 0;
        if (view.inner.high - piece.start - walk.offset < 0) behind = 0;
        if (stretch.count < BLOCK_KEYS) behind = 0;
        int from = int(least(first, stretch.tiles)), to = int(least(behind, stretch.tiles));
        stretch.low = stretch.tiles - to, stretch.high = stretch.tiles - from;
        span_keys += stretch.tiles * BLOCK_KEYS;
        walk.offset += (stretch.tiles - 1) * BLOCK_KEYS;
        walk.step(call, view);
        last = !walk.more(call);
        over = last || span_keys >= call.span_keys;
        return stretch;
    }
};
