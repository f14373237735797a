// Shared memory of the kernel for compute capability 9.0, and the threads that fill it. Defines as in hopper.cu.
#pragma once
constexpr int THREADS = 32 * WARPS, GROUPS = WARPS / 4 - 1, COMPUTING = 128 * GROUPS;
constexpr int ROW_TILES = 1, WARP_ROWS = 16;

#define NO_CALLS  // after setmaxnreg
#include "irregular.cuh"
#include "softmax.cuh"
#include "tensor_map.cuh"

constexpr int KEY_ATOMS = (HEAD_DIM + ATOM - 1) / ATOM, VALUE_ATOMS = (VALUE_DIM + ATOM - 1) / ATOM;
static_assert(BLOCK_ROWS == 64 * GROUPS && THREADS == COMPUTING + 128, "64 rows a group");

enum TileFlags { PARTIAL = 1, ENDS_SPAN = 2, LAST = 4 };

// The keys of a stage: tokens `offset` .. of a piece.
struct Tile {
    int piece, offset, flags, unused;
};

struct Shared {
    uint16 queries[KEY_ATOMS][BLOCK_ROWS][ATOM];
    uint16 keys[STAGES][KEY_ATOMS][BLOCK_KEYS][ATOM];
    uint16 values[STAGES][VALUE_ATOMS][BLOCK_KEYS][ATOM];
    Tile tiles[STAGES];
    Place block;  // here, for registers are short and it is looked at once in many tiles
    unsigned long long query_full, key_full[STAGES], key_empty[STAGES], value_full[STAGES], value_empty[STAGES];  // barriers
};
static_assert(sizeof(Shared) == SHARED_BYTES, "the host computes the same size");

// The values of a PARTIAL tile complete this barrier instead of `value_full`, because they must be cleared first.
__shared__ unsigned long long value_arrived[STAGES];
// The threads that clear them: all warps of the last group but the one that copies.
constexpr int FIRST_CLEARING = COMPUTING + 32, CLEARING = THREADS - FIRST_CLEARING;

// Stage by stage, round and round.
struct Ring {
    uint32 stage, parity;

    __device__ __forceinline__ Ring next() const {
        return stage + 1 == STAGES ? Ring{0, parity ^ 1} : Ring{stage + 1, parity};
    }
};

__device__ __forceinline__ uint32 barrier_of(const unsigned long long (&barriers)[STAGES], Ring at) {
    return shared_address(barriers) + 8 * at.stage;
}

__device__ __forceinline__ void await(const unsigned long long (&barriers)[STAGES], Ring at) {
    barrier_wait(barrier_of(barriers, at), at.parity);
}

// Makes the barriers, and starts to copy the queries. For one thread.
__device__ __forceinline__ void begin_block(const Call& call, const TensorMaps& maps, const Place& block, Shared& shared) {
    shared.block = block;
    barrier_init(shared_address(&shared.query_full), 1);
    for (uint32 s = 0; s < STAGES; ++s) {
        barrier_init(barrier_of(shared.key_full, {s, 0}), 1), barrier_init(barrier_of(shared.value_full, {s, 0}), 1);
        barrier_init(barrier_of(value_arrived, {s, 0}), 1);
        barrier_init(barrier_of(shared.key_empty, {s, 0}), 4 * GROUPS);
        barrier_init(barrier_of(shared.value_empty, {s, 0}), 4 * GROUPS);
    }
    show_to_async();
    copy_tile(
        shared.queries, maps.queries, call.queries, call.query_strides, block, int(call.query_tokens), int(block.row),
        shared_address(&shared.query_full));
}

__device__ __forceinline__ void copy_keys(const Call& call, const TensorMaps& maps, Shared& shared, Ring at, Tile tile) {
    const Piece& piece = call.pieces[tile.piece];
    await(shared.key_empty, at);
    shared.tiles[at.stage] = tile;
    copy_tile(
        shared.keys[at.stage], maps.keys, piece.keys, call.key_strides, shared.block, int(piece.tokens), tile.offset,
        barrier_of(shared.key_full, at));
}

__device__ __forceinline__ void copy_values(const Call& call, const TensorMaps& maps, Shared& shared, Ring at) {
    const Tile tile = shared.tiles[at.stage];
    const Piece& piece = call.pieces[tile.piece];
    await(shared.value_empty, at);
    if (!call.value_dim) return barrier_arrive(barrier_of(shared.value_full, at));
    copy_tile(
        shared.values[at.stage], maps.values, piece.values, call.value_strides, shared.block, int(piece.tokens), tile.offset,
        tile.flags & PARTIAL ? barrier_of(value_arrived, at) : barrier_of(shared.value_full, at));
}

// All tiles that the block sees, in the order of their use. For one thread.
__device__ __forceinline__ void copy_tiles(const Call& call, const TensorMaps& maps, const BlockView& view, Shared& shared) {
    Walk<BLOCK_KEYS> walk(call, view);
    Ring keys = {0, 1}, values = keys;  // waiting for a new barrier with parity 1 does not wait
    for (int span_keys = 0, first = true; walk.more(call); first = false) {
        Tile tile = {walk.piece, walk.offset, walk.full(call, view) ? 0 : PARTIAL, 0};
        walk.step(call, view), span_keys += BLOCK_KEYS;
        if (!walk.more(call)) tile.flags |= LAST | ENDS_SPAN;
        if (span_keys >= int(call.span_keys)) tile.flags |= ENDS_SPAN, span_keys = 0;
        copy_keys(call, maps, shared, keys, tile);
        if (!first) copy_values(call, maps, shared, values);
        values = keys, keys = keys.next();
    }
    copy_values(call, maps, shared, values);
}

// Pass the values of each PARTIAL tile on to the computing groups, without infinities and NaN. For the CLEARING threads.
//
// `value_arrived` cannot run a phase ahead of a thread: the next copy to a stage waits until the groups have left it,
// and they enter it only after all these threads have.
__device__ __forceinline__ void clear_tiles(const Call& call, const BlockView& view, Shared& shared) {
    if (!call.value_dim) return;
    uint32 stage = 0, parities = 0;  // a bit for each stage
#pragma unroll 1
    for (Walk<BLOCK_KEYS> walk(call, view); walk.more(call); walk.step(call, view)) {
        if (walk.full(call, view)) {
            stage = (stage + walk.skip_full(call, view)) % STAGES;
            continue;
        }
        await(value_arrived, {stage, parities >> stage & 1});
        parities ^= 1 << stage;
#pragma unroll 1
        for (auto& atom : shared.values[stage])
            clear_tile<BLOCK_KEYS, ATOM, ATOM, CLEARING, 2>(atom[0], view, walk.token(call), threadIdx.x - FIRST_CLEARING);
        show_to_async();
        __syncwarp();
        asm volatile("bar.sync 1, %0;" ::"n"(CLEARING) : "memory");
        if (threadIdx.x == FIRST_CLEARING) barrier_arrive(barrier_of(shared.value_full, {stage, 0}));
        stage = (stage + 1) % STAGES;
    }
}
