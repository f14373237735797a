// Attention in float32 and float64 for a few rows against many keys, without tensor cores, as fast as keys and values
// can be read.
//
// All warps have the same BLOCK_ROWS rows, and each warp has its own BLOCK_KEYS keys of a tile. Their sums are merged
// at the end. A group of LANES lanes shares a key, and each lane reads it in words of 16 bytes. So a warp reads
// GROUPS = 32 / LANES keys at once, and needs STEPS such steps for its BLOCK_KEYS keys.
//
//   scores    Each lane computes its part of the dot product for every row and step. The group then adds up the parts,
//             and spreads the sums over its lanes. In the end each lane owns LANE_SCORES scores, all of one row.
//   weights   The owner of a score computes its weight. The lanes that multiply values fetch it from there.
//
// Each span is summed from zero, and the spans are added up with compensation (Knuth's two-sum).
//
// Shared memory: at the end, the sums of all warps: SHARED_BYTES = WARPS BLOCK_ROWS (WIDTH + 2) sizeof(REAL)
// Defines: ELEMENT, ARITHMETIC, HEAD_DIM and VALUE_DIM (both WIDTH, a power of two), BLOCK_ROWS and BLOCK_KEYS (powers
// of two), WARPS, BLOCKS (per multiprocessor), SHARED_BYTES.
#include "copy.cuh"
#include "irregular.cuh"
#include "plain.cuh"

constexpr int THREADS = 32 * WARPS;
constexpr int TILE_KEYS = WARPS * BLOCK_KEYS;
constexpr int ROWS = BLOCK_ROWS;
constexpr int WIDTH = HEAD_DIM;

constexpr int WORD = 16 / sizeof(REAL);                       // elements in a word
constexpr int LANES = WIDTH / WORD < 32 ? WIDTH / WORD : 32;  // lanes in a group
constexpr int WORDS = WIDTH / WORD / LANES;                   // words that a lane has of a vector
constexpr int LANE_COLUMNS = WORDS * WORD;                    // elements that a lane has of a vector
constexpr int GROUPS = 32 / LANES;
constexpr int STEPS = BLOCK_KEYS / GROUPS;

// A group computes GROUP_SCORES scores per tile; score r * STEPS + s belongs to row r and step s. The lanes own them in
// this order. If there are fewer scores than lanes, several lanes own copies of the same score.
constexpr int GROUP_SCORES = ROWS * STEPS;
constexpr int LANE_SCORES = GROUP_SCORES > LANES ? GROUP_SCORES / LANES : 1;
constexpr int LANES_PER_SCORE = GROUP_SCORES > LANES ? 1 : LANES / GROUP_SCORES;
constexpr int LANES_PER_ROW = LANES / ROWS;
static_assert(HEAD_DIM == VALUE_DIM && LANES * GROUPS == 32 && STEPS * GROUPS == BLOCK_KEYS, "whole steps");
static_assert(LANES_PER_ROW >= 1, "the scores that a lane owns are of one row");

struct Shared {
    REAL base[WARPS][ROWS];
    REAL sum[WARPS][ROWS];
    REAL acc[WARPS][ROWS][WIDTH];
};
static_assert(sizeof(Shared) == SHARED_BYTES, "the host computes the same size");

// The row of the block whose scores this lane owns.
__device__ __forceinline__ int lane_row() { return threadIdx.x % LANES / LANES_PER_ROW; }

// The step of the lane's first score. Its score i belongs to step lane_first_step() + i.
__device__ __forceinline__ int lane_first_step() { return threadIdx.x % LANES * GROUP_SCORES / LANES % STEPS; }

// The value that `x` has in the lanes that own row r.
__device__ __forceinline__ REAL value_for_row(REAL x, int r) { return __shfl_sync(~0u, x, r * LANES_PER_ROW, LANES); }

// Reduce `x` by `join`, a sum or a maximum, over all lanes of the warp that own the same row.
template <typename Join>
__device__ __forceinline__ REAL reduce_over_row(REAL x, Join join) {
#pragma unroll
    for (int offset = 1; offset < 32; offset *= 2)
        if (offset < LANES_PER_ROW || offset >= LANES) x = join(x, __shfl_xor_sync(~0u, x, offset));
    return x;
}

// A lane's words of one query, key or value.
struct Vector {
    REAL words[WORDS][WORD];

    // Columns from `dim` on become zeros, and so does a vector that does not exist.
    __device__ __forceinline__ void load(const REAL* from, int dim, bool exists) {
#pragma unroll
        for (int word = 0; word < WORDS; ++word) {
            int column = (word * LANES + threadIdx.x % LANES) * WORD;
            const uint4 bits = load_word(from + column, exists && column < dim);
            memcpy(words[word], &bits, sizeof(bits));
        }
    }
};

// A lane's part of the warp's keys or values in a tile.
struct Tile {
    Vector steps[STEPS];

    // Load the vectors of a piece from number `first` on. Only `count` of them exist; the others become zeros.
    __device__ __forceinline__ void load(
        const void* array, const Strides& strides, const Place& block, int64 first, int dim, int count) {
        const REAL* from = static_cast<const REAL*>(array) + key_element_of(strides, block, first);
#pragma unroll
        for (int s = 0; s < STEPS; ++s) {
            int key = s * GROUPS + threadIdx.x % 32 / LANES;
            steps[s].load(from + key * strides.token, dim, key < count);
        }
    }

    // Replace infinities and NaN by 0 (irregular.cuh). The warp's first key is `first_token`.
    __device__ __forceinline__ void clear_irregular(const BlockView& view, int64 first_token) {
        clear_registers<BLOCK_KEYS>(view, first_token, [&](auto visit) {
#pragma unroll
            for (int s = 0; s < STEPS; ++s)
#pragma unroll
                for (int word = 0; word < WORDS; ++word) {
                    uint4 bits;
                    memcpy(&bits, steps[s].words[word], sizeof(bits));
                    visit(bits, s * GROUPS + threadIdx.x % 32 / LANES);
                    memcpy(steps[s].words[word], &bits, sizeof(bits));
                }
        });
    }
};

// The running softmax of a lane in the current span.
struct Rows {
    REAL base;                    // the largest score so far of `lane_row()`
    REAL sum;                     // the sum of the weights that this lane owns
    REAL acc[ROWS][WORDS][WORD];  // this lane's columns of all rows, summed over the keys of its group

    __device__ __forceinline__ void clear_sums() {
        sum = 0;
#pragma unroll
        for (int r = 0; r < ROWS; ++r)
            for (int n = 0; n < LANE_COLUMNS; ++n) acc[r][n / WORD][n % WORD] = 0;
    }
};

// The sums over the closed spans. They are used once per span, so they live in local memory.
struct Totals {
    REAL base;
    CompensatedSum<REAL> sum;
    CompensatedSum<REAL> acc[ROWS][LANE_COLUMNS];

    __device__ __forceinline__ Totals() : base(LOWEST), sum({0, 0}) {
        for (int n = 0; n < ROWS * LANE_COLUMNS; ++n) acc[n / LANE_COLUMNS][n % LANE_COLUMNS] = {0, 0};
        asm volatile("" ::"l"(this) : "memory");  // the address escapes, so the compiler must keep the struct in memory
    }

    // Convert the totals to the base of `rows`, which is never lower, and add the span in `rows`.
    __device__ __forceinline__ void add(const Rows& rows, REAL c) {
        REAL alpha = base == rows.base ? REAL(1) : power_of(base - rows.base, c);
        base = rows.base;
        sum.scale(alpha);
        sum.add(rows.sum);
#pragma unroll
        for (int r = 0; r < ROWS; ++r) {
            REAL row_alpha = value_for_row(alpha, r);
#pragma unroll
            for (int n = 0; n < LANE_COLUMNS; ++n) {
                acc[r][n].scale(row_alpha);
                acc[r][n].add(rows.acc[r][n / WORD][n % WORD]);
            }
        }
    }
};

// Sum the `partial` dot products over the lanes of a group, and give each lane the `sums` that it owns. `partial` is
// overwritten. In each round a lane keeps one half of its partial sums, and trades the other half with a partner. Once
// a single one is left, both partners keep its sum.
__device__ __forceinline__ void reduce_scatter(REAL (&sums)[LANE_SCORES], REAL (&partial)[GROUP_SCORES]) {
    int count = GROUP_SCORES;
#pragma unroll
    for (int offset = LANES / 2; offset; offset /= 2) {
        if (count > 1) {
            count /= 2;
            bool keeps_upper = threadIdx.x & offset;
#pragma unroll
            for (int i = 0; i < count; ++i) {
                REAL sent = keeps_upper ? partial[i] : partial[i + count];
                REAL kept = keeps_upper ? partial[i + count] : partial[i];
                partial[i] = kept + __shfl_xor_sync(~0u, sent, offset);
            }
        } else {
            partial[0] += __shfl_xor_sync(~0u, partial[0], offset);
        }
    }
#pragma unroll
    for (int i = 0; i < LANE_SCORES; ++i) sums[i] = partial[i];
}

// Compute the dot products or squared distances of all rows and the warp's keys. `scores` gets those of this lane.
__device__ __forceinline__ void score_keys(
    REAL (&scores)[LANE_SCORES], const Vector (&queries)[ROWS], const Tile& keys, const Call& call) {
    REAL partial[GROUP_SCORES];
#pragma unroll
    for (int r = 0; r < ROWS; ++r)
#pragma unroll
        for (int s = 0; s < STEPS; ++s) {
            REAL sum = 0;
#pragma unroll
            for (int n = 0; n < LANE_COLUMNS; ++n) {
                int word = n / WORD;
                int e = n % WORD;
                int column = (word * LANES + threadIdx.x % LANES) * WORD + e;
                // Only distances have factors. Columns past `head_dim` are zeros, so any factor will do for them.
                sum = with_coordinate(
                    queries[r].words[word][e], keys.steps[s].words[word][e],
                    factor_at<REAL>(call, min(column, call.head_dim - 1)), sum);
            }
            partial[r * STEPS + s] = sum;
        }
    reduce_scatter(scores, partial);
}

// Apply the score hook (score.cuh) to the lane's products, and set the scores of hidden keys to -inf.
// The warp's keys start at `first_token`, and `count` of them exist. In a `full` tile every row sees every key.
__device__ __forceinline__ void apply_hook_and_mask(
    REAL (&scores)[LANE_SCORES], const Call& call, const Place& block, int64 first_token, int count, bool full) {
    if (!SCORED && full) return;
    const Interval seen = visible_keys(call, min64(block.row + lane_row(), call.query_tokens - 1));
#pragma unroll
    for (int i = 0; i < LANE_SCORES; ++i) {
        int key = (lane_first_step() + i) * GROUPS + threadIdx.x % 32 / LANES;
        score_pairs<REAL, 1, 1>(
            call, block, first_token + key, 1, REAL(1), [&](int) { return lane_row(); }, [](int) { return 0; },
            [&](int, int) -> REAL& { return scores[i]; });
        if (!full)
            select_pairs<REAL, 1, 1>(
                call, block, first_token + key, [&](int) { return lane_row(); }, [](int) { return 0; },
                [&](int, int) -> REAL& { return scores[i]; });
        if (!full && (key >= count || first_token + key < seen.low || first_token + key >= seen.high))
            scores[i] = negative_infinity(REAL(0));
    }
}

// One step of the online softmax: replace the scores by their weights. A row with a new largest score takes it as its
// base, and its sums are rescaled. A lane has the base and the sum of its own row, but accumulators of all rows.
__device__ __forceinline__ void update_softmax(REAL (&scores)[LANE_SCORES], Rows& rows, REAL c) {
    REAL best = scores[0];
#pragma unroll
    for (int i = 1; i < LANE_SCORES; ++i) best = scores[i] > best ? scores[i] : best;
    if (__any_sync(~0u, best > rows.base)) {
        best = reduce_over_row(best, [](REAL a, REAL b) { return a > b ? a : b; });
        REAL base = best > rows.base ? best : rows.base;
        REAL alpha = power_of(rows.base - base, c);  // e^(scale (old base - new base))
        rows.base = base;
        rows.sum *= alpha;
#pragma unroll
        for (int r = 0; r < ROWS; ++r) {
            REAL row_alpha = value_for_row(alpha, r);  // from a lane that owns row r
#pragma unroll
            for (int n = 0; n < LANE_COLUMNS; ++n) rows.acc[r][n / WORD][n % WORD] *= row_alpha;
        }
    }
#pragma unroll
    for (int i = 0; i < LANE_SCORES; ++i) {
        scores[i] = weight_of(scores[i] - rows.base, c);
        // If several lanes own a score, only the first adds its weight.
        if (LANES_PER_SCORE == 1 || threadIdx.x % LANES_PER_SCORE == 0) rows.sum += scores[i];
    }
}

// O += P V for the warp's keys. Each weight comes from the lane that owns it.
__device__ __forceinline__ void add_values(Rows& rows, const REAL (&weights)[LANE_SCORES], const Tile& values) {
#pragma unroll
    for (int r = 0; r < ROWS; ++r)
#pragma unroll
        for (int s = 0; s < STEPS; ++s) {
            const int index = r * STEPS + s;
            REAL weight = __shfl_sync(~0u, weights[index % LANE_SCORES], index * LANES / GROUP_SCORES, LANES);
#pragma unroll
            for (int n = 0; n < LANE_COLUMNS; ++n) {
                REAL& acc = rows.acc[r][n / WORD][n % WORD];
                acc = fma(weight, values.steps[s].words[n / WORD][n % WORD], acc);
            }
        }
}

// Add up the totals of the warp's groups, and leave the result in shared memory.
__device__ __forceinline__ void leave(Totals& totals, Shared& shared) {
    const int warp = threadIdx.x / 32;
    const int lane = threadIdx.x % 32;
    REAL sum = reduce_over_row(totals.sum.value(), [](REAL a, REAL b) { return a + b; });
    if (lane < LANES && lane % LANES_PER_ROW == 0) {
        shared.base[warp][lane_row()] = totals.base;
        shared.sum[warp][lane_row()] = sum;
    }
#pragma unroll 1
    for (int r = 0; r < ROWS; ++r)
        for (int n = 0; n < LANE_COLUMNS; ++n) {
            REAL value = totals.acc[r][n].value();
            for (int offset = LANES; offset < 32; offset *= 2) value += __shfl_xor_sync(~0u, value, offset);
            if (lane < LANES) shared.acc[warp][r][(n / WORD * LANES + lane) * WORD + n % WORD] = value;
        }
}

// Combine the sums that all warps left in shared memory. Then merge the rows into the state, or finish them
// (state.cuh). Each warp takes every WARPS-th row.
__device__ __forceinline__ void end_rows(
    const Call& call, const Place& block, const Shared& shared, REAL c, double* block_lse) {
    for (int r = threadIdx.x / 32; r < ROWS; r += WARPS) {
        const int64 row = block.row + r;
        REAL top = LOWEST;   // the highest base of any warp
        REAL factor[WARPS];  // converts a warp's sums to that base
        double sum = 0;
        for (int warp = 0; warp < WARPS; ++warp) top = shared.base[warp][r] > top ? shared.base[warp][r] : top;
        for (int warp = 0; warp < WARPS; ++warp) {
            factor[warp] = shared.base[warp][r] == top ? REAL(1) : power_of(shared.base[warp][r] - top, c);
            sum += double(shared.sum[warp][r]) * factor[warp];
        }
        const bool exists = row < call.query_tokens;
        const bool saw_no_key = top == LOWEST && sum == 0;
        // Weights have an extra factor of 2^-UNIT (plain.cuh), which counts as a part of the base.
        Base base = base_of(call.scale, top, saw_no_key ? negative_infinity(0.0) : UNIT * LN2);
        const bool writer = exists && threadIdx.x % 32 == 0;  // the lane that stores m and l, or lse
        RowEnd end = end_of_row<REAL>(call, block, row, base, sum, exists, writer, block_lse);
        for (int column = threadIdx.x % 32; exists && column < call.value_dim; column += 32) {
            double value = 0;
            for (int warp = 0; warp < WARPS; ++warp) value += double(shared.acc[warp][r][column]) * factor[warp];
            end_element<REAL>(call, block, row, column, end, value);
        }
    }
}

extern "C" __global__ void __launch_bounds__(THREADS, BLOCKS) attend(const __grid_constant__ Call call) {
    extern __shared__ __align__(16) char memory[];
    Shared& shared = *reinterpret_cast<Shared*>(memory);
    const Place block = place_of<BLOCK_ROWS>(call);
    reset_cleared_keys();
    const BlockView& view = view_of_rows<THREADS>(call, block, BLOCK_ROWS);
    // The factor from products to exponents: of 2 in float, and of e in double.
    const REAL c = sizeof(REAL) == 4 ? REAL(call.scale * LOG2E) : REAL(call.scale);
    const int warp_offset = threadIdx.x / 32 * BLOCK_KEYS;  // the warp's first key in a tile

    Walk<TILE_KEYS> walk(call, view);
    Tile keys;
    Tile values;
    auto load_keys = [&]() {
        const Piece& piece = call.pieces[walk.piece];
        keys.load(
            piece.keys, call.key_strides, block, walk.offset + warp_offset, call.head_dim,
            int(piece.tokens) - walk.offset - warp_offset);
    };
    auto load_values = [&]() {
        const Piece& piece = call.pieces[walk.piece];
        values.load(
            piece.values, call.value_strides, block, walk.offset + warp_offset, call.value_dim,
            int(piece.tokens) - walk.offset - warp_offset);
    };

    // Load the first tile and the queries.
    if (walk.more(call)) {
        load_keys();
        load_values();
    }
    Vector queries[ROWS];
#pragma unroll
    for (int r = 0; r < ROWS; ++r)
        queries[r].load(
            static_cast<const REAL*>(call.queries) + element_of(call.query_strides, block, block.row + r),
            call.head_dim, block.row + r < call.query_tokens);

    Totals totals;  // the sums of the closed spans
    Rows rows;      // the sums of the current span
    rows.base = LOWEST;
    rows.clear_sums();
    int span_keys = 0;
    while (walk.more(call)) {
        REAL scores[LANE_SCORES];
        score_keys(scores, queries, keys, call);
        const int64 token = walk.token(call) + warp_offset;
        const int count = walk.count(call) - warp_offset;
        const bool full = walk.full(call, view);  // whether every row sees every key of the tile
        walk.step(call, view);  // from here on, `walk` is at the next tile
        span_keys += BLOCK_KEYS;
        const bool more = walk.more(call);
        if (more) load_keys();
        apply_hook_and_mask(scores, call, block, token, count, full);
        update_softmax(scores, rows, c);
        if (!full) values.clear_irregular(view, token);  // a weight of 0 would not hide an infinity or NaN
        add_values(rows, scores, values);
        if (more) load_values();
        if (!more || span_keys >= call.span_keys) {
            totals.add(rows, c);
            rows.clear_sums();
            span_keys = 0;
        }
    }

    // Each warp leaves its totals in shared memory. `end_rows` combines and stores them. Then the cleared values are
    // added to the rows that see them (irregular.cuh).
    leave(totals, shared);
    __syncthreads();
    __shared__ RestoreScratch restoring;  // not in `memory`, which `end_rows` still reads
    end_and_restore<REAL, THREADS>(
        call, block, view, &restoring, [&](double* lse) { end_rows(call, block, shared, c, lse); });
}
