// attend for whatever the specialised kernels leave: any element type, score, scale and dimension, from compute
// capability 7.5 on. The tiles are those of tiled/block.cuh, on tensor cores or by plain arithmetic.
//
//   weight = exp(score - base)       Scores are subtracted before they are multiplied, so they may have any size.
//
// A row's base follows its largest score, but only in steps above MAX_LAG, because each step rounds the sums. These stay in
// registers for a span of `span_keys` keys, at fixed places of a piece, and then join the totals in local memory.
// The values of a tile arrive while its scores are computed, which takes a second barrier.
//
// Where not every row sees every key, infinities and NaN in the values are cleared (irregular.cuh), which takes a third.
// A block whose sums may have overflowed leaves its rows to `simple_rows`, where they cannot.
// Defines: those of block.cuh. VALUE_DIM is 0 without values; longer values take a launch for each slice, which
// computes the scores again unless they are kept.
#include "irregular.cuh"
#include "plain.cuh"
#include "tiled/block.cuh"

constexpr REAL MAX_LAG = 0.5;
// A weighted sum of 2^36 smaller values, more than a launch has, cannot overflow.
constexpr REAL HUGE_VALUE = sizeof(REAL) == 4 ? 0x1p90 : 0x1p986;
typedef Sums<VALUE_DIM, VALUE_DIM ? VALUE_DIM : 16, false, false> ValueSums;
constexpr int COLUMNS = VALUE_DIM ? ValueSums::COLUMNS : 0;
constexpr bool MAY_KEEP = CHUNKED && VALUE_DIM == 256;  // shorter vectors are multiplied about as fast as scores are loaded

struct Shared {
    Vectors<HEAD_DIM> keys[STAGES];
#if VALUE_DIM
    Element values[BLOCK_KEYS * PITCH<VALUE_DIM>];
    Exchange exchange;
#endif
};
static_assert(sizeof(Shared) == SHARED_BYTES, "the host computes the same size");

__device__ __forceinline__ REAL exponential(REAL x) { return power_of(x, REAL(sizeof(REAL) == 4 ? LOG2E : 1)); }

// The spans so far. The last column of a row is the sum of this lane's weights.
struct Totals {
    REAL acc[ROWS][COLUMNS + 1], base[ROWS];

    __device__ __forceinline__ Totals() {
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            base[i] = LOWEST;
#pragma unroll
            for (int c = 0; c <= COLUMNS; ++c) acc[i][c] = 0;
        }
        asm volatile("" ::"l"(this) : "memory");  // an address that escapes keeps them out of registers
    }
};

// The current span.
struct Span {
    ValueSums values;
    REAL sum[ROWS] = {}, base[ROWS];

    __device__ __forceinline__ Span() {
#pragma unroll
        for (int i = 0; i < ROWS; ++i) base[i] = LOWEST;
    }
    __device__ __forceinline__ REAL& at(int i, int c) { return c < COLUMNS ? values.acc[i][c] : sum[i]; }

    // Scores become weights.
    __device__ __forceinline__ void weigh(Pairs& x) {
        REAL best[ROWS];
        bool rises = false;
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            best[i] = x[i][0];
#pragma unroll
            for (int n = 1; n < KEYS; ++n) best[i] = fmax(best[i], x[i][n]);
            rises |= best[i] - base[i] > MAX_LAG;
        }
        if (__any_sync(~0u, rises)) raise_bases(best);
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            REAL part = 0;
#pragma unroll
            for (int n = 0; n < KEYS; ++n) part += x[i][n] = exponential(x[i][n] - base[i]);
            sum[i] += part;
        }
    }

    __device__ __forceinline__ void raise_bases(REAL (&best)[ROWS]) {
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
#pragma unroll
            for (int lane = 1; lane < ROW_LANES; lane *= 2) best[i] = fmax(best[i], __shfl_xor_sync(~0u, best[i], lane * LANE_STEP));
            const REAL higher = best[i] - base[i] > MAX_LAG ? best[i] : base[i], factor = exponential(base[i] - higher);
            base[i] = higher;
#pragma unroll
            for (int c = 0; c <= COLUMNS; ++c) at(i, c) *= factor;
        }
    }

    // Add the sums to the totals. What that rounds off begins the next span. On tensor cores the next span has bases and
    // scales of its own instead, or equal weights after a larger one would all round alike, or vanish.
    __device__ __forceinline__ void close(Totals& totals) {
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            const REAL top = fmax(totals.base[i], base[i]), old = exponential(totals.base[i] - top);
            const REAL fresh = TENSOR ? exponential(base[i] - top) : 1, unscaled = 1 / values.scale(i);
            totals.base[i] = top;
#pragma unroll
            for (int c = 0; c <= COLUMNS; ++c) {
                if (c % 8 == 0) asm volatile("" ::: "memory");  // more loads in flight would not fit the registers
                REAL total = totals.acc[i][c] * old;
                at(i, c) = add_with_error(total, at(i, c) * (c < COLUMNS ? unscaled : 1) * fresh);
                totals.acc[i][c] = total;
            }
        }
        if (TENSOR) *this = Span();
    }
};

// Whether a total of the block is not finite; a barrier.
__device__ __forceinline__ bool irregular(const Totals& totals) {
    REAL zero = 0;
#pragma unroll 1
    for (int i = 0; i < ROWS; ++i)
#pragma unroll
        for (int c = 0; c <= COLUMNS; ++c) zero = fma(totals.acc[i][c], REAL(0), zero);
    return __syncthreads_or(zero != 0);
}

// Whether a finite value in view reaches HUGE_VALUE; a barrier.
__device__ __noinline__ bool has_huge_value(const Call& call, Place block, const BlockView& view) {
    auto is_huge = [](REAL value) { return fabs(value) >= HUGE_VALUE && isfinite(value); };
    bool huge = false;
    for (int number = 0; number < call.piece_count; ++number) {
        const Piece& piece = call.pieces[number];
        const int64 end = least(view.outer.high - piece.start, piece.tokens);
        for (int64 key = most(view.outer.low - piece.start, 0) + threadIdx.x; key < end; key += THREADS)
            huge |= any_value<REAL>(call, piece, block, key, is_huge);
    }
    return __syncthreads_or(huge);
}

// Merge the rows into the state, or finish them.
__device__ __forceinline__ void end_rows(const Block& block, Totals& totals, double* block_lse) {
    const Call& call = block.call;
#pragma unroll 1
    for (int i = 0; i < ROWS; ++i) {
        const double sum = row_sum(double(totals.acc[i][COLUMNS]));
        const Base base = {sum > 0 ? totals.base[i] : negative_infinity(0.0), 0};
        const bool writer = block.has(i) && !first_key();
        const RowEnd end = end_of_row<REAL>(call, block.place, block.row(i), base, sum, block.has(i), writer, block_lse);
        if (block.has(i))
            end_elements<REAL, COLUMNS>(
                call, block.place, block.row(i), end, [](int c) { return ValueSums::coordinate(c); },
                [&](int c) -> REAL& { return totals.acc[i][c]; });
    }
}

extern "C" __global__ void __launch_bounds__(THREADS, 1) attend(const __grid_constant__ Call call) {
    extern __shared__ __align__(16) unsigned char memory[];
    Shared& shared = *reinterpret_cast<Shared*>(memory);
    Arrays none = {};
    none.heads_per_key = 1;  // the host has made each key head a batch entry
    reset_cleared_keys();
    const Block block(call, none);
    const Factors<false> keys(block, shared.keys[0]);
    Totals totals;
    Span span;
    Kept<ROWS * KEYS> kept = {call};
    block.walk(
        [&](const Tile& tile) { keys.fetch(tile); }, [](const Tile&) {},
        [&](const Tile& tile, const Tile& next) {
#if VALUE_DIM
            Copies<true>{block}.copy_columns(shared.values, tile, 0);
#endif
            Pairs x;
            [[maybe_unused]] const bool loads = kept.share<MAY_KEEP>(
                [&] { keys.multiply(x, tile), block.score(x, tile); },
                [&](auto visit) { Block::each_pair([&](int i, int n) { visit(i * KEYS + n, x[i][n]); }); });
            span.weigh(x);
#if VALUE_DIM
            if (!CHUNKED || loads) copies_issued(), copies_arrived(), __syncthreads();
            if (!tile.full(call, block.view)) {
                clear_tile<BLOCK_KEYS, VALUE_DIM, PITCH<VALUE_DIM>, THREADS>(shared.values, block.view, tile.token(call), thread_now());
                __syncthreads();
            }
            span.values.add(x, nullptr, shared.values, false, shared.exchange, call, 0);
#endif
            const uint32 span_keys = call.span_keys;
            if (next.piece != tile.piece || next.offset / span_keys != tile.offset / span_keys) span.close(totals);
        });
    if constexpr (ELEMENT != FLOAT16 && VALUE_DIM > 0)
        if (irregular(totals) && has_huge_value(call, block.place, block.view))
            return simple_rows<ELEMENT, REAL, BLOCK_ROWS, BLOCK_KEYS, THREADS>(call, block.place, block.view);
    end_and_restore<REAL, THREADS>(call, block.place, block.view, memory, [&](double* lse) { end_rows(block, totals, lse); });
}
