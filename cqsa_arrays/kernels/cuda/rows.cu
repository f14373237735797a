// attend, short vectors of any element type by plain arithmetic: a thread has its rows to itself, with all their numbers in
// registers, and every key and value that it reads serves the rows of a whole warp.
//
//             keys of the tile:  warp 0   warp 1   ...   warp 7       each warp has the same rows of the block and its own
//   lane 0    rows 0, 32, ...    x x x x  x x x x        x x x x      keys; at the end their sums are merged in the order
//   lane 1    rows 1, 33, ...    x x x x  x x x x        x x x x      of the warps
//     ...
//
// Nothing is exchanged between lanes, and there is no product of a matrix: so scores may be distances, and cost no more.
// The next tile is read into registers while this one is computed; one barrier a tile.
//
// Sums: the weights and values of a warp's keys of a tile are added up from zero, and their sums with what rounding leaves
// (Knuth's two-sum), so that the error does not grow with the number of keys.
//
// Shared memory: two tiles of keys and values in the arithmetic REAL, vectors rounded up to 16 bytes:
//   SHARED_BYTES = 2 BLOCK_KEYS (16 ceil(HEAD_DIM REAL / 16) + 16 ceil(VALUE_DIM REAL / 16))
// Sources: Charlier et al., "Kernel operations on the GPU, with autodiff, without memory overflows", JMLR 22 (2021): a
// thread for each row, keys in shared memory.
// Defines: ELEMENT, ARITHMETIC (float, or double), HEAD_DIM, VALUE_DIM (exactly, 0 without values), BLOCK_ROWS, BLOCK_KEYS,
// WARPS, SHARED_BYTES.
#include "plain.cuh"

constexpr int THREADS = 32 * WARPS, ROWS = BLOCK_ROWS / 32, WARP_KEYS = BLOCK_KEYS / WARPS;
constexpr int STEP_KEYS = WARP_KEYS < 8 ? WARP_KEYS : 8, COLUMNS = VALUE_DIM + 1;

// A key or value in shared memory, whose words all lanes read at once.
template <int WIDTH>
struct alignas(16) Vector {
    REAL at[WIDTH + !WIDTH];
};
struct Shared {
    Vector<HEAD_DIM> keys[2][BLOCK_KEYS];
    Vector<VALUE_DIM> values[2][VALUE_DIM ? BLOCK_KEYS : 1];
};
static_assert(sizeof(Shared) - (VALUE_DIM ? 0 : sizeof(Shared::values)) == SHARED_BYTES, "the host computes the same size");

// Of a thread's rows: block row  lane + 32 i. `base` is the largest score so far. The last column is the sum of the weights.
struct Rows {
    REAL query[ROWS][HEAD_DIM], base[ROWS];
    LongSum<REAL> acc[ROWS][COLUMNS] = {};

    // The row goes over to a base that is not lower; by what its weights are multiplied.
    __device__ __forceinline__ REAL raise(int i, REAL to, REAL c) {
        REAL alpha = power_of(base[i] - to, c);
        base[i] = to;
#pragma unroll
        for (int n = 0; n < COLUMNS; ++n) acc[i][n].scale(alpha);
        return alpha;
    }
};

__device__ __forceinline__ int row_of(int i) { return threadIdx.x % 32 + 32 * i; }

typedef REAL Scores[ROWS][STEP_KEYS];

// Scores of the keys from `keys` on, the first of which is `token`.
__device__ __forceinline__ void score_keys(
    Scores& scores, const Rows& rows, const Call& call, const Place& block, const Vector<HEAD_DIM>* keys, int64 token) {
#pragma unroll
    for (int j = 0; j < STEP_KEYS; ++j) {
        const Vector<HEAD_DIM> key = keys[j];
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            REAL sum = 0;
#pragma unroll
            for (int d = 0; d < HEAD_DIM; ++d) sum = with_coordinate(rows.query[i][d], key.at[d], factor_at<REAL>(call, d), sum);
            scores[i][j] = sum;
        }
    }
    score_pairs<REAL, ROWS, STEP_KEYS>(
        call, block, token, STEP_KEYS, REAL(1), [](int i) { return row_of(i); }, [](int j) { return j; },
        [&](int i, int j) -> REAL& { return scores[i][j]; });
}

// A warp's keys of the tile in `stage`, whose first key is `token`. Where not every row sees every key, `MASKED`, keys that a
// row does not see are never multiplied.
template <bool MASKED>
__device__ __forceinline__ void attend_keys(
    Rows& rows, const Call& call, const Place& block, const Shared& shared, int stage, int64 token, int count, REAL c) {
    const int first = threadIdx.x / 32 * WARP_KEYS;
    REAL acc[ROWS][COLUMNS] = {};
    Seen seen[ROWS] = {};
#pragma unroll
    for (int i = 0; MASKED && i < ROWS; ++i) seen[i] = seen_in_tile(call, block.row + row_of(i), token, count, BLOCK_KEYS);
#pragma unroll 1
    for (int from = first; from < first + WARP_KEYS; from += STEP_KEYS) {
        Scores scores;
        score_keys(scores, rows, call, block, shared.keys[stage] + from, token + from);
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            REAL best = LOWEST;
#pragma unroll
            for (int j = 0; j < STEP_KEYS; ++j) {
                REAL& score = scores[i][j];
                if (MASKED && (from + j < seen[i].low || from + j >= seen[i].high)) score = negative_infinity(REAL(0));
                best = score > best ? score : best;
            }
            if (best > rows.base[i]) {
                REAL alpha = rows.raise(i, best, c);
#pragma unroll
                for (int n = 0; n < COLUMNS; ++n) acc[i][n] *= alpha;
            }
        }
#pragma unroll
        for (int j = 0; j < STEP_KEYS; ++j) {
            const Vector<VALUE_DIM> value = VALUE_DIM ? shared.values[stage][from + j] : Vector<VALUE_DIM>();
#pragma unroll
            for (int i = 0; i < ROWS; ++i) {
                if (MASKED && scores[i][j] == negative_infinity(REAL(0))) continue;
                REAL weight = weight_of(scores[i][j] - rows.base[i], c);
                acc[i][VALUE_DIM] += weight;
#pragma unroll
                for (int n = 0; n < VALUE_DIM; ++n) acc[i][n] = fma(weight, value.at[n], acc[i][n]);
            }
        }
    }
#pragma unroll
    for (int i = 0; i < ROWS; ++i)
#pragma unroll
        for (int n = 0; n < COLUMNS; ++n) rows.acc[i][n].add(acc[i][n]);
}

// A tile on its way: this thread's numbers of it.
template <int WIDTH>
struct Incoming {
    static constexpr int COUNT = (BLOCK_KEYS * WIDTH + THREADS - 1) / THREADS;
    REAL at[COUNT + !COUNT];

    // Calls `action(i, key, coordinate)` for each of them.
    template <typename Action>
    __device__ static __forceinline__ void each(Action action) {
#pragma unroll
        for (int i = 0, n = threadIdx.x; i < COUNT; ++i, n += THREADS) action(i, n / (WIDTH + !WIDTH), n % (WIDTH + !WIDTH));
    }
    __device__ __forceinline__ void read(const void* from, const Strides& strides, const Place& block, int offset, int count) {
        const int64 first = element_of(strides, block, offset);
        each([&](int i, int key, int d) { at[i] = key < count ? load_element<ELEMENT, REAL>(from, first + key * strides.token + d) : 0; });
    }
    __device__ __forceinline__ void write(Vector<WIDTH>* to) const {
        each([&](int i, int key, int d) {
            if (key < BLOCK_KEYS) to[key].at[d] = at[i];
        });
    }
};

// The first warp gets the sums of the others, one after the other, through shared memory that is free.
__device__ __forceinline__ void join_warps(Rows& rows, Shared& shared, REAL c) {
    struct Room {
        REAL base[32];
        LongSum<REAL> acc[COLUMNS][32];
    }& room = reinterpret_cast<Room&>(shared);
    static_assert(sizeof(Room) <= SHARED_BYTES, "the rows of all lanes fit there");
    const int warp = threadIdx.x / 32, lane = threadIdx.x % 32;
#pragma unroll 1
    for (int from = 1; from < WARPS; ++from)
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            __syncthreads();
            if (warp == from) {
                room.base[lane] = rows.base[i];
#pragma unroll
                for (int n = 0; n < COLUMNS; ++n) room.acc[n][lane] = rows.acc[i][n];
            }
            __syncthreads();
            if (warp > 0) continue;
            if (room.base[lane] > rows.base[i]) rows.raise(i, room.base[lane], c);
            const REAL alpha = power_of(room.base[lane] - rows.base[i], c);
#pragma unroll
            for (int n = 0; n < COLUMNS; ++n)
                rows.acc[i][n].add(room.acc[n][lane].high * alpha), rows.acc[i][n].low += room.acc[n][lane].low * alpha;
        }
}

// Merge the rows into the state, or finish them.
__device__ __forceinline__ void end_block(const Rows& rows, const Call& call, const Place& block) {
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        const int64 row = block.row + row_of(i);
        const LongSum<REAL>& sum = rows.acc[i][VALUE_DIM];
        bool exists = row < call.query_tokens, none = rows.base[i] == LOWEST && sum.high == 0;
        Base base = base_of(call.scale, rows.base[i], none ? negative_infinity(0.0) : UNIT * LN2);
        RowEnd end = end_of_row<REAL>(call, block, row, base, sum.value(), exists, exists);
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
    const REAL c = sizeof(REAL) == 4 ? REAL(call.scale * LOG2E) : REAL(call.scale);
    Rows rows;
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        int64 at = element_of(call.query_strides, block, least(block.row + row_of(i), call.query_tokens - 1));
        rows.base[i] = LOWEST;
#pragma unroll
        for (int d = 0; d < HEAD_DIM; ++d) rows.query[i][d] = call.queries ? load_element<ELEMENT, REAL>(call.queries, at + d) : REAL(0);
    }
    Walk<BLOCK_KEYS> walk(call, view);
    Incoming<HEAD_DIM> keys;
    Incoming<VALUE_DIM> values;
    auto read = [&] {
        keys.read(call.pieces[walk.piece].keys, call.key_strides, block, walk.offset, walk.count(call));
        values.read(call.pieces[walk.piece].values, call.value_strides, block, walk.offset, walk.count(call));
    };
    if (walk.more(call)) read(), keys.write(shared.keys[0]), values.write(shared.values[0]);
    __syncthreads();
    for (int stage = 0; walk.more(call); stage ^= 1) {
        const int64 token = walk.token(call);
        const int count = walk.count(call);
        const bool full = walk.full(call, view);
        walk.step(call, view);
        const bool more = walk.more(call);
        if (more) read();
        if (full) attend_keys<false>(rows, call, block, shared, stage, token, count, c);
        else attend_keys<true>(rows, call, block, shared, stage, token, count, c);
        if (more) keys.write(shared.keys[stage ^ 1]), values.write(shared.values[stage ^ 1]);
        __syncthreads();
    }
    join_warps(rows, shared, c);
    if (threadIdx.x < 32) end_block(rows, call, block);
}
