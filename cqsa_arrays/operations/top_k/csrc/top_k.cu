// The `width` best keys of each row: their scores in state[0] and their tokens in state[1], best first.
//
// Registers hold the last entry of each row's list, so most tiles need only one comparison per pair. Keys that beat
// this entry wait in a queue in shared memory. Before a queue can overflow, the row's warp merges it into the sorted
// list, in place in global memory. The list may therefore have any length. The order of keys is total, so the result
// does not depend on when queues are merged.
//
// With SCREENS, tensor cores first compute upper bounds of a tile's scores. If few bounds pass the comparison, their
// keys are queued with the score NaN, and get their exact score before the merge. Otherwise the whole tile is scored.
//
// With `call.parts` above 1, the keys are divided into parts of whole tiles. Each part has its own thread blocks, and
// its own lists in `call.partial`. A second launch, with `call.merged` set and one row per warp, merges these lists
// into the state.
#include "tiled/block.cuh"

__device__ __forceinline__ float not_a_number() { return __int_as_float(0x7fffffff); }
#if SCREENS
#include "screen.cuh"
#endif

constexpr int QUEUE = 32;  // entries of a queue: one for each lane

// The keys that wait to be merged into a row's list, in no particular order.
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

// The order of a list: NaN first, then descending scores. Ties go to the lower token. Empty entries have the score -inf
// and the token -1, so a key with the score -inf never enters.
__device__ __forceinline__ bool precedes(const Entry& a, const Entry& b) {
    const bool a_nan = a.score != a.score;
    const bool b_nan = b.score != b.score;
    const bool tie = (a.score == b.score) | (a_nan & b_nan);
    return tie ? a.token < b.token : a_nan | (a.score > b.score);
}

// The sorted entries of a row, in global memory.
struct List {
    REAL* scores;
    int64* tokens;

    __device__ __forceinline__ Entry operator[](int64 rank) const { return {scores[rank], tokens[rank]}; }
};

__device__ __forceinline__ List list_of_state(const Arrays& arrays, const Place& place, int64 row) {
    return {arrays.state[0].row_address<REAL>(place, row), arrays.state[1].row_address<int64>(place, row)};
}

// `call.partial` holds the tokens, of shape (parts, batches, heads, rows, width), and then the scores.
__device__ __forceinline__ List list_of_part(const Call& call, int64 width, const Place& place, int64 row, int part) {
    const int64 head = (int64(part) * call.batches + place.batch) * call.heads + place.head;
    const int64 first = (head * call.query_tokens + row) * width;
    int64* tokens = static_cast<int64*>(const_cast<void*>(call.partial));
    const int64 entries = int64(call.parts) * call.batches * call.heads * call.query_tokens * width;
    return {reinterpret_cast<REAL*>(tokens + entries) + first, tokens + first};
}

// The list into which this block merges the keys of `row`: that of its part, or else the state.
__device__ __forceinline__ List target_list(const Block& block, int64 row) {
    if (block.call.parts > 1) return list_of_part(block.call, block.arrays.width, block.place, row, block.place.part);
    return list_of_state(block.arrays, block.place, row);
}

// Merge the first `waiting` entries of `queue` into a list of `count` entries. Entries that move past its end are
// dropped. The whole warp must call this; each lane inserts one entry. It overwrites the queue.
__device__ __noinline__ void merge(Queue& queue, int waiting, List list, int64 count) {
    const auto [scores, tokens] = list;
    const int lane = threadIdx.x % 32;
    const Entry entry = {queue.scores[min(lane, waiting - 1)], queue.tokens[min(lane, waiting - 1)]};

    // Count the entries that precede this lane's entry: `rank` in the queue, and `position` in the list, by bisection.
    // Lanes without an entry come last in both.
    int rank = lane;
    int64 position = count;
    if (lane < waiting) {
        rank = 0;
#pragma unroll 4
        for (int other = 0; other < waiting; ++other)
            rank += precedes({queue.scores[other], queue.tokens[other]}, entry);
        for (int64 low = 0; low < position;) {
            const int64 middle = (low + position) >> 1;
            if (precedes(entry, {scores[middle], tokens[middle]})) position = middle;
            else low = middle + 1;
        }
    }

    // Store the positions in ascending order, in the memory of the queue.
    int64* positions = queue.tokens;
    __syncwarp();
    positions[rank] = position;
    __syncwarp();

    // Make room, starting at the end of the list. Each old entry moves back by the number of new entries before it,
    // which a bisection of `positions` finds.
#pragma unroll 1
    for (int64 end = count; end > positions[0]; end -= 32) {
        const int64 from = end - 32 + lane;
        const Entry moved = {scores[max64(from, 0)], tokens[max64(from, 0)]};
        int shift = 0;
#pragma unroll
        for (int step = QUEUE / 2; step; step /= 2) shift += positions[shift + step - 1] <= from ? step : 0;
        shift += positions[shift] <= from;
        __syncwarp();
        if (shift && from + shift < count) {
            scores[from + shift] = moved.score;
            tokens[from + shift] = moved.token;
        }
    }

    // Insert the new entry behind the old and the new entries that precede it.
    if (position + rank < count) {
        scores[position + rank] = entry.score;
        tokens[position + rank] = entry.token;
    }
    __syncwarp();
}

// A query with NaN has no neighbours: give its scores of NaN the token -1. Later keys cannot displace such entries.
// Only the state may have them, because `merge` needs entries that differ.
__device__ __noinline__ void blank_nan_query(const Call& call, const Arrays& arrays, Place place, int64 row) {
    const List list = list_of_state(arrays, place, row);
    if (list.scores[0] == list.scores[0]) return;  // NaN would come first
    const Element* query = static_cast<const Element*>(call.queries) + element_of(call.query_strides, place, row);
    bool has_nan = false;
#pragma unroll 1
    for (int d = 0; d < call.head_dim; ++d) {
        const REAL coordinate = load_element<ELEMENT, REAL>(query, d);
        has_nan |= coordinate != coordinate;
    }
#pragma unroll 1
    for (int64 rank = 0; has_nan && rank < arrays.width && list.scores[rank] != list.scores[rank]; ++rank)
        list.tokens[rank] = -1;
}

// Merge the lists of all parts into the state of this warp's row. The entries are taken 32 at a time, ordered by rank:
// the best entry of each part, then the second best of each part, and so on.
__device__ __noinline__ void merge_parts(const Call& call, const Arrays& arrays, Queue& queue) {
    const Place place = place_of<WARPS>(call);
    const int64 row = place.row + threadIdx.x / 32;
    const int64 lane = threadIdx.x % 32;
    if (row >= call.query_tokens) return;
    const List state = list_of_state(arrays, place, row);
    // `rejected` counts consecutive entries that did not enter the state. Once they include one of each part, no later
    // entry can enter, because the lists are sorted.
    for (int64 first = 0, rejected = 0; first < call.parts * arrays.width && rejected < call.parts; first += 32) {
        const int64 rank = (first + lane) / call.parts;
        const List list = list_of_part(call, arrays.width, place, row, (first + lane) % call.parts);
        const Entry entry = list[min64(rank, arrays.width - 1)];
        const bool enters = rank < arrays.width && precedes(entry, state[arrays.width - 1]);
        const uint32 entering_lanes = __ballot_sync(~0u, enters);
        // The entering lanes fill the queue without gaps.
        const uint32 slot = __popc(entering_lanes & ((1u << lane) - 1));
        if (enters) {
            queue.scores[slot] = entry.score;
            queue.tokens[slot] = entry.token;
        }
        __syncwarp();
        if (entering_lanes) merge(queue, __popc(entering_lanes), state, arrays.width);
        rejected = entering_lanes ? 0 : rejected + 32;
    }
    __syncwarp();
    if (lane == 0) blank_nan_query(call, arrays, place, row);
}

// The progress of a thread's row `i`. All lanes of the row hold the same values.
struct Selection {
    Entry last;   // a key must precede this entry to be among the best
    int waiting;  // entries in the row's queue

    // Set `last` to the last entry of the target list or of the state, whichever is better.
    __device__ __forceinline__ void read_last(const Block& block, int i) {
        last = {not_a_number(), -1};  // no key precedes this, so a row that does not exist queues nothing
        if (!block.has_row(i)) return;
        const Entry target_last = target_list(block, block.row(i))[block.arrays.width - 1];
        last = list_of_state(block.arrays, block.place, block.row(i))[block.arrays.width - 1];
        if (precedes(target_last, last)) last = target_last;
    }

    // Merge the queue of each lane's row `i`, if it has more than `limit` entries. The whole warp must call this, and
    // merges one queue after the other.
    __device__ __forceinline__ void merge_queues(const Block& block, Queue* queues, int i, int limit) {
        __syncwarp();
        // `full` has a bit for the first lane of each such row.
#pragma unroll 1
        for (uint32 full = __ballot_sync(~0u, waiting > limit && first_key() == 0); full; full &= full - 1) {
            const int lane = __popc(~full & (full - 1));  // the lowest set bit
            const int row = __shfl_sync(~0u, row_of(i), lane);
            const int count = __shfl_sync(~0u, waiting, lane);
#if SCREENS  // keys that only passed the screen have the score NaN so far
            const int slot = threadIdx.x % 32;
            REAL& score = queues[row].scores[slot];
            if (slot < count && score != score)
                score = exact_score(
                    block.call, block.place, block.column_place.head, block.place.row + row, queues[row].tokens[slot]);
            __syncwarp();
#endif
            merge(queues[row], count, target_list(block, block.place.row + row), block.arrays.width);
        }
        // The queue is empty now, and the merge may have raised the entry to beat.
        if (waiting > limit) {
            waiting = 0;
            read_last(block, i);
        }
    }

    // Queue this thread's keys of row `i` that precede `last`. `scores[n]` belongs to the key `token + key_step(n)`.
    // Unless they are `exact`, the scores are only bounds, and NaN is queued instead. The whole warp must call this.
    __device__ __forceinline__ void enqueue(
        const Block& block, Queue* queues, int i, const REAL (&scores)[KEYS], int64 token, bool exact) {
        // Bit masks of the lanes that share a row with lane 0, and with this lane.
        constexpr uint32 FIRST_ROW_LANES = ((1 << (ROW_LANES * LANE_STEP)) - 1) / ((1 << LANE_STEP) - 1);
        const int lane = threadIdx.x % 32;
        const uint32 row_lanes = FIRST_ROW_LANES << (lane & ~((ROW_LANES - 1) * LANE_STEP));
        // Bit n is set while key n has yet to be queued. Ties are tested with the thread's lowest token, which can only
        // let more keys pass.
        uint32 pending = 0;
#pragma unroll
        for (int n = 0; n < KEYS; ++n) pending |= uint32(precedes({scores[n], token}, last)) << n;
        // Each lane queues at most one key per iteration, so a queue needs room for ROW_LANES more.
#pragma unroll 1
        for (; const uint32 pending_lanes = __ballot_sync(~0u, pending); pending &= pending - 1) {
            if (pending) {
                const int next = __popc(~pending & (pending - 1));  // the lowest set bit
                const int slot = waiting + __popc(pending_lanes & row_lanes & ((1u << lane) - 1));
                REAL score = not_a_number();
                if (exact)  // scores[next], with constant indices
#pragma unroll
                    for (int n = 0; n < KEYS; ++n) score = n == next ? scores[n] : score;
                queues[row_of(i)].scores[slot] = score;
                queues[row_of(i)].tokens[slot] = token + key_step(next);
            }
            waiting += __popc(pending_lanes & row_lanes);
            merge_queues(block, queues, i, QUEUE - ROW_LANES);
        }
    }
};

// Fill the target lists of this warp's rows with empty entries.
__device__ __forceinline__ void clear_target_lists(const Block& block) {
    const int64 first = block.place.row + threadIdx.x / 32 * WARP_ROWS;
#pragma unroll 1
    for (int64 row = first; row < min64(first + WARP_ROWS, block.call.query_tokens); ++row) {
        const List list = target_list(block, row);
#pragma unroll 1
        for (int64 rank = threadIdx.x % 32; rank < block.arrays.width; rank += 32) {
            list.scores[rank] = negative_infinity(REAL(0));
            list.tokens[rank] = -1;
        }
    }
    __syncwarp();
}

// Whether more than 1/16 of the warp's `bounds` pass. Scoring the whole tile is then faster than scoring these keys one
// by one. With CHUNKED, all warps decide together, which takes a barrier.
__device__ __forceinline__ bool many_pass(const Pairs& bounds, const Block& block, const Selection (&rows)[ROWS]) {
    int passing = 0;
    Block::each_pair([&](int i, int n) { passing += block.has_row(i) && !(bounds[i][n] <= rows[i].last.score); });
#pragma unroll
    for (int offset = 1; offset < 32; offset *= 2) passing += __shfl_xor_sync(~0u, passing, offset);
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
    if (call.parts > 1) clear_target_lists(block);
    Selection rows[ROWS] = {};
#pragma unroll
    for (int i = 0; i < ROWS; ++i) rows[i].read_last(block, i);
#if SCREENS
    Screen screen;
#endif

    auto fetch = [&](const Tile& tile) { factors.fetch(tile); };
    auto arrived = [](const Tile&) {};
    auto compute = [&](const Tile& tile, const Tile&) {
        Pairs scores;
        bool exact = true;
#if SCREENS
        screen.bound(scores, factors, tile);
        block.score(scores, tile);
        exact = many_pass(scores, block, rows);  // if so, score the whole tile
#endif
        if (exact) {
            factors.multiply(scores, tile);
            block.score(scores, tile);
        }
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            // Most tiles have no key that reaches the row's last entry. Ties and NaN go on to `enqueue`.
            bool all_worse = true;
#pragma unroll
            for (int n = 0; n < KEYS; ++n) all_worse &= scores[i][n] < rows[i].last.score;
            if (__any_sync(~0u, !all_worse && block.has_row(i)))
                rows[i].enqueue(block, shared.queues, i, scores[i], tile.token(call) + first_key(), exact);
        }
    };
    block.walk(fetch, arrived, compute);

    // Merge all keys that still wait.
#pragma unroll
    for (int i = 0; i < ROWS; ++i) rows[i].merge_queues(block, shared.queues, i, 0);
    if (call.parts > 1) return;
    __syncwarp();
#pragma unroll
    for (int i = 0; i < ROWS; ++i)
        if (first_key() == 0 && block.has_row(i)) blank_nan_query(call, arrays, block.place, block.row(i));
}
