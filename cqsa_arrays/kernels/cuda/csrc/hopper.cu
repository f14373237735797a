// attend, float16 and bfloat16 on the warpgroup products of compute capability 9.0: wgmma, float32 accumulation.
//
// A block has GROUPS computing groups of four warps. Each owns 64 rows for the whole launch. One more group copies: one
// of its threads starts the copies of tiles of BLOCK_KEYS keys and their values into a ring of STAGES stages. Barriers
// in shared memory say which stages are full and which are empty. If some row does not see all keys of a tile, the
// other three warps of that group clear its infinite and NaN values before the stage counts as full (irregular.cuh).
//
//   copying       K0 K1 V0 K2 V1 ...                       as stages become empty
//   3, 4 groups   S0 | softmax 0 | V0 | S1 | ...           other groups multiply during the softmax of one
//   2 groups      S0 | softmax 0 | S1 V0 | softmax 1 ...   V0 overlaps softmax 1, which takes more registers
//
// The scores S = Q K^T and the outputs O += P V are products of 64 rows. The weights P stay in registers. Vectors must
// be whole 16-byte words; half.cu handles the others. The copying group hands its registers to the computing groups
// (setmaxnreg). The compiler allows that only if they call no function, so everything is inlined.
//
// Shared memory: queries and the ring, in atoms of 64 columns (wgmma.cuh), and the barriers:
//   SHARED_BYTES = 2 * (BLOCK_ROWS H + STAGES BLOCK_KEYS (H + V)) + 48 STAGES + 32,
// where H and V are HEAD_DIM and VALUE_DIM, rounded up to multiples of 64.
//
// Sources: Shah et al., "FlashAttention-3", arXiv 2407.08608 (groups that copy and groups that compute, products that
// overlap the softmax); PTX ISA on wgmma, mbarrier and setmaxnreg.
// Defines: ELEMENT (FLOAT16 or BFLOAT16), HEAD_DIM, VALUE_DIM, BLOCK_ROWS, BLOCK_KEYS, WARPS, STAGES, SHARED_BYTES.
#include "hopper.cuh"

// Registers per thread after setmaxnreg. All threads together must fit in the registers of one multiprocessor.
// With SELECTS, the copying group also reads the key map, for which 24 registers are too few.
#ifdef SELECTS
constexpr int TRADED_REGISTERS = 8;
#else
constexpr int TRADED_REGISTERS = 0;
#endif
constexpr int COPYING_REGISTERS = GROUPS == 2 ? 24 + 2 * TRADED_REGISTERS : 32;
constexpr int COMPUTING_REGISTERS = GROUPS == 2   ? 240 - TRADED_REGISTERS
                                    : GROUPS == 3 ? 160
                                                  : 112;
static_assert(
    128 * (COPYING_REGISTERS + GROUPS * COMPUTING_REGISTERS) <= 65536 / THREADS / 8 * 8 * THREADS,
    "the groups share the registers with which the block starts");
static_assert(BLOCK_ROWS <= 256 && BLOCK_KEYS <= 256 && BLOCK_KEYS % 16 == 0, "one copy, and whole steps of a product");

// The online softmax of a thread's rows. Totals and origins are in local memory.
struct Softmax {
    Totals& totals;
    Origins<ROWS>& origins;
    float c;  // the factor from products to exponents of 2
    Rows rows;
};

// Start S = Q K^T for the rows of `group` and the keys at `position`. Does not wait for the result.
__device__ __forceinline__ void issue_scores(Scores& scores, const Shared& shared, int group, RingPosition position) {
    const Matrix queries = Matrix::at(shared.queries[0][0], 0) + group * sizeof(uint16[64][ATOM]);
    const Matrix keys = Matrix::at(shared.keys, 0) + position.stage * sizeof(shared.keys[0]);
    products_begin();
#pragma unroll
    for (int k = 0; k < HEAD_DIM / 16; ++k) {
        // A row of an atom has 128 bytes, and each product takes 32 of them.
        const uint32 in_atom = k % 4 * 32;
        const uint32 before_atom = k / 4 * 128;  // bytes per row in the earlier atoms
        Product<BLOCK_KEYS>::of_shared(
            scores.at[0][0], queries + (before_atom * BLOCK_ROWS + in_atom),
            keys + (before_atom * BLOCK_KEYS + in_atom), k > 0);
    }
    commit_products();
}

// Start O += P V with the values at `position`. Does not wait for the result.
__device__ __forceinline__ void issue_values(
    Rows& rows, const Weights& weights, const Shared& shared, RingPosition position) {
    const Matrix values = Matrix::at(shared.values, BLOCK_KEYS * 128) + position.stage * sizeof(shared.values[0]);
    products_begin();
#pragma unroll
    for (int k = 0; k < BLOCK_KEYS / 16; ++k)
        Product<VALUE_DIM>::add_of_registers(rows.acc.at[0][0], weights.at[k][0], values + k * 16 * 128);
    commit_products();
}

// Read a field of `shared.tiles` in lane 0, which later releases the stage, and broadcast it to the warp.
__device__ __forceinline__ int read_tile_field(const int& field) {
    return __shfl_sync(~0u, threadIdx.x % 32 == 0 ? field : 0, 0);
}

// Tell the copying thread that no lane of this warp reads the keys, or the values, at `position` any more.
__device__ __forceinline__ void release(const unsigned long long (&empty)[STAGES], RingPosition position) {
    __syncwarp();
    if (threadIdx.x % 32 == 0) barrier_arrive(barrier_of(empty, position));
}

// Turn a tile's products into weights: apply the score hook and the mask, release the keys, and update the softmax.
template <typename RescaleBy>
__device__ __forceinline__ void compute_weights(
    Scores& scores, Softmax& softmax, const Call& call, const Shared& shared, RingPosition position, int flags,
    RescaleBy rescale_by) {
    if (SCORED || __builtin_expect(flags & PARTIAL, 0)) {
        const Piece& piece = call.pieces[read_tile_field(shared.tiles[position.stage].piece)];
        const int offset = read_tile_field(shared.tiles[position.stage].offset);
        const int64 first = piece.start + offset;
        if (SCORED) {
            __syncwarp();  // otherwise the assembler batches more loads of a mask than the registers can hold
            score(scores, call, shared.block, first);
            __syncwarp();
        }
        if (flags & PARTIAL)
            apply_mask(scores, call, shared.block, first, min(int(piece.tokens) - offset, BLOCK_KEYS));
    }
    release(shared.key_empty, position);
    update_softmax(scores, softmax.rows, softmax.totals, softmax.origins, softmax.c, rescale_by);
}

// Process the tiles of one span, one after the other. Return whether it was the last span.
// The keys at `ring` must have arrived. On return, `ring` is one past the span's last tile.
__device__ __forceinline__ bool attend_in_sequence(
    Softmax& softmax, const Call& call, const Shared& shared, RingPosition& ring, int group) {
    Rows& rows = softmax.rows;
    for (;;) {
        Scores scores;
        Weights weights;
        discard(scores.at[0]);  // the product overwrites them, so their old values need not be kept
        issue_scores(scores, shared, group, ring);
        const int flags = read_tile_field(shared.tiles[ring.stage].flags);
        await(shared.value_full, ring);
        wait_for_products<0>(scores.at[0]);  // until 0 products are in flight

        // This also releases the keys of the stage.
        compute_weights(
            scores, softmax, call, shared, ring, flags, [&](const float(&alpha)[ROWS]) { rescale(rows, alpha); });
        pack(weights, scores);

        issue_values(rows, weights, shared, ring);
        if (!(flags & LAST)) await(shared.key_full, ring.next());  // for the next tile, even of another span
        wait_for_products<0>(rows.acc.at[0]);
        release(shared.value_empty, ring);
        ring = ring.next();
        if (flags & ENDS_SPAN) return flags & LAST;
    }
}

// Like `attend_in_sequence`, but the values of each tile are multiplied during the softmax of the next tile.
__device__ __forceinline__ bool attend_overlapped(
    Softmax& softmax, const Call& call, const Shared& shared, RingPosition& ring, int group) {
    Rows& rows = softmax.rows;
    Scores scores;
    Weights weights;

    // The weights of the first tile. Nothing is accumulated yet, so nothing needs rescaling.
    issue_scores(scores, shared, group, ring);
    int flags = read_tile_field(shared.tiles[ring.stage].flags);
    wait_for_products<0>(scores.at[0]);
    compute_weights(scores, softmax, call, shared, ring, flags, [](const float(&)[ROWS]) {});
    pack(weights, scores);
    if (!(flags & LAST)) await(shared.key_full, ring.next());

    while (!(flags & ENDS_SPAN)) {
        const RingPosition next = ring.next();  // `weights` belong to the tile at `ring`
        issue_scores(scores, shared, group, next);
        await(shared.value_full, ring);
        issue_values(rows, weights, shared, ring);
        flags = read_tile_field(shared.tiles[next.stage].flags);
        wait_for_products<1>(scores.at[0]);  // for the scores only; the 1 later product stays in flight

        // The product with the values is still writing the accumulators, so their rescaling must wait.
        bool needs_rescale = false;
        float alpha[ROWS];
        compute_weights(scores, softmax, call, shared, next, flags, [&](const float(&factors)[ROWS]) {
            needs_rescale = true;
            for (int i = 0; i < ROWS; ++i) alpha[i] = factors[i];
        });
        // The wait for the keys also keeps the assembler from moving the wait for the product above the exponentials.
        pin(scores.at[0]);  // the exponentials must be computed before this point
        if (!(flags & LAST)) await(shared.key_full, next.next());
        wait_for_products<0>(rows.acc.at[0]);
        release(shared.value_empty, ring);
        if (__builtin_expect(needs_rescale, 0)) rescale(rows, alpha);
        pack(weights, scores);
        ring = next;
    }

    // The values of the last tile.
    await(shared.value_full, ring);
    issue_values(rows, weights, shared, ring);
    wait_for_products<0>(rows.acc.at[0]);
    release(shared.value_empty, ring);
    ring = ring.next();
    return flags & LAST;
}

// The work of the computing groups: process all spans, then store the rows.
__device__ __forceinline__ void attend_rows(const Call& call, const BlockView& view, Shared& shared) {
    const int group = __shfl_sync(~0u, threadIdx.x / 128, 0);
    RingPosition ring = {0, 0};
    Totals totals;
    Origins<ROWS> origins;
    Softmax softmax = {totals, origins, float(call.scale * LOG2E)};
    Rows& rows = softmax.rows;
    await(shared.key_full, ring);
    for (bool first = true, last = false; !last; first = false) {
        last = GROUPS > 2 ? attend_in_sequence(softmax, call, shared, ring, group)
                          : attend_overlapped(softmax, call, shared, ring, group);
        close_span(rows, totals, first, last);
    }
    // Each thread has waited for all values, and therefore for their clearing. That replaces a barrier here.
    end_and_restore<float, COMPUTING_THREADS>(call, shared.block, view, shared.queries, [&](double* lse) {
        end_block(rows, origins, call, shared.block, lse);
    });
}

extern "C" __global__ void __launch_bounds__(THREADS, 1)
    attend(const __grid_constant__ Call call, const __grid_constant__ TensorMaps maps) {
    extern __shared__ __align__(1024) char memory[];
    Shared& shared = *reinterpret_cast<Shared*>(memory);
    const Place block = place_of<BLOCK_ROWS>(call);
    // The copying thread, the first after the computing ones, sets up the barriers and starts to copy the queries.
    // A launch without pieces only finishes the rows of a state, and has no queries.
    if (threadIdx.x == COMPUTING_THREADS && call.piece_count) begin_block(call, maps, block, shared);
    reset_cleared_keys();
    const BlockView& view = view_of_rows<THREADS>(call, block, BLOCK_ROWS);
    const bool computing = threadIdx.x < COMPUTING_THREADS;
    if (computing && call.piece_count) barrier_wait(shared_address(&shared.query_full), 0);

    if (!Walk<BLOCK_KEYS>(call, view).more(call)) {  // the block sees no key: end its rows with empty sums
        if (!computing) return;
        Rows rows;
        return end_block(rows, Origins<ROWS>(), call, block, nullptr);
    }
    // The copying group gives up registers, and the computing groups take them.
    if (!computing) {
        asm volatile("setmaxnreg.dec.sync.aligned.u32 %0;" ::"n"(COPYING_REGISTERS));
        // The shuffle tells the assembler that no warp diverges here. Without it, the computing loop spills registers.
        if (__shfl_sync(~0u, threadIdx.x, 0) >= FIRST_CLEARING_THREAD) clear_tiles(call, view, shared);
        else if (threadIdx.x == COMPUTING_THREADS) copy_tiles(call, maps, view, shared);
        return;
    }
    asm volatile("setmaxnreg.inc.sync.aligned.u32 %0;" ::"n"(COMPUTING_REGISTERS));
    attend_rows(call, view, shared);
}
