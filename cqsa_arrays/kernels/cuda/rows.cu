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
constexpr int WORD = 16 / sizeof(REAL), STEP_KEYS = WARP_KEYS < 8 ? WARP_KEYS : 8;
constexpr int KEY_PITCH = (HEAD_DIM + WORD - 1) / WORD * WORD, VALUE_PITCH = (VALUE_DIM + WORD - 1) / WORD * WORD;
struct Shared {
    REAL keys[2][BLOCK_KEYS * KEY_PITCH];
    REAL values[2][BLOCK_KEYS * VALUE_PITCH + (VALUE_DIM == 0)];
};
static_assert(2 * BLOCK_KEYS * (KEY_PITCH + VALUE_PITCH) * sizeof(REAL) == SHARED_BYTES, "the host computes the same size");

// Of a thread's rows: block row  lane + 32 i. `base` is the largest score so far.
struct Rows {
    REAL query[ROWS][HEAD_DIM], base[ROWS];
    LongSum<REAL> sum[ROWS], acc[ROWS][VALUE_DIM + 1];  // the last one is never used: there may be no values

    __device__ __forceinline__ void clear() {
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            base[i] = LOWEST, sum[i] = {0, 0};
#pragma unroll
            for (int n = 0; n < VALUE_DIM; ++n) acc[i][n] = {0, 0};
        }
    }
    // The row goes over to a base that is not lower; by what its weights are multiplied.
    __device__ __forceinline__ REAL raise(int i, REAL to, REAL c) {
        REAL alpha = power_of(base[i] - to, c);
        base[i] = to, sum[i].scale(alpha);
#pragma unroll
        for (int n = 0; n < VALUE_DIM; ++n) acc[i][n].scale(alpha);
        return alpha;
    }
};

// The words of one vector, which all lanes read at once.
template <int WIDTH>
__device__ __forceinline__ void load_vector(REAL (&to)[WIDTH], const REAL* from) {
#pragma unroll
    for (int word = 0; word < WIDTH; word += WORD) {
        struct alignas(16) Word {
            REAL at[WORD];
        } read = *reinterpret_cast<const Word*>(from + word);
#pragma unroll
        for (int e = 0; e < WORD; ++e)
            if (word + e < WIDTH) to[word + e] = read.at[e];
    }
}

struct Scores {
    REAL at[ROWS][STEP_KEYS];
};

// Scores of the keys from `keys` on, the first of which is `token`.
__device__ __forceinline__ void score_keys(
    Scores& scores, const Rows& rows, const Call& call, const Place& block, const REAL* keys, int64 token) {
    int lane = threadIdx.x % 32;
#pragma unroll
    for (int j = 0; j < STEP_KEYS; ++j) {
        REAL key[HEAD_DIM];
        load_vector(key, keys + j * KEY_PITCH);
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            REAL sum = 0;
#pragma unroll
            for (int d = 0; d < HEAD_DIM; ++d) sum = with_coordinate(rows.query[i][d], key[d], factor_at<REAL>(call, d), sum);
            scores.at[i][j] = sum;
        }
    }
    score_pairs<REAL, ROWS, STEP_KEYS>(
        call, block, token, STEP_KEYS, REAL(1), [&](int i) { return lane + 32 * i; }, [](int j) { return j; },
        [&](int i, int j) -> REAL& { return scores.at[i][j]; });
}

// The keys that a row sees, counted from the tile's first.
struct Seen {
    int low, high;
};

// A warp's keys of a tile, `first` .. first + WARP_KEYS - 1 of it, whose first one is `token`. Where not every row sees every
// key, `MASKED`, keys that a row does not see are never multiplied.
template <bool MASKED>
__device__ __forceinline__ void attend_keys(
    Rows& rows, const Call& call, const Place& block, const REAL* keys, const REAL* values, int first, int64 token,
    const Seen (&seen)[ROWS], REAL c) {
    REAL sum[ROWS] = {}, acc[ROWS][VALUE_DIM + 1] = {};
#pragma unroll 1
    for (int from = first; from < first + WARP_KEYS; from += STEP_KEYS) {
        Scores scores;
        score_keys(scores, rows, call, block, keys + from * KEY_PITCH, token + from);
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            REAL best = LOWEST;
#pragma unroll
            for (int j = 0; j < STEP_KEYS; ++j) {
                REAL& score = scores.at[i][j];
                if (MASKED && (from + j < seen[i].low || from + j >= seen[i].high)) score = negative_infinity(REAL(0));
                best = score > best ? score : best;
            }
            if (best > rows.base[i]) {
                REAL alpha = rows.raise(i, best, c);
                sum[i] *= alpha;
#pragma unroll
                for (int n = 0; n < VALUE_DIM; ++n) acc[i][n] *= alpha;
            }
        }
#pragma unroll
        for (int j = 0; j < STEP_KEYS; ++j) {
            REAL value[VALUE_DIM + 1];
            if (VALUE_DIM) load_vector(reinterpret_cast<REAL(&)[VALUE_DIM ? VALUE_DIM : 1]>(value), values + (from + j) * VALUE_PITCH);
#pragma unroll
            for (int i = 0; i < ROWS; ++i) {
                if (MASKED && scores.at[i][j] == negative_infinity(REAL(0))) continue;
                REAL weight = weight_of(scores.at[i][j] - rows.base[i], c);
                sum[i] += weight;
#pragma unroll
                for (int n = 0; n < VALUE_DIM; ++n) acc[i][n] = fma(weight, value[n], acc[i][n]);
            }
        }
    }
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        rows.sum[i].add(sum[i]);
#pragma unroll
        for (int n = 0; n < VALUE_DIM; ++n) rows.acc[i][n].add(acc[i][n]);
    }
}

// A tile on its way: this thread's numbers of it.
template <int WIDTH, int PITCH>
struct Incoming {
    static constexpr int COUNT = (BLOCK_KEYS * WIDTH + THREADS - 1) / THREADS;
    REAL at[COUNT + (COUNT == 0)];

    __device__ __forceinline__ void read(const void* from, int64 first, int64 stride, int count) {
#pragma unroll
        for (int i = 0; i < COUNT; ++i) {
            int element = threadIdx.x + i * THREADS, row = element / (WIDTH + !WIDTH), column = element % (WIDTH + !WIDTH);
            at[i] = row < count ? load_element<ELEMENT, REAL>(from, first + row * stride + column) : REAL(0);
        }
    }
    __device__ __forceinline__ void write(REAL* to) const {
#pragma unroll
        for (int i = 0; i < COUNT; ++i) {
            int element = threadIdx.x + i * THREADS, row = element / (WIDTH + !WIDTH), column = element % (WIDTH + !WIDTH);
            if (row < BLOCK_KEYS) to[row * PITCH + column] = at[i];
        }
    }
};

struct Incomings {
    Incoming<HEAD_DIM, KEY_PITCH> keys;
    Incoming<VALUE_DIM, VALUE_PITCH> values;

    __device__ __forceinline__ void read(const Call& call, const Place& block, const Walk<BLOCK_KEYS>& walk) {
        const Piece& piece = call.pieces[walk.piece];
        int count = walk.count(call);
        keys.read(piece.keys, element_of(call.key_strides, block, walk.offset), call.key_strides.token, count);
        if (VALUE_DIM)
            values.read(piece.values, element_of(call.value_strides, block, walk.offset), call.value_strides.token, count);
    }
    __device__ __forceinline__ void write(Shared& shared, int stage) const {
        keys.write(shared.keys[stage]);
        if (VALUE_DIM) values.write(shared.values[stage]);
    }
};

// The first warp gets the sums of the others, one after the other, through shared memory that is free.
__device__ __forceinline__ void join_warps(Rows& rows, REAL* room, REAL c) {
    constexpr int NUMBERS = 3 + 2 * VALUE_DIM;
    static_assert(32 * NUMBERS * sizeof(REAL) <= sizeof(Shared), "the rows of all lanes fit there");
    int warp = threadIdx.x / 32, lane = threadIdx.x % 32;
#pragma unroll 1
    for (int from = 1; from < WARPS; ++from)
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            __syncthreads();
            if (warp == from) {
                room[lane] = rows.base[i], room[32 + lane] = rows.sum[i].high, room[64 + lane] = rows.sum[i].low;
#pragma unroll
                for (int n = 0; n < VALUE_DIM; ++n)
                    room[(3 + 2 * n) * 32 + lane] = rows.acc[i][n].high, room[(4 + 2 * n) * 32 + lane] = rows.acc[i][n].low;
            }
            __syncthreads();
            if (warp > 0) continue;
            REAL other = room[lane];
            if (other > rows.base[i]) rows.raise(i, other, c);
            REAL alpha = power_of(other - rows.base[i], c);
            rows.sum[i].add(room[32 + lane] * alpha), rows.sum[i].low += room[64 + lane] * alpha;
#pragma unroll
            for (int n = 0; n < VALUE_DIM; ++n) {
                rows.acc[i][n].add(room[(3 + 2 * n) * 32 + lane] * alpha);
                rows.acc[i][n].low += room[(4 + 2 * n) * 32 + lane] * alpha;
            }
        }
}

// Merge the rows into the state, or finish them.
__device__ __forceinline__ void end_block(const Rows& rows, const Call& call, const Place& block) {
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        int64 row = block.row + threadIdx.x % 32 + 32 * i;
        bool exists = row < call.query_tokens, none = rows.base[i] == LOWEST && rows.sum[i].high == 0;
        Base base = base_of(call.scale, rows.base[i], none ? negative_infinity(0.0) : UNIT * LN2);
        RowEnd end = end_of_row<REAL>(call, block, row, base, rows.sum[i].value(), exists, exists);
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
    const int warp = threadIdx.x / 32;
    const REAL c = sizeof(REAL) == 4 ? REAL(call.scale * LOG2E) : REAL(call.scale);
    Rows rows;
    rows.clear();
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        int64 row = least(block.row + threadIdx.x % 32 + 32 * i, call.query_tokens - 1);
        int64 at = element_of(call.query_strides, block, row);
#pragma unroll
        for (int d = 0; d < HEAD_DIM; ++d) rows.query[i][d] = call.queries ? load_element<ELEMENT, REAL>(call.queries, at + d) : REAL(0);
    }
    Walk<BLOCK_KEYS> walk(call, view);
    Incomings next;
    if (walk.more(call)) next.read(call, block, walk), next.write(shared, 0);
    __syncthreads();
    for (int stage = 0; walk.more(call); stage ^= 1) {
        const int64 token = walk.token(call);
        const int count = walk.count(call);
        const bool full = walk.full(call, view);
        walk.step(call, view);
        const bool more = walk.more(call);
        if (more) next.read(call, block, walk);
        Seen seen[ROWS] = {};
        if (full) {
            attend_keys<false>(
                rows, call, block, shared.keys[stage], shared.values[stage], warp * WARP_KEYS, token, seen, c);
        } else {
#pragma unroll
            for (int i = 0; i < ROWS; ++i) {
                int64 row = least(block.row + threadIdx.x % 32 + 32 * i, call.query_tokens - 1);
                Interval keys = visible_keys(call, row);
                seen[i] = {int(most(0, least(keys.low - token, BLOCK_KEYS))), int(most(0, least(keys.high - token, count)))};
            }
            attend_keys<true>(
                rows, call, block, shared.keys[stage], shared.values[stage], warp * WARP_KEYS, token, seen, c);
        }
        if (more) next.write(shared, stage ^ 1);
        __syncthreads();
    }
    join_warps(rows, shared.keys[0], c);
    if (warp == 0) end_block(rows, call, block);
}
