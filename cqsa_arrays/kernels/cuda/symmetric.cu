// attend, points that are their own keys, by distance and without a mask: every row's largest score is its own, 0, so one
// weight serves the pairs (i, j) and (j, i). The points are cut into tiles, and a launch does one of three things:
//
//   PAIR   a block has two tiles of a rectangle, a <= b, and stores what each gets from the other in `call.partial`
//   ADD    a block adds these sums to the totals of one tile, in the order of the other tiles
//   END    a block merges the totals of its rows into their state, or finishes them
//
// In PAIR a thread keeps ROWS points of a in registers. The lanes of a warp take 32 points of b in turn, and pass the sums
// of these around with them. Warps have different points of b between two barriers, so nothing is added atomically.
//
// Shared memory: the points of b with their values, in an odd number of 16-byte words, and their sums.
// Defines: as for rows.cu; BLOCK_ROWS = BLOCK_KEYS is a tile.
#include "vector.cuh"

constexpr int THREADS = 32 * WARPS, TILE = BLOCK_KEYS, ROWS = TILE / THREADS, SUMS = VALUE_DIM + 1;
constexpr int PITCH = ((HEAD_DIM + SUMS + WORD - 1) / WORD | 1) * WORD;
struct Shared {
    REAL points[TILE][PITCH], sums[SUMS][TILE];
};
static_assert(sizeof(Shared) == SHARED_BYTES, "the host computes the same size");

// The tiles a and b of a rectangle are the same, or all a come before all b. `head` counts through the batch entries.
enum Stage { PAIR, ADD, END };
struct Rectangle {
    LongSum<REAL>* totals;  // of this head: (tiles, SUMS, TILE)
    int stage, head, first_a, count_a, first_b, count_b;
};

// Coordinates, values, and a 1 for the sum of weights. A point behind the last is a copy of it that adds nothing.
__device__ __forceinline__ void read_point(REAL* to, const Call& call, const Place& head, int64 token) {
    const Piece& all = call.pieces[0];
    const bool exists = token < all.tokens;
    const int64 at = least(token, all.tokens - 1);
#pragma unroll
    for (int d = 0; d < HEAD_DIM; ++d) to[d] = load_element<ELEMENT, REAL>(all.keys, element_of(call.key_strides, head, at) + d);
#pragma unroll
    for (int n = 0; n < VALUE_DIM; ++n)
        to[HEAD_DIM + n] = exists ? load_element<ELEMENT, REAL>(all.values, element_of(call.value_strides, head, at) + n) : 0;
    to[HEAD_DIM + VALUE_DIM] = exists;
}

// The sums (SUMS, TILE) that a tile gets from another. A rectangle numbers its tiles a, and then any others.
__device__ __forceinline__ REAL* sums_of(const Call& call, const Rectangle& rectangle, int tile, int other) {
    const int before = tile < rectangle.count_a ? tile * rectangle.count_b : (rectangle.count_b + tile - rectangle.count_a) * rectangle.count_a;
    return static_cast<REAL*>(const_cast<void*>(call.partial)) + int64(before + other) * (SUMS * TILE);
}

__device__ __forceinline__ void sum_pairs(const Call& call, const Rectangle& rectangle, const Place& head, Shared& shared) {
    const int a = blockIdx.x / rectangle.count_b, b = blockIdx.x % rectangle.count_b, lane = threadIdx.x % 32;
    const int64 start_a = int64(rectangle.first_a + a) * TILE, start_b = int64(rectangle.first_b + b) * TILE;
    if (start_b < start_a) return;
    const REAL c = sizeof(REAL) == 4 ? REAL(LOG2E) : REAL(1);
    REAL rows[ROWS][HEAD_DIM + SUMS], row_sums[ROWS][SUMS] = {};
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        const int point = threadIdx.x + i * THREADS;
        read_point(rows[i], call, head, start_a + point);
        read_point(shared.points[point], call, head, start_b + point);
#pragma unroll
        for (int n = 0; n < SUMS; ++n) shared.sums[n][point] = 0;
    }
    __syncthreads();
#pragma unroll 1
    for (int turn = 0; turn < TILE; turn += 32) {
        const int first = (turn + threadIdx.x - lane) % TILE;
        REAL own[ROWS][SUMS] = {}, passed[SUMS] = {};  // from zero: errors grow with the length of a sum
#pragma unroll 8
        for (int step = 0; step < 32; ++step) {
            REAL key[HEAD_DIM + SUMS], mirrored[SUMS];
            load_vector(key, shared.points[first + (lane + step) % 32]);
#pragma unroll
            for (int i = 0; i < ROWS; ++i) {
                REAL square = 0;
#pragma unroll
                for (int d = 0; d < HEAD_DIM; ++d) square = with_coordinate(rows[i][d], key[d], factor_at<REAL>(call, d), square);
                const REAL weight = weight_of(score_of<REAL>(square, {call, head}), c);
#pragma unroll
                for (int n = 0; n < SUMS; ++n) {
                    own[i][n] = fma(weight, key[HEAD_DIM + n], own[i][n]);
                    mirrored[n] = fma(weight, rows[i][HEAD_DIM + n], i ? mirrored[n] : REAL(0));
                }
            }
#pragma unroll
            for (int n = 0; n < SUMS; ++n) passed[n] = __shfl_sync(~0u, passed[n] + mirrored[n], (lane + 1) % 32);
        }
#pragma unroll
        for (int n = 0; n < SUMS; ++n) {
            shared.sums[n][first + lane] += passed[n];
#pragma unroll
            for (int i = 0; i < ROWS; ++i) row_sums[i][n] += own[i][n];
        }
        __syncthreads();
    }
    REAL* of_a = sums_of(call, rectangle, a, b);
    REAL* of_b = sums_of(call, rectangle, rectangle.first_a == rectangle.first_b ? b : rectangle.count_a + b, a);
#pragma unroll
    for (int i = 0; i < ROWS; ++i)
#pragma unroll
        for (int n = 0; n < SUMS; ++n) {
            const int point = threadIdx.x + i * THREADS;
            of_a[n * TILE + point] = row_sums[i][n];
            if (start_a < start_b) of_b[n * TILE + point] = shared.sums[n][point];
        }
}

// A thread has one total. It begins anew with what it gets from the first tile of the head.
__device__ __forceinline__ void add_sums(const Call& call, const Rectangle& rectangle) {
    const int tile = blockIdx.x / (SUMS * ROWS), at = blockIdx.x % (SUMS * ROWS) * THREADS + threadIdx.x;
    const bool is_a = tile < rectangle.count_a;
    const int64 number = is_a ? rectangle.first_a + tile : rectangle.first_b + tile - rectangle.count_a;
    LongSum<REAL>& stored = rectangle.totals[number * (SUMS * TILE) + at];
    LongSum<REAL> total = {};
    if (is_a ? rectangle.first_b : rectangle.first_a) total = stored;
    const REAL* sums = sums_of(call, rectangle, tile, 0) + at;
#pragma unroll 16
    for (int other = 0; other < (is_a ? rectangle.count_b : rectangle.count_a); ++other) total.add(sums[other * (SUMS * TILE)]);
    stored = total;
}

// A thread has one row. A call without keys only finishes its state.
__device__ __forceinline__ void end_rows(const Call& call, const Rectangle& rectangle, const Place& head) {
    const int64 row = int64(blockIdx.x) * THREADS + threadIdx.x, token = call.query_start + row;
    const bool exists = row < call.query_tokens, has_keys = exists && call.piece_count;
    auto total = [&](int n) { return has_keys ? rectangle.totals[(token / TILE * SUMS + n) * TILE + token % TILE].value() : REAL(0); };
    const Base base = {has_keys ? UNIT * LN2 : negative_infinity(0.0), 0};
    const RowEnd end = end_of_row<REAL>(call, head, row, base, total(VALUE_DIM), exists, exists);
    for (int n = 0; exists && n < VALUE_DIM; ++n) end_element<REAL>(call, head, row, n, end, total(n));
}

extern "C" __global__ void __launch_bounds__(THREADS) attend(const __grid_constant__ Call call, const Rectangle rectangle) {
    extern __shared__ __align__(16) char memory[];
    const Place head = {rectangle.head / call.heads, rectangle.head % call.heads};
    if (rectangle.stage == PAIR) sum_pairs(call, rectangle, head, *reinterpret_cast<Shared*>(memory));
    if (rectangle.stage == ADD) add_sums(call, rectangle);
    if (rectangle.stage == END) end_rows(call, rectangle, head);
}
