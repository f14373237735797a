// The `width` best keys of each row: their scores in state[0] and their tokens in state[1], best first.
//
// Registers hold the last entry of each row, and most tiles end with one comparison per pair. Keys that pass it wait in a
// queue in shared memory. Before a queue can overflow, the row's warp merges it into the sorted state, in place. So the
// state may have any length. The order is total, so the result does not depend on when queues are merged.
#include "tiled/block.cuh"

constexpr int QUEUE = 32;  // an entry for each lane

struct Queue {
    int64 tokens[QUEUE];
    REAL scores[QUEUE];
};

struct Shared {
    Vectors<HEAD_DIM> vectors;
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

// Merge the first `waiting` entries of `queue` into a sorted row of `count` entries, by a whole warp.
__device__ __noinline__ void merge(Queue& queue, int waiting, REAL* scores, int64* tokens, int64 count) {
    const int lane = threadIdx.x % 32;
    const Entry own = {queue.scores[min(lane, waiting - 1)], queue.tokens[min(lane, waiting - 1)]};
    // How many entries of the queue, and of the row, precede this lane's.
    int rank = lane;
    int64 place = count;
    if (lane < waiting) {
        rank = 0;
#pragma unroll 1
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

// What the lanes of a row know of its selection.
struct Selection {
    Entry last;
    int waiting;

    __device__ __forceinline__ void read_last(const Block& block, int i) {
        const Arrays& arrays = block.arrays;
        last = {REAL(__int_as_float(0x7fffffff)), -1};  // nothing precedes it
        if (!block.has(i)) return;
        last.score = arrays.state[0].of<REAL>(block.place, block.row(i))[arrays.width - 1];
        last.token = arrays.state[1].of<int64>(block.place, block.row(i))[arrays.width - 1];
    }

    // Merge those queues of the warp's rows `i` that have more than `limit` entries.
    __device__ __forceinline__ void drain(const Block& block, Queue* queues, int i, int limit) {
        const Arrays& arrays = block.arrays;
        __syncwarp();
#pragma unroll 1
        for (uint32 full = __ballot_sync(~0u, waiting > limit && !first_key()); full; full &= full - 1) {
            const int lane = __popc(~full & (full - 1)), row = __shfl_sync(~0u, row_of(i), lane);
            merge(queues[row], __shfl_sync(~0u, waiting, lane), arrays.state[0].of<REAL>(block.place, block.place.row + row),
                  arrays.state[1].of<int64>(block.place, block.place.row + row), arrays.width);
        }
        if (waiting > limit) waiting = 0, read_last(block, i);
    }

    // Queue those of this thread's `scores` of row `i`, of the keys from `token` on, that precede the last entry.
    __device__ __forceinline__ void offer(const Block& block, Queue* queues, int i, const REAL (&scores)[KEYS], int64 token) {
        const int lane = threadIdx.x % 32;
        const uint32 row_lanes = ((1 << ROW_LANES) - 1) << lane / ROW_LANES * ROW_LANES;
        uint32 pending = 0;
#pragma unroll
        for (int n = 0; n < KEYS; ++n) pending |= precedes({scores[n], token}, last) << n;
#pragma unroll 1
        for (; const uint32 offering = __ballot_sync(~0u, pending); pending &= pending - 1) {
            if (pending) {
                const int next = __popc(~pending & (pending - 1)), slot = waiting + __popc(offering & row_lanes & ((1u << lane) - 1));
                REAL score = scores[0];
#pragma unroll
                for (int n = 1; n < KEYS; ++n) score = n == next ? scores[n] : score;
                queues[row_of(i)].scores[slot] = score, queues[row_of(i)].tokens[slot] = token + key_step(next);
            }
            waiting += __popc(offering & row_lanes);
            drain(block, queues, i, QUEUE - ROW_LANES);
        }
    }
};

extern "C" __global__ void __launch_bounds__(THREADS, 1) attend(
    const __grid_constant__ Call call, const __grid_constant__ Arrays arrays) {
    extern __shared__ __align__(16) unsigned char memory[];
    Shared& shared = *reinterpret_cast<Shared*>(memory);
    const Block block(call, arrays);
    const Factors<false> factors(block, shared.vectors);
    Selection rows[ROWS] = {};
#pragma unroll
    for (int i = 0; i < ROWS; ++i) rows[i].read_last(block, i);
    block.walk(
        [&](const Tile& tile) { factors.fetch(tile); }, [](const Tile&) {},
        [&](const Tile& tile, const Tile&) {
            Pairs scores;
            factors.multiply(scores, tile);
            block.score(scores, tile);
#pragma unroll
            for (int i = 0; i < ROWS; ++i) {
                bool all_worse = true;
#pragma unroll
                for (int n = 0; n < KEYS; ++n) all_worse &= scores[i][n] < rows[i].last.score;
                if (__any_sync(~0u, !all_worse && block.has(i)))
                    rows[i].offer(block, shared.queues, i, scores[i], tile.token(call) + first_key());
            }
        });
#pragma unroll
    for (int i = 0; i < ROWS; ++i) rows[i].drain(block, shared.queues, i, 0);
}
