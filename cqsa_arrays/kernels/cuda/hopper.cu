// attend, float16 and bfloat16 on the warpgroup products of compute capability 9.0: wgmma, float32 accumulation.
//
// A block has GROUPS groups of four warps that compute, each with 64 rows for good. One thread of a further group has
// tiles of BLOCK_KEYS keys and their values copied into a ring of STAGES places. Barriers in shared memory say which
// places are full and empty. Where not every row sees every key, the other three warps of that group clear infinities and
// NaN in the values before their place counts as full (irregular.cuh).
//
//   copying       K0 K1 V0 K2 V1 ...                       as places become empty
//   3, 4 groups   S0 | softmax 0 | V0 | S1 | ...           other groups multiply during the softmax of one
//   2 groups      S0 | softmax 0 | S1 V0 | softmax 1 ...   V0 runs beside softmax 1, which takes more registers
//
// Scores S = Q K^T and outputs O += P V are products of 64 rows whose weights P stay in registers. Vectors have to be whole
// 16-byte words; half.cu takes others. Registers of the group that copies go to those that compute (setmaxnreg),
// which the compiler does only where these call no function: all is inlined.
//
// Shared memory: queries and the ring, in atoms of 64 columns (wgmma.cuh), and the barriers:
//   SHARED_BYTES = 2 * (BLOCK_ROWS H + STAGES BLOCK_KEYS (H + V)) + 48 STAGES + 32,  H and V rounded up to multiples of 64
//
// Sources: Shah et al., "FlashAttention-3", arXiv 2407.08608 (groups that copy and compute, products beside the softmax);
// PTX ISA on wgmma, mbarrier and setmaxnreg.
// Defines: ELEMENT (FLOAT16 or BFLOAT16), HEAD_DIM, VALUE_DIM, BLOCK_ROWS, BLOCK_KEYS, WARPS, STAGES, SHARED_BYTES.
#include "hopper.cuh"

// Of a thread, together those of a multiprocessor.
constexpr int COPYING_REGISTERS = GROUPS == 2 ? 24 : 32, COMPUTING_REGISTERS = GROUPS == 2 ? 240 : GROUPS == 3 ? 160 : 112;

// The online softmax of a thread's rows. Totals and origins lie in local memory.
struct Softmax {
    Totals& totals;
    Origins<ROWS>& origins;
    float c;  // from products to powers of 2
    Rows rows;
};

__device__ __forceinline__ void issue_scores(Scores& scores, const Shared& shared, int group, Ring at) {
    const Matrix queries = Matrix::at(shared.queries[0][0], 0) + group * sizeof(uint16[64][ATOM]);
    const Matrix keys = Matrix::at(shared.keys, 0) + at.stage * sizeof(shared.keys[0]);
    products_begin();
#pragma unroll
    for (int k = 0; k < HEAD_DIM / 16; ++k) {
        const uint32 inside = k % 4 * 32, atom = k / 4 * 128;
        Product<BLOCK_KEYS>::of_shared(
            scores.at[0][0], queries + (atom * BLOCK_ROWS + inside), keys + (atom * BLOCK_KEYS + inside), k > 0);
    }
    products_issued();
}

__device__ __forceinline__ void issue_values(Rows& rows, const Weights& weights, const Shared& shared, Ring at) {
    const Matrix values = Matrix::at(shared.values, BLOCK_KEYS * 128) + at.stage * sizeof(shared.values[0]);
    products_begin();
#pragma unroll
    for (int k = 0; k < BLOCK_KEYS / 16; ++k)
        Product<VALUE_DIM>::add_of_registers(rows.acc.at[0][0], weights.at[k][0], values + k * 16 * 128);
    products_issued();
}

// A number of a tile, read by the lane that leaves its place, for all of the warp.
__device__ __forceinline__ int of_tile(const int& number) { return __shfl_sync(~0u, threadIdx.x % 32 == 0 ? number : 0, 0); }

// A warp leaves a place of the ring, which none of its lanes reads any more.
__device__ __forceinline__ void leave(const unsigned long long (&empty)[STAGES], Ring at) {
    __syncwarp();
    if (threadIdx.x % 32 == 0) barrier_arrive(barrier_of(empty, at));
}

// The products of a tile become weights, without the keys that a row does not see, and the warp leaves these keys.
template <typename RescaleBy>
__device__ __forceinline__ void weigh(
    Scores& scores, Softmax& softmax, const Call& call, const Shared& shared, Ring at, int flags, RescaleBy rescale_by) {
    if (SCORED || __builtin_expect(flags & PARTIAL, 0)) {
        const Piece& piece = call.pieces[of_tile(shared.tiles[at.stage].piece)];
        const int offset = of_tile(shared.tiles[at.stage].offset);
        const int64 first = piece.start + offset;
        if (SCORED) {
            __syncwarp();  // the assembler would gather more loads of a mask than the registers hold
            score(scores, call, shared.block, first);
            __syncwarp();
        }
        if (flags & PARTIAL) apply_mask(scores, call, shared.block.row, first, min(int(piece.tokens) - offset, BLOCK_KEYS));
    }
    leave(shared.key_empty, at);
    update_softmax(scores, softmax.rows, softmax.totals, softmax.origins, softmax.c, rescale_by);
}

// The tiles of one span, whose first keys have arrived; the ring stands behind the last one then. Whether no keys come after it.
__device__ __forceinline__ bool attend_in_sequence(Softmax& softmax, const Call& call, const Shared& shared, Ring& ring, int group) {
    Rows& rows = softmax.rows;
    for (;;) {
        Scores scores;
        Weights weights;
        discard(scores.at[0]);
        issue_scores(scores, shared, group, ring);
        const int flags = of_tile(shared.tiles[ring.stage].flags);
        await(shared.value_full, ring);
        products_done<0>(scores.at[0]);
        weigh(scores, softmax, call, shared, ring, flags, [&](const float(&alpha)[ROWS]) { rescale(rows, alpha); });
        pack(weights, scores);
        issue_values(rows, weights, shared, ring);
        if (!(flags & LAST)) await(shared.key_full, ring.next());
        products_done<0>(rows.acc.at[0]);
        leave(shared.value_empty, ring);
        ring = ring.next();
        if (flags & ENDS_SPAN) return flags & LAST;
    }
}

// The same, where the values of a tile are multiplied during the softmax of the next.
__device__ __forceinline__ bool attend_overlapped(Softmax& softmax, const Call& call, const Shared& shared, Ring& ring, int group) {
    Rows& rows = softmax.rows;
    Scores scores;
    Weights weights;
    issue_scores(scores, shared, group, ring);
    int flags = of_tile(shared.tiles[ring.stage].flags);
    products_done<0>(scores.at[0]);
    weigh(scores, softmax, call, shared, ring, flags, [](const float(&)[ROWS]) {});  // nothing is accumulated yet
    pack(weights, scores);
    if (!(flags & LAST)) await(shared.key_full, ring.next());
    while (!(flags & ENDS_SPAN)) {
        const Ring next = ring.next();
        issue_scores(scores, shared, group, next);
        await(shared.value_full, ring);
        issue_values(rows, weights, shared, ring);
        flags = of_tile(shared.tiles[next.stage].flags);
        products_done<1>(scores.at[0]);
        bool grew = false;
        float alpha[ROWS];
        weigh(scores, softmax, call, shared, next, flags, [&](const float(&by)[ROWS]) {
            grew = true;
            for (int i = 0; i < ROWS; ++i) alpha[i] = by[i];
        });
        // The wait for keys also keeps the assembler from lifting that for products above the exponentials.
        pin(scores.at[0]);
        if (!(flags & LAST)) await(shared.key_full, next.next());
        products_done<0>(rows.acc.at[0]);
        leave(shared.value_empty, ring);
        if (__builtin_expect(grew, 0)) rescale(rows, alpha);
        pack(weights, scores);
        ring = next;
    }
    await(shared.value_full, ring);
    issue_values(rows, weights, shared, ring);
    products_done<0>(rows.acc.at[0]);
    leave(shared.value_empty, ring);
    ring = ring.next();
    return flags & LAST;
}

// The rows of the computing groups, span by span.
__device__ __forceinline__ void attend_rows(const Call& call, const BlockView& view, Shared& shared) {
    const int group = __shfl_sync(~0u, threadIdx.x / 128, 0);
    Ring ring = {0, 0};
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
    // Each thread has waited for all values, and so for their clearing.
    end_and_restore<float, COMPUTING>(
        call, shared.block, view, shared.queries, [&](double* lse) { end_block(rows, origins, call, shared.block, lse); });
}

extern "C" __global__ void __launch_bounds__(THREADS, 1)
    attend(const __grid_constant__ Call call, const __grid_constant__ TensorMaps maps) {
    extern __shared__ __align__(1024) char memory[];
    Shared& shared = *reinterpret_cast<Shared*>(memory);
    const Place block = place_of<BLOCK_ROWS>(call);
    if (threadIdx.x == COMPUTING && call.piece_count) begin_block(call, maps, block, shared);
    reset_cleared_keys();
    const BlockView& view = view_of_rows<THREADS>(call, block, BLOCK_ROWS);
    const bool computing = threadIdx.x < COMPUTING;
    if (computing && call.piece_count) barrier_wait(shared_address(&shared.query_full), 0);
    if (!Walk<BLOCK_KEYS>(call, view).more(call)) {
        if (!computing) return;
        Rows rows;
        return end_block(rows, Origins<ROWS>(), call, block, nullptr);
    }
    if (!computing) {
        asm volatile("setmaxnreg.dec.sync.aligned.u32 %0;" ::"n"(COPYING_REGISTERS));
        // The shuffle tells the assembler that warps stay together. Otherwise it spills in the loop of the other groups.
        if (__shfl_sync(~0u, threadIdx.x, 0) >= FIRST_CLEARING) clear_tiles(call, view, shared);
        else if (threadIdx.x == COMPUTING) copy_tiles(call, maps, view, shared);
        return;
    }
    asm volatile("setmaxnreg.inc.sync.aligned.u32 %0;" ::"n"(COMPUTING_REGISTERS));
    attend_rows(call, view, shared);
}
