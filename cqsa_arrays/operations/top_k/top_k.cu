// The `width` best keys of each row: their scores in state[0] and their tokens in state[1], best first.
//
// Registers hold the last entry of each row, and most tiles end with one comparison per pair. Keys that pass it wait in a
// queue in shared memory. Before a queue can overflow, the row's warp merges it into the sorted state, in place. So the
// state may have any length. The order is total, so the result does not depend on when queues are merged.
//
// With SCREENS, a tile first gets bounds of its scores from tensor cores. If few keys pass with these, they wait with the
// score NaN, and are scored exactly before the merge. Otherwise the whole tile is.
//
// With `call.parts`, each part of the keys, of whole tiles, has thread blocks and lists of its own, in `call.partial`. A second
// launch, with `call.merged` and a row for each warp, merges these lists into the state.
#include "tiled/block.cuh"

__device__ __forceinline__ float not_a_number() { return __int_as_float(0x7fffffff); }
#if SCREENS
#include "screen.cuh"
#endif

constexpr int QUEUE = 32;  // an entry for each lane

struct Queue {
    int64 tokens[QUEUE];
    REAL scores[QUEUE];
};

struct Shared {
    Vectors<HEAD_DIM> vectors[STAGES];
    Queue queues[BLOCK_ROWS];
};
static_assert(sizeof(Shared) == SHARED_BYTES, "the host computes the same size");

struct Entry {
    REAL score;
    int64 token;
};

// NaN comes first, and ties go to the lower token. Empty entries have the token -1, so a score of -inf never enters.
__device__ __forceinline__ bool precedes(const Entry& a, const Entry& b) {
    const bool a_nan = a.score != a.score, b_nan = b.score != b.score;
    return (a.score == b.score) | (a_nan & b_nan) ? a.token < b.token : a_nan | (a.score > b.score);
}

// The sorted entries of a row.
struct List {
    REAL* scores;
    int64* tokens;

    __device__ __forceinline__ Entry operator[](int64 rank) const { return {scores[rank], tokens[rank]}; }
};

__device__ __forceinline__ List list_of_state(const Arrays& arrays, const Place& place, int64 row) {
    return {arrays.state[0].of<REAL>(place, row), arrays.state[1].of<int64>(place, row)};
}

// `call.partial` has the tokens (parts, batches, heads, rows, width), then the scores.
__device__ __forceinline__ List list_of_part(const Call& call, int64 width, const Place& place, int64 row, int part) {
    const int64 first = (((int64(part) * call.batches + place.batch) * call.heads + place.head) * call.query_tokens + row) * width;
    int64* tokens = static_cast<int64*>(const_cast<void*>(call.partial));
    const int64 entries = int64(call.parts) * call.batches * call.heads * call.query_tokens * width;
    return {reinterpret_cast<REAL*>(tokens + entries) + first, tokens + first};
}

// The list that a block's keys enter.
__device__ __forceinline__ List own_list(const Block& block, int64 row) {
    if (block.call.parts > 1) return list_of_part(block.call, block.arrays.width, block.place, row, block.place.part);
    return list_of_state(block.arrays, block.place, row);
}

// Merge the first `waiting` entries of `queue` into a list of `count` entries, by a whole warp.
__device__ __noinline__ void merge(Queue& queue, int waiting, List list, int64 count) {
    const auto [scores, tokens] = list;
    const int lane = threadIdx.x % 32;
    const Entry own = {queue.scores[min(lane, waiting - 1)], queue.tokens[min(lane, waiting - 1)]};
    // How many entries of the queue, and of the row, precede this lane's.
    int rank = lane;
    int64 place = count;
    if (lane < waiting) {
        rank = 0;
#pragma unroll 4
        for (int other = 0; other < waiting; ++other) rank += precedes({queue.scores[other], queue.tokens[other]}, own);
        for (int64 low = 0; low < place;) {
            const int64 middle = (low + place) >> 1;
            if (precedes(own, {scores[middle], tokens[middle]})) place = middle;
            else low = middle + 1;
        }
    }
    int64* places = queue.tokens;
    __syncwarp();
    places[rank] = place;
    __syncwarp();
    // From the end, each entry moves back by the number of new ones before it.
#pragma unroll 1
    for (int64 end = count; end > places[0]; end -= 32) {
        const int64 from = end - 32 + lane;
        const Entry moved = {scores[most(from, 0)], tokens[most(from, 0)]};
        int by = 0;
#pragma unroll
        for (int step = QUEUE / 2; step; step /= 2) by += places[by + step - 1] <= from ? step : 0;
        by += places[by] <= from;
        __syncwarp();
        if (by && from + by < count) scores[from + by] = moved.score, tokens[from + by] = moved.token;
    }
    if (place + rank < count) scores[place + rank] = own.score, tokens[place + rank] = own.token;
    __syncwarp();
}

// Merge the lists of all parts into the state of this warp's row: the best of each part first, and so on.
__device__ __noinline__ void merge_parts(const Call& call, const Arrays& arrays, Queue& queue) {
    const Place place = place_of<WARPS>(call);
    const int64 row = place.row + threadIdx.x / 32, lane = threadIdx.x % 32;
    if (row >= call.query_tokens) return;
    const List state = list_of_state(arrays, place, row);
    // Once an entry of each part has failed in a row, all later ones would.
    for (int64 first = 0, failed = 0; first < call.parts * arrays.width && failed < call.parts; first += 32) {
        const int64 rank = (first + lane) / call.parts;
        const Entry entry = list_of_part(call, arrays.width, place, row, (first + lane) % call.parts)[least(rank, arrays.width - 1)];
        const bool enters = rank < arrays.width && precedes(entry, state[arrays.width - 1]);
        const uint32 entering = __ballot_sync(~0u, enters), slot = __popc(entering & ((1u << lane) - 1));
        if (enters) queue.scores[slot] = entry.score, queue.tokens[slot] = entry.token;
        __syncwarp();
        if (entering) merge(queue, __popc(entering), state, arrays.width);
        failed = entering ? 0 : failed + 32;
    }
}

// What the lanes of a row know of its selection.
struct Selection {
    Entry last;  // a key that does not precede it is not among the best
    int waiting;

    __device__ __forceinline__ void read_last(const Block& block, int i) {
        last = {not_a_number(), -1};  // nothing precedes it
        if (!block.has(i)) return;
        const Entry own = own_list(block, block.row(i))[block.arrays.width - 1];
        last = list_of_state(block.arrays, block.place, block.row(i))[block.arrays.width - 1];
        if (precedes(own, last)) last = own;
    }

    // Merge those queues of the warp's rows `i` that have more than `limit` entries.
    __device__ __forceinline__ void drain(const Block& block, Queue* queues, int i, int limit) {
        __syncwarp();
#pragma unroll 1
        for (uint32 full = __ballot_sync(~0u, waiting > limit && !first_key()); full; full &= full - 1) {
            const int lane = __popc(~full & (full - 1)), row = __shfl_sync(~0u, row_of(i), lane), count = __shfl_sync(~0u, waiting, lane);
#if SCREENS
            const int slot = threadIdx.x % 32;
            if (REAL& score = queues[row].scores[slot]; slot < count && score != score)
                score = exact_score(block.call, block.place, block.columns.head, block.place.row + row, queues[row].tokens[slot]);
            __syncwarp();
#endif
            merge(queues[row], count, own_list(block, block.place.row + row), block.arrays.width);
        }
        if (waiting > limit) waiting = 0, read_last(block, i);
    }

    // Queue those of this thread's `scores` of row `i`, of the keys from `token` on, that precede the last entry.
    __device__ __forceinline__ void offer(const Block& block, Queue* queues, int i, const REAL (&scores)[KEYS], int64 token, bool exact) {
        constexpr uint32 OF_FIRST_ROW = ((1 << ROW_LANES * LANE_STEP) - 1) / ((1 << LANE_STEP) - 1);
        const int lane = threadIdx.x % 32;
        const uint32 row_lanes = OF_FIRST_ROW << (lane & ~((ROW_LANES - 1) * LANE_STEP));
        uint32 pending = 0;
#pragma unroll
        for (int n = 0; n < KEYS; ++n) pending |= uint32(precedes({scores[n], token}, last)) << n;
#pragma unroll 1
        for (; const uint32 offering = __ballot_sync(~0u, pending); pending &= pending - 1) {
            if (pending) {
                const int next = __popc(~pending & (pending - 1)), slot = waiting + __popc(offering & row_lanes & ((1u << lane) - 1));
                REAL score = not_a_number();
                if (exact)
#pragma unroll
                    for (int n = 0; n < KEYS; ++n) score = n == next ? scores[n] : score;
                queues[row_of(i)].scores[slot] = score, queues[row_of(i)].tokens[slot] = token + key_step(next);
            }
            waiting += __popc(offering & row_lanes);
            drain(block, queues, i, QUEUE - ROW_LANES);
        }
    }
};

__device__ __forceinline__ void clear_own_lists(const Block& block) {
    const int64 first = block.place.row + threadIdx.x / 32 * WARP_ROWS;
#pragma unroll 1
    for (int64 row = first; row < least(first + WARP_ROWS, block.call.query_tokens); ++row) {
        const List list = own_list(block, row);
#pragma unroll 1
        for (int64 rank = threadIdx.x % 32; rank < block.arrays.width; rank += 32)
            list.scores[rank] = negative_infinity(REAL(0)), list.tokens[rank] = -1;
    }
    __syncwarp();
}

// Whether so many of a warp's `bounds` pass that scoring the tile is faster than scoring them one by one. With CHUNKED, a barrier.
__device__ __forceinline__ bool many_pass(const Pairs& bounds, const Block& block, const Selection (&rows)[ROWS]) {
    int passing = 0;
    Block::each_pair([&](int i, int n) { passing += block.has(i) && !(bounds[i][n] <= rows[i].last.score); });
#pragma unroll
    for (int lane = 1; lane < 32; lane *= 2) passing += __shfl_xor_sync(~0u, passing, lane);
    const bool many = passing > WARP_ROWS * BLOCK_KEYS / 16;
    return CHUNKED ? __syncthreads_or(many) : many;
}

extern "C" __global__ void __launch_bounds__(THREADS, 1) attend(
    const __grid_constant__ Call call, const __grid_constant__ Arrays arrays) {
    extern __shared__ __align__(16) unsigned char memory[];
    Shared& shared = *reinterpret_cast<Shared*>(memory);
    if (call.merged) return merge_parts(call, arrays, shared.queues[threadIdx.x / 32]);
    const Block block(call, arrays);
    const Factors<false> factors(block, shared.vectors[0]);
    if (call.parts > 1) clear_own_lists(block);
    Selection rows[ROWS] = {};
#pragma unroll
    for (int i = 0; i < ROWS; ++i) rows[i].read_last(block, i);
#if SCREENS
    Screen screen;
#endif
    block.walk(
        [&](const Tile& tile) { factors.fetch(tile); }, [](const Tile&) {},
        [&](const Tile& tile, const Tile&) {
            Pairs scores;
            bool exact = true;
#if SCREENS
            screen.bound(scores, factors, tile);
            block.score(scores, tile);
            exact = many_pass(scores, block, rows);
#endif
            if (exact) factors.multiply(scores, tile), block.score(scores, tile);
#pragma unroll
            for (int i = 0; i < ROWS; ++i) {
                bool all_worse = true;
#pragma unroll
                for (int n = 0; n < KEYS; ++n) all_worse &= scores[i][n] < rows[i].last.score;
                if (__any_sync(~0u, !all_worse && block.has(i)))
                    rows[i].offer(block, shared.queues, i, scores[i], tile.token(call) + first_key(), exact);
            }
        });
#pragma unroll
    for (int i = 0; i < ROWS; ++i) rows[i].drain(block, shared.queues, i, 0);
}
