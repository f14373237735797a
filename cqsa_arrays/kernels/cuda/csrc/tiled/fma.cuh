// The two products of a tile by plain arithmetic, on register tiles. Part of block.cuh.
//
// `multiply_vectors` multiplies the rows with the columns, and `Sums` multiplies the weights with the columns.
//
// A warp is a grid of 4 x 8 lanes. Rows and columns are assigned to them round-robin, so a load of 16 bytes per lane
// reads four or eight neighbouring vectors without bank conflicts. Bits 0 and 4 of a lane's index select its rows, and
// bits 1 to 3 its columns. Lanes that differ in bit 0 then load the same column, and lanes that differ in bit 1 the
// same row. That lets shared memory serve 16 lanes at once (CUTLASS, gemm/warp/mma_simt_policy.h).
#pragma once
#ifndef ONE_FACTOR
#define ONE_FACTOR 0
#endif

// A thread's pair (i, n) is row `row_of(i)` of the block with column `first_key() + key_step(n)` of the tile.
#if SCREENS  // use the layout of mma.cuh, because top_k first bounds the same pairs on tensor cores
constexpr int ROW_LANES = 4;
constexpr int LANE_STEP = 1;
__device__ __forceinline__ int row_of(int i) { return threadIdx.x / 32 * WARP_ROWS + threadIdx.x % 32 / 4 + 8 * i; }
__device__ __forceinline__ int first_key() { return threadIdx.x % 4 * 2; }
__device__ __forceinline__ int key_step(int n) { return n / 2 * 8 + n % 2; }
#else
constexpr int ROW_LANES = 8;
constexpr int LANE_STEP = 2;
__device__ __forceinline__ int row_of(int i) {
    return threadIdx.x / 32 * WARP_ROWS + threadIdx.x % 32 / 16 * 2 + threadIdx.x % 2 + 4 * i;
}
__device__ __forceinline__ int first_key() { return threadIdx.x / 2 % 8; }
__device__ __forceinline__ int key_step(int n) { return 8 * n; }
#endif
constexpr int ROWS = WARP_ROWS * ROW_LANES / 32;  // per thread
constexpr int KEYS = BLOCK_KEYS / ROW_LANES;      // per thread
static_assert(ROWS * 32 * WARPS == BLOCK_ROWS * ROW_LANES && KEYS * ROW_LANES == BLOCK_KEYS, "each pair has a thread");
constexpr int PACK = 16 / sizeof(REAL);           // elements per load
typedef REAL Pairs[ROWS][KEYS];

// Read N adjacent elements with one load, and convert them to REAL.
template <typename T, int N>
__device__ __forceinline__ void load_pack(REAL (&to)[N], const T* from) {
    struct alignas(N * sizeof(T)) Pack {
        T elements[N];
    };
    const Pack pack = *reinterpret_cast<const Pack*>(from);
#pragma unroll
    for (int j = 0; j < N; ++j) {
        if constexpr (sizeof(T) == 2) to[j] = load_element<ELEMENT, REAL>(pack.elements, j);
        else to[j] = pack.elements[j];
    }
}

// The first product: set `x` to the dot products of rows and columns, or with DIFFERENCES to their squared distances.
// The vectors have `dim` coordinates, and shared memory holds WIDTH of them, from coordinate `first` on.
template <int WIDTH, bool DIFFERENCES>
__device__ __forceinline__ void multiply_vectors(
    Pairs& x, const Element* rows, const Element* columns, const Call& call, int first, int dim) {
#pragma unroll
    for (int pair = 0; pair < ROWS * KEYS; ++pair) x[pair / KEYS][pair % KEYS] = 0;
    // With ONE_FACTOR, all coordinates of a distance have the same factor, and each takes two instructions per pair
    // instead of three. The coordinates are scaled exactly, by a power of two of at most 1. The rest of the factor is
    // applied to the sums.
    const REAL factor = factor_at<REAL>(call, 0);
    const REAL power = fminf(__int_as_float(__float_as_int(factor) & 0x7f800000), 1);  // without the mantissa
#pragma unroll 2
    for (int d = 0; d < min(WIDTH, dim - first); d += PACK) {
        REAL a[ROWS][PACK];  // coordinates of the rows
        REAL b[PACK];        // coordinates of a column
        REAL factors[PACK];
#pragma unroll
        for (int i = 0; i < ROWS; ++i) load_pack(a[i], rows + row_of(i) * PITCH<WIDTH> + d);
#pragma unroll
        for (int j = 0; j < PACK; ++j)
            factors[j] = DIFFERENCES ? factor_at<REAL>(call, min(first + d + j, dim - 1)) : 0;
#pragma unroll
        for (int n = 0; n < KEYS; ++n) {
            load_pack(b, columns + (first_key() + key_step(n)) * PITCH<WIDTH> + d);
#pragma unroll
            for (int j = 0; j < PACK; ++j)
#pragma unroll
                for (int i = 0; i < ROWS; ++i) {
                    const REAL difference = fma(a[i][j], power, multiply_by(b[j], -power));
                    if constexpr (ONE_FACTOR) x[i][n] = fma(difference, difference, x[i][n]);
                    else if constexpr (DIFFERENCES) x[i][n] = with_coordinate(a[i][j], b[j], factors[j], x[i][n]);
                    else x[i][n] = fma(a[i][j], b[j], x[i][n]);
                }
        }
    }
    if constexpr (ONE_FACTOR) {
        const REAL rest = factor / power;
#pragma unroll
        for (int pair = 0; pair < ROWS * KEYS; ++pair) x[pair / KEYS][pair % KEYS] *= rest * rest;
    }
}

// Shared memory through which each lane passes its weights to the other lanes of its row.
struct Exchange {
    alignas(16) REAL weights[BLOCK_ROWS][BLOCK_KEYS + 8];
};

// The weight -0 marks a hidden pair.
__device__ __forceinline__ bool is_hidden(float weight) { return __float_as_uint(weight) == 1u << 31; }
__device__ __forceinline__ bool is_hidden(double weight) { return __double_as_longlong(weight) == int64(1ull << 63); }

// The second product: for each row, the weighted sum of SLICE coordinates of the columns. With DIFFERENCES, the terms
// are the gradients of the squared distances instead, 2 factor^2 (row - column).
//
// Infinite and NaN terms count as 0. With PROPAGATES, they count as 0 only in hidden pairs.
template <int WIDTH, int SLICE, bool DIFFERENCES, bool PROPAGATES>
struct Sums {
    static constexpr int COLUMNS = SLICE / ROW_LANES;            // coordinates per thread
    static constexpr int RUN = COLUMNS < PACK ? COLUMNS : PACK;  // how many of them are adjacent
    REAL acc[ROWS][COLUMNS] = {};

    // `acc[i][c]` holds the sum for `coordinate(c)` of row i, multiplied by `scale(i)`.
    __device__ __forceinline__ static int coordinate(int c) {
        return (c / RUN * ROW_LANES + first_key()) * RUN + c % RUN;
    }
    __device__ __forceinline__ REAL scale(int) const { return 1; }

    // Add a tile, whose vectors begin at coordinate `first`. They must all be finite unless `has_nonfinite` is set.
    __device__ __forceinline__ void add(
        Pairs& weights, const Element* rows, const Element* columns, bool has_nonfinite, Exchange& exchange,
        const Call& call, int first) {
        __syncwarp();
#pragma unroll
        for (int i = 0; i < ROWS; ++i)
#pragma unroll
            for (int n = 0; n < KEYS; ++n) exchange.weights[row_of(i)][first_key() + key_step(n)] = weights[i][n];
        __syncwarp();
        if (has_nonfinite) add_exchanged<true>(rows, columns, exchange, call, first);
        else add_exchanged<false>(rows, columns, exchange, call, first);
    }

    // Add the terms of all columns of the tile, with the weights in `exchange`. Here `key` counts these columns, while
    // `c` and COLUMNS count this thread's coordinates. The vectors begin at coordinate `first`.
    template <bool HAS_NONFINITE>
    __device__ __forceinline__ void add_exchanged(
        const Element* rows, const Element* columns, const Exchange& exchange, const Call& call, int first) {
        constexpr int KEYS_PER_STEP = HAS_NONFINITE ? 1 : PACK;
        // Differences need registers for the coordinates of the rows, so they pass over the tile once for each RUN.
        constexpr int COLUMNS_PER_PASS = DIFFERENCES ? RUN : COLUMNS;
#pragma unroll
        for (int begin = 0; begin < COLUMNS; begin += COLUMNS_PER_PASS) {
            REAL a[ROWS][RUN];  // coordinates of the rows
            REAL factors[RUN];
            if constexpr (DIFFERENCES) {
#pragma unroll
                for (int i = 0; i < ROWS; ++i) load_pack(a[i], rows + row_of(i) * PITCH<WIDTH> + coordinate(begin));
#pragma unroll
                for (int j = 0; j < RUN; ++j) {
                    const REAL factor = factor_at<REAL>(call, min(first + coordinate(begin + j), call.head_dim - 1));
                    factors[j] = 2 * factor * factor;
                }
            }
#pragma unroll 1
            for (int key = 0; key < BLOCK_KEYS; key += KEYS_PER_STEP) {
                REAL w[ROWS][KEYS_PER_STEP];
                REAL b[RUN];  // coordinates of a column
#pragma unroll
                for (int i = 0; i < ROWS; ++i) load_pack(w[i], &exchange.weights[row_of(i)][key]);
#pragma unroll
                for (int n = 0; n < KEYS_PER_STEP; ++n)
#pragma unroll
                    for (int c = begin; c < begin + COLUMNS_PER_PASS; c += RUN) {
                        load_pack(b, columns + (key + n) * PITCH<WIDTH> + coordinate(c));
#pragma unroll
                        for (int i = 0; i < ROWS; ++i)
#pragma unroll
                            for (int j = 0; j < RUN; ++j) {
                                REAL term = b[j];
                                if constexpr (DIFFERENCES) term = (a[i][j] - term) * factors[j];
                                if (HAS_NONFINITE && (PROPAGATES ? is_hidden(w[i][n]) : !isfinite(term))) term = 0;
                                acc[i][c + j] = fma(w[i][n], term, acc[i][c + j]);
                            }
                    }
            }
        }
    }
};
