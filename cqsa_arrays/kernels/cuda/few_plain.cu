// attend, float32 and float64, a few rows against many keys by plain arithmetic: at the rate at which these can be read.
//
// A word has 16 bytes. LANES lanes share a key, and read a word of it each; so a warp reads GROUPS = 32 / LANES keys at once,
// and the BLOCK_KEYS of its tile in STEPS. All warps have the same BLOCK_ROWS rows; at the end their sums are merged.
//
//   scores    a lane's part of the product of each row and each step; then the lanes add up each other's parts and share
//             the sums: of half of them first, then of a quarter, until each lane owns OWN scores, all of one row
//   weights   computed once, by their owner, and read from there by the lanes that multiply values
//
// Sums of a span are added up from zero, and the sums of spans with what rounding leaves (Knuth's two-sum).
//
// Shared memory: at the end, the sums of all warps: SHARED_BYTES = WARPS BLOCK_ROWS (WIDTH + 2) sizeof(REAL)
// Defines: ELEMENT, ARITHMETIC, HEAD_DIM and VALUE_DIM (both WIDTH, a power of two), BLOCK_ROWS and BLOCK_KEYS (powers of
// two), WARPS, BLOCKS (a multiprocessor), SHARED_BYTES.
#include "copy.cuh"
#include "irregular.cuh"
#include "plain.cuh"

constexpr int THREADS = 32 * WARPS, TILE_KEYS = WARPS * BLOCK_KEYS, ROWS = BLOCK_ROWS, WIDTH = HEAD_DIM;
constexpr int WORD = 16 / sizeof(REAL), LANES = WIDTH / WORD < 32 ? WIDTH / WORD : 32, WORDS = WIDTH / WORD / LANES;
constexpr int GROUPS = 32 / LANES, STEPS = BLOCK_KEYS / GROUPS, SCORES = ROWS * STEPS;
constexpr int OWN = SCORES > LANES ? SCORES / LANES : 1, OWNERS = SCORES > LANES ? 1 : LANES / SCORES;  // lanes of a score
constexpr int ROW_LANES = LANES / ROWS;
static_assert(HEAD_DIM == VALUE_DIM && LANES * GROUPS == 32 && STEPS * GROUPS == BLOCK_KEYS, "whole steps");
static_assert(ROW_LANES >= 1, "the scores that a lane owns are of one row");

struct Shared {
    REAL base[WARPS][ROWS], sum[WARPS][ROWS], acc[WARPS][ROWS][WIDTH];
};
static_assert(sizeof(Shared) == SHARED_BYTES, "the host computes the same size");

// The lane's row, counted from the block's first, and what it knows of it.
__device__ __forceinline__ int own_row() { return threadIdx.x % LANES / ROW_LANES; }
// What the lanes that own row r have.
__device__ __forceinline__ REAL of_row(REAL own, int r) { return __shfl_sync(~0u, own, r * ROW_LANES, LANES); }

// Sum or largest of `own` over all lanes that own the same row.
template <typename Join>
__device__ __forceinline__ REAL over_row(REAL own, Join join) {
#pragma unroll
    for (int offset = 1; offset < 32; offset *= 2)
        if (offset < ROW_LANES || offset >= LANES) own = join(own, __shfl_xor_sync(~0u, own, offset));
    return own;
}

struct Vector {
    REAL at[WORDS][WORD];

    __device__ __forceinline__ void load(const REAL* from, int dim, bool exists) {
#pragma unroll
        for (int word = 0; word < WORDS; ++word) {
            int column = (word * LANES + threadIdx.x % LANES) * WORD;
            const uint4 read = word_at(from + column, exists && column < dim);
            memcpy(at[word], &read, sizeof(read));
        }
    }
};

// The keys or values of a warp's tile, the first at `from`; those behind `count` are zeros.
struct Tile {
    Vector at[STEPS];

    __device__ __forceinline__ void load(const void* array, const Strides& strides, const Place& block, int64 first, int dim, int count) {
        const REAL* from = static_cast<const REAL*>(array) + element_of(strides, block, first);
#pragma unroll
        for (int s = 0; s < STEPS; ++s) {
            int key = s * GROUPS + threadIdx.x % 32 / LANES;
            at[s].load(from + key * strides.token, dim, key < count);
        }
    }
    // Clear infinities and NaN; the first key is the token `first`.
    __device__ __forceinline__ void clear(const BlockView& view, int64 first) {
        clear_registers<BLOCK_KEYS>(view, first, [&](auto visit) {
#pragma unroll
            for (int s = 0; s < STEPS; ++s)
#pragma unroll
                for (int word = 0; word < WORDS; ++word) {
                    uint4 bits;
                    memcpy(&bits, at[s].at[word], sizeof(bits));
                    visit(bits, s * GROUPS + threadIdx.x % 32 / LANES);
                    memcpy(at[s].at[word], &bits, sizeof(bits));
                }
        });
    }
};

struct Rows {
    REAL base, sum;  // of the lane's own row: its largest score, and the sum of the weights that the lane owns
    REAL acc[ROWS][WORDS][WORD];

    __device__ __forceinline__ void clear() {
        sum = 0;
#pragma unroll
        for (int r = 0; r < ROWS; ++r)
            for (int n = 0; n < WORDS * WORD; ++n) acc[r][n / WORD][n % WORD] = 0;
    }
};

// What the spans have come to. It lies in local memory, for it is touched once a span.
struct Totals {
    REAL base;
    LongSum<REAL> sum, acc[ROWS][WORDS * WORD];

    // Who gives its address away keeps it in memory.
    __device__ __forceinline__ Totals() : base(LOWEST), sum({0, 0}) {
        for (int n = 0; n < ROWS * WORDS * WORD; ++n) acc[n / (WORDS * WORD)][n % (WORDS * WORD)] = {0, 0};
        asm volatile("" ::"l"(this) : "memory");
    }
    __device__ __forceinline__ void add(const Rows& rows, REAL c) {
        REAL alpha = base == rows.base ? REAL(1) : power_of(base - rows.base, c);  // bases only rise
        base = rows.base, sum.scale(alpha), sum.add(rows.sum);
#pragma unroll
        for (int r = 0; r < ROWS; ++r) {
            REAL of_this = of_row(alpha, r);
#pragma unroll
            for (int n = 0; n < WORDS * WORD; ++n) acc[r][n].scale(of_this), acc[r][n].add(rows.acc[r][n / WORD][n % WORD]);
        }
    }
};

// The scores that a lane owns, of the sums over the lanes of a group of their `parts`, row after row.
__device__ __forceinline__ void share_sums(REAL (&own)[OWN], REAL (&parts)[SCORES]) {
    int left = SCORES;
#pragma unroll
    for (int offset = LANES / 2; offset; offset /= 2) {
        if (left > 1) {
            left /= 2;
            bool upper = threadIdx.x & offset;
#pragma unroll
            for (int i = 0; i < left; ++i) {
                REAL sent = upper ? parts[i] : parts[i + left], kept = upper ? parts[i + left] : parts[i];
                parts[i] = kept + __shfl_xor_sync(~0u, sent, offset);
            }
        } else {
            parts[0] += __shfl_xor_sync(~0u, parts[0], offset);
        }
    }
#pragma unroll
    for (int i = 0; i < OWN; ++i) own[i] = parts[i];
}

// Own score i is of step  own_step() + i.
__device__ __forceinline__ int own_step() { return threadIdx.x % LANES * SCORES / LANES % STEPS; }

__device__ __forceinline__ void score_keys(REAL (&scores)[OWN], const Vector (&queries)[ROWS], const Tile& keys, const Call& call) {
    REAL parts[SCORES];
#pragma unroll
    for (int r = 0; r < ROWS; ++r)
#pragma unroll
        for (int s = 0; s < STEPS; ++s) {
            REAL sum = 0;
#pragma unroll
            for (int n = 0; n < WORDS * WORD; ++n) {
                int word = n / WORD, e = n % WORD, column = (word * LANES + threadIdx.x % LANES) * WORD + e;
                sum = with_coordinate(queries[r].at[word][e], keys.at[s].at[word][e], factor_at<REAL>(call, min(column, call.head_dim - 1)), sum);
            }
            parts[r * STEPS + s] = sum;
        }
    share_sums(scores, parts);
}

// Own products become scores; -inf where the row does not see the key. `first` is the token of the warp's first key.
__device__ __forceinline__ void finish_scores(REAL (&scores)[OWN], const Call& call, const Place& block, int64 first, int count, bool full) {
    if (!SCORED && full) return;
    const Interval seen = visible_keys(call, least(block.row + own_row(), call.query_tokens - 1));
#pragma unroll
    for (int i = 0; i < OWN; ++i) {
        int key = (own_step() + i) * GROUPS + threadIdx.x % 32 / LANES;
        score_pairs<REAL, 1, 1>(
            call, block, first + key, 1, REAL(1), [&](int) { return own_row(); }, [](int) { return 0; },
            [&](int, int) -> REAL& { return scores[i]; });
        if (!full && (key >= count || first + key < seen.low || first + key >= seen.high)) scores[i] = negative_infinity(REAL(0));
    }
}

// Scores become weights; where a row has a new largest one, its sums go over to it.
__device__ __forceinline__ void update_softmax(REAL (&scores)[OWN], Rows& rows, REAL c) {
    REAL best = scores[0];
#pragma unroll
    for (int i = 1; i < OWN; ++i) best = scores[i] > best ? scores[i] : best;
    if (__any_sync(~0u, best > rows.base)) {
        best = over_row(best, [](REAL a, REAL b) { return a > b ? a : b; });
        REAL base = best > rows.base ? best : rows.base, alpha = power_of(rows.base - base, c);
        rows.base = base, rows.sum *= alpha;
#pragma unroll
        for (int r = 0; r < ROWS; ++r) {
            REAL of_this = of_row(alpha, r);
#pragma unroll
            for (int n = 0; n < WORDS * WORD; ++n) rows.acc[r][n / WORD][n % WORD] *= of_this;
        }
    }
#pragma unroll
    for (int i = 0; i < OWN; ++i) {
        scores[i] = weight_of(scores[i] - rows.base, c);
        if (OWNERS == 1 || threadIdx.x % OWNERS == 0) rows.sum += scores[i];
    }
}

__device__ __forceinline__ void add_values(Rows& rows, const REAL (&weights)[OWN], const Tile& values) {
#pragma unroll
    for (int r = 0; r < ROWS; ++r)
#pragma unroll
        for (int s = 0; s < STEPS; ++s) {
            const int score = r * STEPS + s;
            REAL weight = __shfl_sync(~0u, weights[score % OWN], score * LANES / SCORES, LANES);
#pragma unroll
            for (int n = 0; n < WORDS * WORD; ++n)
                rows.acc[r][n / WORD][n % WORD] = fma(weight, values.at[s].at[n / WORD][n % WORD], rows.acc[r][n / WORD][n % WORD]);
        }
}

// The warp's sums go to shared memory.
__device__ __forceinline__ void leave(Totals& totals, Shared& shared) {
    const int warp = threadIdx.x / 32, lane = threadIdx.x % 32;
    REAL sum = over_row(totals.sum.value(), [](REAL a, REAL b) { return a + b; });
    if (lane < LANES && lane % ROW_LANES == 0) shared.base[warp][own_row()] = totals.base, shared.sum[warp][own_row()] = sum;
#pragma unroll 1
    for (int r = 0; r < ROWS; ++r)
        for (int n = 0; n < WORDS * WORD; ++n) {
            REAL value = totals.acc[r][n].value();
            for (int offset = LANES; offset < 32; offset *= 2) value += __shfl_xor_sync(~0u, value, offset);
            if (lane < LANES) shared.acc[warp][r][(n / WORD * LANES + lane) * WORD + n % WORD] = value;
        }
}

// Every warp ends its share of the rows, of which all warps have sums.
__device__ __forceinline__ void end_rows(const Call& call, const Place& block, const Shared& shared, REAL c, double* block_lse) {
    for (int r = threadIdx.x / 32; r < ROWS; r += WARPS) {
        const int64 row = block.row + r;
        REAL top = LOWEST, share[WARPS];
        double sum = 0;
        for (int warp = 0; warp < WARPS; ++warp) top = shared.base[warp][r] > top ? shared.base[warp][r] : top;
        for (int warp = 0; warp < WARPS; ++warp) {
            share[warp] = shared.base[warp][r] == top ? REAL(1) : power_of(shared.base[warp][r] - top, c);
            sum += double(shared.sum[warp][r]) * share[warp];
        }
        const bool exists = row < call.query_tokens;
        Base base = base_of(call.scale, top, top == LOWEST && sum == 0 ? negative_infinity(0.0) : UNIT * LN2);
        RowEnd end = end_of_row<REAL>(call, block, row, base, sum, exists, exists && threadIdx.x % 32 == 0, block_lse);
        for (int column = threadIdx.x % 32; exists && column < call.value_dim; column += 32) {
            double value = 0;
            for (int warp = 0; warp < WARPS; ++warp) value += double(shared.acc[warp][r][column]) * share[warp];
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
    const REAL c = sizeof(REAL) == 4 ? REAL(call.scale * LOG2E) : REAL(call.scale);
    const int ahead = threadIdx.x / 32 * BLOCK_KEYS;  // the warp's first key in a tile
    Walk<TILE_KEYS> walk(call, view);
    Tile keys, values;
    auto load_keys = [&]() {
        const Piece& piece = call.pieces[walk.piece];
        keys.load(piece.keys, call.key_strides, block, walk.offset + ahead, call.head_dim, int(piece.tokens) - walk.offset - ahead);
    };
    auto load_values = [&]() {
        const Piece& piece = call.pieces[walk.piece];
        values.load(piece.values, call.value_strides, block, walk.offset + ahead, call.value_dim, int(piece.tokens) - walk.offset - ahead);
    };
    if (walk.more(call)) load_keys(), load_values();
    Vector queries[ROWS];
#pragma unroll
    for (int r = 0; r < ROWS; ++r)
        queries[r].load(
            static_cast<const REAL*>(call.queries) + element_of(call.query_strides, block, block.row + r), call.head_dim,
            block.row + r < call.query_tokens);
    Totals totals;
    Rows rows;
    rows.base = LOWEST, rows.clear();
    for (int span_keys = 0; walk.more(call);) {
        REAL scores[OWN];
        score_keys(scores, queries, keys, call);
        const int64 token = walk.token(call) + ahead;
        const int count = walk.count(call) - ahead;
        const bool full = walk.full(call, view);
        walk.step(call, view), span_keys += BLOCK_KEYS;
        const bool more = walk.more(call);
        if (more) load_keys();
        finish_scores(scores, call, block, token, count, full);
        update_softmax(scores, rows, c);
        if (!full) values.clear(view, token);
        add_values(rows, scores, values);
        if (more) load_values();
        if (!more || span_keys >= call.span_keys) totals.add(rows, c), rows.clear(), span_keys = 0;
    }
    leave(totals, shared);
    __syncthreads();
    __shared__ Restoring restoring;
    end_and_restore<REAL, THREADS>(call, block, view, &restoring, [&](double* lse) { end_rows(call, block, shared, c, lse); });
}
