// The two products of a tile by plain arithmetic, on register tiles. Part of block.cuh.
//
// A warp is 4 x 8 lanes. Rows and columns are dealt to them in turn, so that a load of 16 bytes per lane reads four or
// eight neighbouring vectors, without bank conflicts. The bits of a lane are r0 k0 k1 k2 r1: a neighbour by bit 0 or 1 wants
// the same word, so that shared memory serves 16 lanes at once (CUTLASS, gemm/warp/mma_simt_policy.h).
#pragma once
#ifndef ONE_FACTOR
#define ONE_FACTOR 0
#endif

// Pair (i, n) of a thread is that of row `row_of(i)` of the block and column `first_key() + key_step(n)` of the tile.
#if SCREENS  // the pairs of mma.cuh, which top_k estimates on tensor cores first
constexpr int ROW_LANES = 4, LANE_STEP = 1;
__device__ __forceinline__ int row_of(int i) { return threadIdx.x / 32 * WARP_ROWS + threadIdx.x % 32 / 4 + 8 * i; }
__device__ __forceinline__ int first_key() { return threadIdx.x % 4 * 2; }
__device__ __forceinline__ int key_step(int n) { return n / 2 * 8 + n % 2; }
#else
constexpr int ROW_LANES = 8, LANE_STEP = 2;
__device__ __forceinline__ int row_of(int i) { return threadIdx.x / 32 * WARP_ROWS + threadIdx.x % 32 / 16 * 2 + threadIdx.x % 2 + 4 * i; }
__device__ __forceinline__ int first_key() { return threadIdx.x / 2 % 8; }
__device__ __forceinline__ int key_step(int n) { return 8 * n; }
#endif
constexpr int ROWS = WARP_ROWS * ROW_LANES / 32, KEYS = BLOCK_KEYS / ROW_LANES, PACK = 16 / sizeof(REAL);
typedef REAL Pairs[ROWS][KEYS];

// N adjacent elements by one load.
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

// The products or squared DIFFERENCES of the vectors in shared memory, which have the coordinates from `first` on of `dim`.
template <int WIDTH, bool DIFFERENCES>
__device__ __forceinline__ void multiply_vectors(
    Pairs& x, const Element* rows, const Element* columns, const Call& call, int first, int dim) {
#pragma unroll
    for (int pair = 0; pair < ROWS * KEYS; ++pair) x[pair / KEYS][pair % KEYS] = 0;
    // With ONE_FACTOR for all coordinates, a pair takes two instructions for each instead of three. Coordinates are scaled
    // exactly, by a power of two of at most 1, and the sums by the rest.
    const REAL factor = factor_at<REAL>(call, 0), power = fminf(__int_as_float(__float_as_int(factor) & 0x7f800000), 1);
#pragma unroll 2
    for (int d = 0; d < min(WIDTH, dim - first); d += PACK) {
        REAL a[ROWS][PACK], b[PACK], factors[PACK];
#pragma unroll
        for (int i = 0; i < ROWS; ++i) load_pack(a[i], rows + row_of(i) * PITCH<WIDTH> + d);
#pragma unroll
        for (int j = 0; j < PACK; ++j) factors[j] = DIFFERENCES ? factor_at<REAL>(call, min(first + d + j, dim - 1)) : 0;
#pragma unroll
        for (int n = 0; n < KEYS; ++n) {
            load_pack(b, columns + (first_key() + key_step(n)) * PITCH<WIDTH> + d);
#pragma unroll
            for (int j = 0; j < PACK; ++j)
#pragma unroll
                for (int i = 0; i < ROWS; ++i) {
                    const REAL difference = fma(a[i][j], power, multiply_by(b[j], -power));
                    if constexpr (ONE_FACTOR) x[i][n] = fma(difference, difference, x[i][n]);
                    else x[i][n] = DIFFERENCES ? with_coordinate(a[i][j], b[j], factors[j], x[i][n]) : fma(a[i][j], b[j], x[i][n]);
                }
        }
    }
    if constexpr (ONE_FACTOR) {
        const REAL rest = factor / power;
#pragma unroll
        for (int pair = 0; pair < ROWS * KEYS; ++pair) x[pair / KEYS][pair % KEYS] *= rest * rest;
    }
}

// The weights of a tile, on their way from the lanes that computed them to all lanes of their row.
struct Exchange {
    alignas(16) REAL weights[BLOCK_ROWS][BLOCK_KEYS + 8];
};

__device__ __forceinline__ bool is_hidden(float weight) { return __float_as_uint(weight) == 1u << 31; }
__device__ __forceinline__ bool is_hidden(double weight) { return __double_as_longlong(weight) == int64(1ull << 63); }

// Weighted sums of SLICE coordinates of the columns, or with DIFFERENCES of the gradients of their squared distances.
// Infinities and NaN among them count as 0; with SPOILS only in hidden pairs, whose weight is -0.
template <int WIDTH, int SLICE, bool DIFFERENCES, bool SPOILS>
struct Sums {
    static constexpr int COLUMNS = SLICE / ROW_LANES, RUN = COLUMNS < PACK ? COLUMNS : PACK;
    REAL acc[ROWS][COLUMNS] = {};

    // `acc[i][c]` is `scale(i)` times the sum of this coordinate.
    __device__ __forceinline__ static int coordinate(int c) { return (c / RUN * ROW_LANES + first_key()) * RUN + c % RUN; }
    __device__ __forceinline__ REAL scale(int) const { return 1; }

    // Add a tile, whose vectors begin at coordinate `first`. Unless `careful`, they are all finite.
    __device__ __forceinline__ void add(
        Pairs& weights, const Element* rows, const Element* columns, bool careful, Exchange& exchange, const Call& call, int first) {
        __syncwarp();
#pragma unroll
        for (int i = 0; i < ROWS; ++i)
#pragma unroll
            for (int n = 0; n < KEYS; ++n) exchange.weights[row_of(i)][first_key() + key_step(n)] = weights[i][n];
        __syncwarp();
        if (careful) add_exchanged<true>(rows, columns, exchange, call, first);
        else add_exchanged<false>(rows, columns, exchange, call, first);
    }

    template <bool CAREFUL>
    __device__ __forceinline__ void add_exchanged(
        const Element* rows, const Element* columns, const Exchange& exchange, const Call& call, int first) {
        // Differences need registers for the rows' own coordinates, so they take one run of them at a time.
        constexpr int STEP = CAREFUL ? 1 : PACK, TOGETHER = DIFFERENCES ? RUN : COLUMNS;
#pragma unroll
        for (int begin = 0; begin < COLUMNS; begin += TOGETHER) {
            REAL own[ROWS][RUN], factors[RUN];
            if constexpr (DIFFERENCES) {
#pragma unroll
                for (int i = 0; i < ROWS; ++i) load_pack(own[i], rows + row_of(i) * PITCH<WIDTH> + coordinate(begin));
#pragma unroll
                for (int j = 0; j < RUN; ++j) {
                    const REAL factor = factor_at<REAL>(call, min(first + coordinate(begin + j), call.head_dim - 1));
                    factors[j] = 2 * factor * factor;
                }
            }
#pragma unroll 1
            for (int key = 0; key < BLOCK_KEYS; key += STEP) {
                REAL w[ROWS][STEP], b[RUN];
#pragma unroll
                for (int i = 0; i < ROWS; ++i) load_pack(w[i], &exchange.weights[row_of(i)][key]);
#pragma unroll
                for (int n = 0; n < STEP; ++n)
#pragma unroll
                    for (int c = begin; c < begin + TOGETHER; c += RUN) {
                        load_pack(b, columns + (key + n) * PITCH<WIDTH> + coordinate(c));
#pragma unroll
                        for (int i = 0; i < ROWS; ++i)
#pragma unroll
                            for (int j = 0; j < RUN; ++j) {
                                REAL term = b[j];
                                if constexpr (DIFFERENCES) term = (own[i][j] - term) * factors[j];
                                if (CAREFUL && (SPOILS ? is_hidden(w[i][n]) : !isfinite(term))) term = 0;
                                acc[i][c + j] = fma(w[i][n], term, acc[i][c + j]);
                            }
                    }
            }
        }
    }
};
