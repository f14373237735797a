// Attention for short vectors of any element type, without tensor cores. A thread keeps whole rows in registers. All
// lanes of a warp read the same key and value at once, and each applies them to its own rows.
//
//             keys of the tile:  warp 0   warp 1   ...   warp 7       all warps have the same rows, and each has
//   lane 0    rows 0, 32, ...    x x x x  x x x x        x x x x      its own keys; at the end their sums are
//   lane 1    rows 1, 33, ...    x x x x  x x x x        x x x x      merged in the order of the warps
//     ...
//
// Lanes exchange nothing, and there is no matrix product. So scores may be distances at no extra cost.
// The next tile is read into registers while this one is computed. There is one barrier per tile.
//
// A warp sums the weights and values of its keys in a tile from zero. It adds up the tiles with compensation (Knuth's
// two-sum), so that the error does not grow with the number of keys.
//
// Shared memory: two tiles of keys and values, converted to REAL, with vectors rounded up to 16 bytes:
//   SHARED_BYTES = 2 BLOCK_KEYS (16 ceil(HEAD_DIM REAL / 16) + 16 ceil(VALUE_DIM REAL / 16))
// Sources: Charlier et al., "Kernel operations on the GPU, with autodiff, without memory overflows", JMLR 22 (2021): a
// thread for each row, keys in shared memory.
// Defines: ELEMENT, ARITHMETIC (float, or double), HEAD_DIM, VALUE_DIM (not padded; 0 without values), BLOCK_ROWS,
// BLOCK_KEYS, WARPS, BLOCKS (per multiprocessor), SHARED_BYTES.
#include "plain.cuh"

constexpr int THREADS = 32 * WARPS;
constexpr int ROWS = BLOCK_ROWS / 32;                     // rows of a thread
constexpr int WARP_KEYS = BLOCK_KEYS / WARPS;             // a warp's keys of a tile
constexpr int STEP_KEYS = WARP_KEYS < 8 ? WARP_KEYS : 8;  // keys that are scored at once
static_assert(ROWS * 32 == BLOCK_ROWS && WARP_KEYS * WARPS == BLOCK_KEYS && WARP_KEYS % STEP_KEYS == 0, "whole steps");
// A row accumulates its value columns, and the sum of its weights in one more column.
constexpr int COLUMNS = VALUE_DIM + 1;
constexpr int SUM_COLUMN = VALUE_DIM;

// VALUE_DIM may be 0, but neither the length of an array nor a divisor may.
__device__ constexpr int at_least_one(int n) { return n == 0 ? 1 : n; }

// A key or value in shared memory. All lanes read the same word of it at once.
template <int WIDTH>
struct alignas(16) Vector {
    REAL elements[at_least_one(WIDTH)];
};
struct Shared {
    Vector<HEAD_DIM> keys[2][BLOCK_KEYS];
    Vector<VALUE_DIM> values[2][VALUE_DIM ? BLOCK_KEYS : 1];
};
static_assert(
    sizeof(Shared) - (VALUE_DIM ? 0 : sizeof(Shared::values)) == SHARED_BYTES, "the host computes the same size");

// The row of the block that is row i of this thread.
__device__ __forceinline__ int row_of(int i) { return threadIdx.x % 32 + 32 * i; }

// The queries and the running softmax of a thread's rows.
struct Rows {
    REAL query[ROWS][HEAD_DIM];
    REAL base[ROWS];  // the largest score so far
    CompensatedSum<REAL> acc[ROWS][COLUMNS] = {};

    // Move row i to a base that is not lower, and rescale its sums. Return the factor that they were multiplied by.
    __device__ __forceinline__ REAL raise_base(int i, REAL new_base, REAL c) {
        REAL alpha = power_of(base[i] - new_base, c);
        base[i] = new_base;
#pragma unroll
        for (int n = 0; n < COLUMNS; ++n) acc[i][n].scale(alpha);
        return alpha;
    }
};

typedef REAL Scores[ROWS][STEP_KEYS];

// Score the thread's rows against STEP_KEYS keys, including the hook (score.cuh). `keys[0]` is token number `token`.
__device__ __forceinline__ void score_keys(
    Scores& scores, const Rows& rows, const Call& call, const Place& block, const Vector<HEAD_DIM>* keys, int64 token) {
#pragma unroll
    for (int j = 0; j < STEP_KEYS; ++j) {
        const Vector<HEAD_DIM> key = keys[j];
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            REAL sum = 0;
#pragma unroll
            for (int d = 0; d < HEAD_DIM; ++d)
                sum = with_coordinate(rows.query[i][d], key.elements[d], factor_at<REAL>(call, d), sum);
            scores[i][j] = sum;
        }
    }
    score_pairs<REAL, ROWS, STEP_KEYS>(
        call, block, token, STEP_KEYS, REAL(1), [](int i) { return row_of(i); }, [](int j) { return j; },
        [&](int i, int j) -> REAL& { return scores[i][j]; });
}

// Add the warp's keys of the tile in `stage` to the rows. The tile starts at `token`, and `count` of its keys exist.
// Use MASKED unless every row sees every key. It skips the values of hidden keys, so these may hold infinities and NaN.
template <bool MASKED>
__device__ __forceinline__ void attend_keys(
    Rows& rows, const Call& call, const Place& block, const Shared& shared, int stage, int64 token, int count, REAL c) {
    const int warp_offset = threadIdx.x / 32 * WARP_KEYS;
    REAL tile_acc[ROWS][COLUMNS] = {};  // the sums of this tile alone
    TileKeys seen[ROWS] = {};           // the keys that each row sees, counted from the start of the tile
#pragma unroll
    for (int i = 0; MASKED && i < ROWS; ++i)
        seen[i] = seen_in_tile(call, block.row + row_of(i), token, count, BLOCK_KEYS);
#pragma unroll 1
    for (int begin = warp_offset; begin < warp_offset + WARP_KEYS; begin += STEP_KEYS) {
        Scores scores;
        score_keys(scores, rows, call, block, shared.keys[stage] + begin, token + begin);

        // Mask the scores, and raise the base of each row that has a new largest score.
        if (MASKED)
            select_pairs<REAL, ROWS, STEP_KEYS>(
                call, block, token + begin, [](int i) { return row_of(i); }, [](int j) { return j; },
                [&](int i, int j) -> REAL& { return scores[i][j]; });
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            REAL best = LOWEST;
#pragma unroll
            for (int j = 0; j < STEP_KEYS; ++j) {
                REAL& score = scores[i][j];
                if (MASKED && (begin + j < seen[i].low || begin + j >= seen[i].high))
                    score = negative_infinity(REAL(0));
                best = score > best ? score : best;
            }
            if (best > rows.base[i]) {
                REAL alpha = rows.raise_base(i, best, c);
#pragma unroll
                for (int n = 0; n < COLUMNS; ++n) tile_acc[i][n] *= alpha;
            }
        }

        // Accumulate the weights and the weighted values.
#pragma unroll
        for (int j = 0; j < STEP_KEYS; ++j) {
            const Vector<VALUE_DIM> value = VALUE_DIM ? shared.values[stage][begin + j] : Vector<VALUE_DIM>();
#pragma unroll
            for (int i = 0; i < ROWS; ++i) {
                if (MASKED && scores[i][j] == negative_infinity(REAL(0))) continue;
                REAL weight = weight_of(scores[i][j] - rows.base[i], c);  // e^(scale (score - base)) 2^-UNIT
                tile_acc[i][SUM_COLUMN] += weight;
#pragma unroll
                for (int n = 0; n < VALUE_DIM; ++n) tile_acc[i][n] = fma(weight, value.elements[n], tile_acc[i][n]);
            }
        }
    }
#pragma unroll
    for (int i = 0; i < ROWS; ++i)
#pragma unroll
        for (int n = 0; n < COLUMNS; ++n) rows.acc[i][n].add(tile_acc[i][n]);
}

// This thread's elements of the next tile of keys or values. They wait in registers on their way to shared memory.
template <int WIDTH>
struct Prefetched {
    static constexpr int COUNT = (BLOCK_KEYS * WIDTH + THREADS - 1) / THREADS;
    REAL elements[at_least_one(COUNT)];

    // Call `action(i, key, coordinate)` for each elements[i]. The key of the last one may lie beyond the tile.
    template <typename Action>
    __device__ static __forceinline__ void for_each(Action action) {
#pragma unroll
        for (int i = 0, n = threadIdx.x; i < COUNT; ++i, n += THREADS)
            action(i, n / at_least_one(WIDTH), n % at_least_one(WIDTH));
    }

    // Read `count` vectors of a piece from number `offset` on. The rest of the tile becomes zeros.
    __device__ __forceinline__ void read(
        const void* from, const Strides& strides, const Place& block, int offset, int count) {
        const int64 first = key_element_of(strides, block, offset);
        for_each([&](int i, int key, int d) {
            elements[i] = key < count ? load_element<ELEMENT, REAL>(from, first + key * strides.token + d) : 0;
        });
    }

    __device__ __forceinline__ void write(Vector<WIDTH>* to) const {
        for_each([&](int i, int key, int d) {
            if (key < BLOCK_KEYS) to[key].elements[d] = elements[i];
        });
    }
};

// Merge the sums of all warps into warp 0, one warp after the other. They pass through the shared memory of the tiles,
// which is free by now, one row per lane at a time.
__device__ __forceinline__ void join_warps(Rows& rows, Shared& shared, REAL c) {
    struct SentRows {
        REAL base[32];
        CompensatedSum<REAL> acc[COLUMNS][32];
    };
    static_assert(sizeof(SentRows) <= SHARED_BYTES, "the rows of all lanes fit there");
    SentRows& sent = reinterpret_cast<SentRows&>(shared);
    const int warp = threadIdx.x / 32;
    const int lane = threadIdx.x % 32;
#pragma unroll 1
    for (int sender = 1; sender < WARPS; ++sender)
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            __syncthreads();
            if (warp == sender) {
                sent.base[lane] = rows.base[i];
#pragma unroll
                for (int n = 0; n < COLUMNS; ++n) sent.acc[n][lane] = rows.acc[i][n];
            }
            __syncthreads();
            if (warp > 0) continue;
            // Convert both sums to the higher base. `high` is a rounded sum, and `low` the sum of its rounding errors.
            if (sent.base[lane] > rows.base[i]) rows.raise_base(i, sent.base[lane], c);
            const REAL alpha = power_of(sent.base[lane] - rows.base[i], c);
#pragma unroll
            for (int n = 0; n < COLUMNS; ++n) {
                rows.acc[i][n].add(sent.acc[n][lane].high * alpha);
                rows.acc[i][n].low += sent.acc[n][lane].low * alpha;
            }
        }
}

// Merge the thread's rows into the state, or finish them (state.cuh).
__device__ __forceinline__ void end_block(const Rows& rows, const Call& call, const Place& block) {
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        const int64 row = block.row + row_of(i);
        const CompensatedSum<REAL>& sum = rows.acc[i][SUM_COLUMN];
        bool exists = row < call.query_tokens;
        bool saw_no_key = rows.base[i] == LOWEST && sum.high == 0;
        Base base = base_of(call.scale, rows.base[i], saw_no_key ? negative_infinity(0.0) : UNIT * LN2);
        RowEnd end = end_of_row<REAL>(call, block, row, base, sum.value(), exists, /*writer=*/exists);
        if (!exists) continue;
#pragma unroll
        for (int n = 0; n < VALUE_DIM; ++n) end_element<REAL>(call, block, row, n, end, rows.acc[i][n].value());
    }
}

extern "C" __global__ void __launch_bounds__(THREADS, BLOCKS) attend(const __grid_constant__ Call call) {
    extern __shared__ __align__(16) char memory[];
    Shared& shared = *reinterpret_cast<Shared*>(memory);
    const Place block = place_of<BLOCK_ROWS>(call);
    const BlockView& view = view_of_rows<THREADS>(call, block, BLOCK_ROWS);
    // The factor from products to exponents: of 2 in float, and of e in double.
    const REAL c = sizeof(REAL) == 4 ? REAL(call.scale * LOG2E) : REAL(call.scale);

    // Load the queries. Rows beyond the last one repeat it. A launch that only finishes a state has no queries.
    Rows rows;
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        int64 start = element_of(call.query_strides, block, min64(block.row + row_of(i), call.query_tokens - 1));
        rows.base[i] = LOWEST;
#pragma unroll
        for (int d = 0; d < HEAD_DIM; ++d)
            rows.query[i][d] = call.queries ? load_element<ELEMENT, REAL>(call.queries, start + d) : REAL(0);
    }

    Walk<BLOCK_KEYS> walk(call, view);
    Prefetched<HEAD_DIM> keys;
    Prefetched<VALUE_DIM> values;
    auto prefetch = [&] {
        keys.read(call.pieces[walk.piece].keys, call.key_strides, block, walk.offset, walk.count(call));
        values.read(call.pieces[walk.piece].values, call.value_strides, block, walk.offset, walk.count(call));
    };
    if (walk.more(call)) {
        prefetch();
        keys.write(shared.keys[0]);
        values.write(shared.values[0]);
    }
    __syncthreads();

    for (int stage = 0; walk.more(call); stage ^= 1) {
        const int64 token = walk.token(call);
        const int count = walk.count(call);
        const bool full = walk.full(call, view);  // whether every row sees every key of the tile
        walk.step(call, view);  // from here on, `walk` is at the next tile
        const bool more = walk.more(call);
        if (more) prefetch();
        if (full) attend_keys</*MASKED=*/false>(rows, call, block, shared, stage, token, count, c);
        else attend_keys</*MASKED=*/true>(rows, call, block, shared, stage, token, count, c);
        if (more) {
            keys.write(shared.keys[stage ^ 1]);
            values.write(shared.values[stage ^ 1]);
        }
        __syncthreads();
    }
    join_warps(rows, shared, c);
    if (threadIdx.x < 32) end_block(rows, call, block);  // warp 0 now has the sums of all warps
}
