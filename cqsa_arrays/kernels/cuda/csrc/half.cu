// attend, float16 and bfloat16 on tensor cores: mma.sync m16n8k16, float32 accumulation; compute capability 8.0 and up.
//
// A block of BLOCK_ROWS rows walks the tiles of BLOCK_KEYS keys. A warp owns ROW_TILES x 16 rows for the whole launch.
// So each softmax row stays inside a quad of lanes, and each key or value fragment serves ROW_TILES products.
//
//                 keys of the tile                            value columns
//   warp 0   +--------------------------+              +------------------------+
//   16 x RT  |  S = Q K^T, registers    |  P = 2^(Sc-b)|  O += P V, registers   |
//   warp 1   +--------------------------+  ----------> +------------------------+
//     ...    |                          |  as A operand|                        |
//
// Two groups of four warps take turns, so that tensor cores and ordinary units work at the same time. While one group
// multiplies (values of tile i, then scores of tile i + 1), the other exponentiates. Barriers 1 and 2 pass the turn.
//
//   group 0   V0 S1 | softmax 1 | V1 S2 | softmax 2 | ...
//   group 1         | V0 S1     | softm | V1 S2     | ...
//
// Shared memory holds Q, two slots for K tiles, and three for V tiles, because scores run a tile ahead of values. Rows
// are padded by 16 bytes to an odd number of 16-byte words, so that the eight rows of an ldmatrix use different banks:
//   SHARED_BYTES = 2 * ((BLOCK_ROWS + 2 BLOCK_KEYS) (HEAD_DIM + 8) + 3 BLOCK_KEYS (VALUE_DIM + 8))
// Between its products, the first group copies tile i + 2 part by part, into slots that neither group still reads.
//
// Sources: Dao, "FlashAttention-2", arXiv 2307.08691 (the loop, rows by warps); Shah et al., "FlashAttention-3", arXiv
// 2407.08608 (groups that take turns); Zadouri et al., "FlashAttention-4" (rescaling only where a maximum grew much).
// Defines: ELEMENT (FLOAT16 or BFLOAT16), HEAD_DIM, VALUE_DIM, BLOCK_ROWS, BLOCK_KEYS, WARPS, SHARED_BYTES.
#include "half.cuh"

// The fragments of short queries stay in registers. Longer queries are loaded again for every tile.
constexpr bool QUERIES_IN_REGISTERS = HEAD_DIM <= 64;

// Load the 16 x 16 query fragment of row tile t, from column 16 k on.
__device__ __forceinline__ void load_queries(uint32 (&a)[4], uint32 queries, int t, int k) {
    load_matrices(a, queries + 2 * (t * 16 * KEY_PITCH + k * 16));
}

struct Operands {
    uint32 queries, keys, values;  // the addresses that this lane passes to ldmatrix, for the first slot
    uint32 query_fragments[QUERIES_IN_REGISTERS ? HEAD_DIM / 16 : 1][ROW_TILES][4];
};

// S = Q K^T, with the keys in the slot at byte offset `slot`. Each k is 16 coordinates, each t 16 rows, and each n
// 8 keys. Addresses count bytes, two per element.
__device__ __forceinline__ void score_tile(Scores& scores, const Operands& operands, uint32 slot) {
    scores = {};
#pragma unroll
    for (int k = 0; k < HEAD_DIM / 16; ++k) {
        uint32 a[ROW_TILES][4];
#pragma unroll
        for (int t = 0; t < ROW_TILES; ++t) {
            if (QUERIES_IN_REGISTERS) {
                for (int e = 0; e < 4; ++e) a[t][e] = operands.query_fragments[k][t][e];
            } else {
                load_queries(a[t], operands.queries, t, k);
            }
        }
#pragma unroll
        for (int n = 0; n < SCORE_TILES; n += 2) {  // one ldmatrix loads two fragments of keys
            uint32 b[4];
            load_matrices(b, operands.keys + slot + 2 * (n * 8 * KEY_PITCH + k * 16));
#pragma unroll
            for (int t = 0; t < ROW_TILES; ++t) {
                multiply(scores.at[t][n], a[t], b[0], b[1]);
                multiply(scores.at[t][n + 1], a[t], b[2], b[3]);
            }
        }
    }
}

// O += P V, with the values in the slot at byte offset `slot`. The weights of 16 keys already have the register layout
// of an A operand. `after_step(k)` is called after the products of each 16 keys.
template <typename AfterStep>
__device__ __forceinline__ void add_values(
    Rows& rows, const Weights& weights, const Operands& operands, uint32 slot, AfterStep after_step) {
#pragma unroll
    for (int k = 0; k < BLOCK_KEYS / 16; ++k) {
#pragma unroll
        for (int n = 0; n < VALUE_TILES; n += 2) {
            uint32 b[4];
            load_transposed(b, operands.values + slot + 2 * (k * 16 * VALUE_PITCH + n * 8));
#pragma unroll
            for (int t = 0; t < ROW_TILES; ++t) {
                multiply(rows.acc.at[t][n], weights.at[k][t], b[0], b[1]);
                multiply(rows.acc.at[t][n + 1], weights.at[k][t], b[2], b[3]);
            }
        }
        after_step(k);
    }
}

// Copy the first tile of a stretch to the first slots and wait for it. Point the streams at the second tile.
__device__ __forceinline__ void begin_stretch(
    const Call& call, const Place& block, const Stretch& stretch, Shared& shared, Streams& streams) {
    const Piece& piece = call.pieces[stretch.piece];
    auto key = static_cast<const uint16*>(piece.keys) + key_element_of(call.key_strides, block, stretch.offset);
    auto value = static_cast<const uint16*>(piece.values) + key_element_of(call.value_strides, block, stretch.offset);
    copy_rows<BLOCK_KEYS, HEAD_DIM, KEY_PITCH, THREADS, false>(
        shared.keys[0], key, call.key_strides.token, stretch.tile_keys, call.head_dim, call.aligned, thread_now());
    copy_rows<BLOCK_KEYS, VALUE_DIM, VALUE_PITCH, THREADS, false>(
        shared.values[0], value, call.value_strides.token, stretch.tile_keys, call.value_dim, call.aligned,
        thread_now());
    commit_copies();
    streams.keys.start(key + BLOCK_KEYS * call.key_strides.token, call.key_strides.token);
    streams.values.start(value + BLOCK_KEYS * call.value_strides.token, call.value_strides.token);
    wait_for_copies();
    __syncthreads();
}

// The byte offset of the value slot after `slot`, in the ring of three.
__device__ __forceinline__ uint32 value_slot_after(uint32 slot) {
    return slot == 2 * VALUE_TILE_BYTES ? 0 : slot + VALUE_TILE_BYTES;
}

// The main loop: process all tiles of a stretch, after `begin_stretch`. Ends with a barrier. `progress.stretch` is the
// copy of `stretch` in shared memory, which takes no registers.
__device__ __forceinline__ void attend_stretch(
    const Call& call, const BlockView& view, const Progress& progress, const Stretch& stretch, Shared& shared,
    Streams& streams, const Operands& operands, Rows& rows, Totals& totals, Origins<ROWS>& origins, float c,
    int group) {
    int remaining = stretch.tiles - 1;                // tiles after the current one
    if (GROUPS == 2 && group == 1) pass_turn(group);  // group 0 has the first turn

    // The first turn: start to copy the second tile, and compute the scores of the first.
    wait_for_turn(group);
    uint32 key_slot = 0;  // slots are byte offsets
    uint32 value_slot = 0;
    uint32 next_value_slot = VALUE_TILE_BYTES;
    if (group == 0 && remaining > 0) {
        streams.copy_part(call, KEY_TILE_BYTES, VALUE_TILE_BYTES, /*part=*/0, /*parts=*/1, /*enabled=*/true);
        commit_copies();
    }
    Scores scores;
    Weights weights;
    score_tile(scores, operands, 0);
    pass_turn(group);

    while (true) {
        // While the other group multiplies, turn the scores into weights.
        if (SCORED) score(scores, call, progress.block, token_of(call, progress.stretch, remaining));
        // Mask a tile unless every row sees every key. Clear its infinite and NaN values too, which a weight of 0 would
        // not hide (irregular.cuh). `value_slot / 2` converts bytes to elements.
        if (__builtin_expect(needs_mask(progress.stretch, remaining), 0)) {
            clear_tile<BLOCK_KEYS, VALUE_DIM, VALUE_PITCH, THREADS>(
                shared.values[0] + value_slot / 2, view, token_of(call, progress.stretch, remaining), thread_now());
            __syncthreads();
            apply_mask(
                scores, call, progress.block, token_of(call, progress.stretch, remaining),
                progress.stretch.tile_keys);
        }
        update_softmax(scores, rows, totals, origins, c, [&](const float(&alpha)[ROWS]) { rescale(rows, alpha); });
        pack(weights, scores);
        if (remaining == 0) break;
        --remaining;

        // This group's turn: add this tile's values, start to copy the tile after the next, and score the next tile.
        wait_for_turn(group);
        uint32 free_value_slot = value_slot_after(next_value_slot);
        uint32 free_key_slot = key_slot;
        int copies = group == 0 && remaining > 0;
        key_slot = KEY_TILE_BYTES - key_slot;  // the other of the two slots
        add_values(rows, weights, operands, value_slot, [&](int k) {
            streams.copy_part(call, free_key_slot, free_value_slot, k, BLOCK_KEYS / 16, copies);
        });
        commit_copies();
        score_tile(scores, operands, key_slot);
        pass_turn(group);
        value_slot = next_value_slot;
        next_value_slot = value_slot_after(next_value_slot);
    }

    // The last turn: add the values of the last tile. No group waits for a turn after group 1.
    wait_for_turn(group);
    add_values(rows, weights, operands, value_slot, [](int) {});
    if (group == 0) pass_turn(group);
    __syncthreads();
}

// Copy the block's queries to shared memory, and return this lane's operands. Contains a barrier.
__device__ __forceinline__ Operands begin_block(const Call& call, const Place& block, Shared& shared) {
    copy_queries<BLOCK_ROWS, HEAD_DIM, KEY_PITCH, THREADS>(shared.queries, call, block);
    wait_for_copies();
    __syncthreads();
    // Each lane gives ldmatrix the address of 8 columns of one row:
    //
    //   lanes                                    0-7          8-15         16-23        24-31
    //   queries (A), values (B, transposed)      rows 0-7     rows 8-15    rows 0-7     rows 8-15
    //                                            column 0     column 0     column 8     column 8
    //   keys (B of two adjacent score tiles)     rows 0-7     rows 0-7     rows 8-15    rows 8-15
    //                                            column 0     column 8     column 0     column 8
    int warp = threadIdx.x / 32;
    int lane = threadIdx.x % 32;
    uint32 row = lane % 16;
    uint32 column = lane / 16 * 8;
    Operands operands;
    operands.queries = shared_address(shared.queries + (warp * 16 * ROW_TILES + row) * KEY_PITCH + column);
    operands.keys = shared_address(shared.keys[0]) + 2 * ((lane % 8 + lane / 16 * 8) * KEY_PITCH + lane / 8 % 2 * 8);
    operands.values = shared_address(shared.values[0]) + 2 * (row * VALUE_PITCH + column);
    if (QUERIES_IN_REGISTERS)
#pragma unroll
        for (int k = 0; k < HEAD_DIM / 16; ++k)
            for (int t = 0; t < ROW_TILES; ++t) load_queries(operands.query_fragments[k][t], operands.queries, t, k);
    return operands;
}

extern "C" __global__ void __launch_bounds__(THREADS, 1) attend(const __grid_constant__ Call call) {
    extern __shared__ __align__(16) char memory[];
    __shared__ __align__(8) char progress_memory[sizeof(Progress)];
    Progress& progress = *reinterpret_cast<Progress*>(progress_memory);
    Shared& shared = *reinterpret_cast<Shared*>(memory);
    const Place block = place_of<BLOCK_ROWS>(call);
    reset_cleared_keys();
    const BlockView& view = view_of_rows<THREADS>(call, block, BLOCK_ROWS);
    if (threadIdx.x == 0) {
        progress.block = block;
        progress.walk = Walk<BLOCK_KEYS>(call, view);
        progress.all_done = !progress.walk.more(call);
        progress.span_done = true;  // so that the first stretch begins a span
    }
    const Operands operands = begin_block(call, block, shared);
    // A group has 128 threads. The shuffle tells the compiler that all lanes of a warp are in the same group.
    const int group = GROUPS == 1 ? 0 : __shfl_sync(~0u, threadIdx.x / 128, 0);
    const float c = float(call.scale * LOG2E);  // the factor from products to exponents of 2
    Streams streams(shared);
    Totals totals;          // the sums of the closed spans
    Origins<ROWS> origins;  // subtracted from very large scores (origin.cuh)
    Rows rows;              // the sums of the current span

    // A span of keys is summed from zero. It consists of stretches: consecutive tiles of one piece (half.cuh).
    for (bool first_span = true; !progress.all_done; first_span = false) {
        do {  // each stretch of the span
            // Every thread advances its own copy. Thread 0 writes it back after all have read the shared one.
            Progress advanced = progress;
            if (advanced.span_done) advanced.keys_in_span = 0;
            const Stretch stretch = advanced.stretch = advanced.next_stretch(call, view);
            __syncthreads();
            if (threadIdx.x == 0) progress = advanced;
            begin_stretch(call, advanced.block, stretch, shared, streams);
            attend_stretch(call, view, progress, stretch, shared, streams, operands, rows, totals, origins, c, group);
        } while (!progress.span_done);
        close_span(rows, totals, first_span, /*last=*/progress.all_done);
    }
    // Store the rows, then add the cleared values to the rows that see them (irregular.cuh).
    end_and_restore<float, THREADS>(call, progress.block, view, memory, [&](double* lse) {
        end_block(rows, origins, call, progress.block, lse);
    });
}
