// The backward pass. Let x be the product or squared distance of a pair, and SLOPE the derivative of its score by x:
//
//   p = exp(score - m) / l,   w = p (dO . v - delta) SLOPE,   delta = dO . acc / l
//
//                 rows     columns   state[0]               state[1]
//                 q, dO    k, v      dq += sum w dx/dq      delta
//   TRANSPOSED    k, v     q, dO     dk += sum w dx/dk      dv += sum p dO
//
// The sums of a span of columns stay in registers, and are then added to the state. The next span starts from the
// rounding error of that addition. Spans begin at multiples of `span_keys` from the start of a piece.
//
// If the sums do not fit the registers, each slice of coordinates has its own thread blocks (`Place::part`). These
// compute the weights again, unless the first slice has kept them (`KeptTiles`).
#include "weights.cuh"

#ifndef SLOPE
#define SLOPE REAL(at.call.scale)
#endif
// SLOPE is an expression in `x` and `at`, like SCORE in score.cuh.
__device__ __forceinline__ REAL slope_of(REAL x, const PairAt<REAL>& at) { return SLOPE; }

struct Shared {
    Vectors<HEAD_DIM> keys;
    Vectors<VALUE_DIM> values;
    ColumnScalars<3> scalars;
    Exchange exchange;
};
static_assert(sizeof(Shared) == SHARED_BYTES, "the host computes the same size");

// This block's slice of a gradient: dq or dk, or with VALUES dv.
template <bool VALUES>
struct Gradient {
    static constexpr int SLICE = VALUES ? VALUE_SLICE : HEAD_SLICE;
    const Factors<VALUES>& factors;
    Sums<Factors<VALUES>::WIDTH, SLICE, Factors<VALUES>::DIFFERENCES, VALUES> sums;

    // The first coordinate of the slice.
    __device__ __forceinline__ int first() const {
        constexpr bool SLICED = CHUNKED || HEAD_SLICE < HEAD_DIM || VALUE_SLICE < VALUE_DIM;
        return SLICED ? factors.block.place.part * SLICE : 0;
    }

    // Add the terms of a tile. With CHUNKED, this contains barriers.
    __device__ __forceinline__ void add(Pairs& weights, const Tile& tile, bool has_nonfinite, Exchange& exchange) {
        if (first() && first() >= factors.dim()) return;  // only the other gradient is long enough for this slice
        if (CHUNKED) factors.load_chunk(tile, first(), factors.DIFFERENCES);
        const int offset = CHUNKED ? 0 : first();
        const Element* columns = factors.shared.columns[tile.stage % RING];
        sums.add(
            weights, factors.shared.rows + offset, columns + offset, has_nonfinite, exchange, factors.block.call,
            first());
    }

    // Add the sums to the state in global memory, and leave the rounding errors in `sums`. dq or dk is state[0], and
    // dv is state[1].
    __device__ __forceinline__ void end_span() {
        const Block& block = factors.block;
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            REAL* state = block.arrays.state[VALUES].template row_address<REAL>(block.place, block.row(i)) + first();
            const int count = block.has_row(i) ? factors.dim() - first() : 0;  // coordinates that exist in `state`
            // For float16, the sums carry a power of two that keeps small weights from underflowing. Else it is 1.
            const REAL scale = sums.scale(i);
            const REAL inverse_scale = 1 / scale;
            constexpr int COLUMNS = SLICE / ROW_LANES;  // this thread's coordinates of the row
            constexpr int BATCH = COLUMNS % 4 ? COLUMNS : 4;  // loads in flight
#pragma unroll
            for (int begin = 0; begin < COLUMNS; begin += BATCH) {
                REAL totals[BATCH];
#pragma unroll
                for (int c = begin; c < begin + BATCH; ++c)
                    totals[c - begin] = sums.coordinate(c) < count ? state[sums.coordinate(c)] : 0;
#pragma unroll
                for (int c = begin; c < begin + BATCH; ++c) {
                    sums.acc[i][c] = add_with_error(totals[c - begin], sums.acc[i][c] * inverse_scale) * scale;
                    if (sums.coordinate(c) < count) state[sums.coordinate(c)] = totals[c - begin];
                }
            }
        }
    }
};

// Set `to` to m, 1 / l and delta of this thread's row `i`, which is a query. The lanes of the row compute delta
// together, and the first slice also stores it in state[1].
__device__ __forceinline__ void read_row_scalars(REAL (&to)[3], const Block& block, int i) {
    const Arrays& arrays = block.arrays;
    auto read = [&](const Scalars& from) {
        return from.pieces[0][element_of(from.strides, block.place, block.row(i))];
    };
    const Element* grad_output = arrays.values.row_address<Element>(block.place, block.row(i));
    const REAL* acc = arrays.acc.row_address<REAL>(block.place, block.row(i));
    const REAL l = arrays.scalars[L].pieces[0] ? read(arrays.scalars[L]) : 1;
    REAL sum = 0;
#pragma unroll 2
    for (int d = threadIdx.x / LANE_STEP % ROW_LANES; d < block.call.value_dim; d += ROW_LANES)
        sum = fma(load_element<ELEMENT, REAL>(grad_output, d), acc[d], sum);
    sum = row_sum(sum);
    to[M] = read(arrays.scalars[M]);
    to[L] = 1 / l;
    to[DELTA] = to[M] == negative_infinity(REAL(0)) ? 0 : sum / l;
    if (block.has_row(i) && first_key() == 0 && block.place.part == 0)
        *arrays.state[1].row_address<REAL>(block.place, block.row(i)) = to[DELTA];
}

// Whether any vector behind this warp's products `x` and `y` holds an infinity or NaN. Such a vector makes a whole row
// or column of the products non-finite, so each thread tests only its first row and its first column.
__device__ __forceinline__ bool has_nonfinite_vector(const Pairs& x, const Pairs& y) {
    REAL zero_or_nan = 0;  // 0 times an infinity or NaN is NaN
    Block::each_pair([&](int i, int n) {
        if (i == 0 || n == 0) zero_or_nan = fma(x[i][n] + y[i][n], REAL(0), zero_or_nan);
    });
#if WARP_GROUPS  // the warps of a group multiply together, so they must agree
    return any_of_group(zero_or_nan != 0);
#else
    return __any_sync(~0u, zero_or_nan != 0);
#endif
}

extern "C" __global__ void __launch_bounds__(THREADS, 1) attend(
    const __grid_constant__ Call call, const __grid_constant__ Arrays arrays) {
    extern __shared__ __align__(alignof(Shared)) unsigned char memory[];
    Shared& shared = *reinterpret_cast<Shared*>(memory);
    const Block block(call, arrays);
    // `keys` multiplies q with k, and `values` multiplies dO with v, whichever side owns the rows.
    const Factors<false> keys(block, shared.keys);
    const Factors<true> values(block, shared.values);
    Gradient<false> dq_or_dk = {keys};
    Gradient<true> dv = {values};  // only if TRANSPOSED
    REAL row_scalars[ROWS][3] = {};  // m, 1 / l and delta, if the rows are queries
#pragma unroll
    for (int i = 0; i < ROWS; ++i)
        if (!TRANSPOSED) read_row_scalars(row_scalars[i], block, i);
    KeptTiles<1 + (1 + TRANSPOSED) * ROWS * KEYS> kept = {call};  // a flag, w, and if TRANSPOSED also p

    auto fetch = [&](const Tile& tile) {
        keys.fetch(tile);
        values.fetch(tile);
        if (TRANSPOSED) shared.scalars.fetch(block, tile);
    };
    auto arrived = [&](const Tile& tile) {
        if (TRANSPOSED) shared.scalars.arrived(block, tile);
    };
    auto compute = [&](const Tile& tile, const Tile& next) {
        // m, 1 / l or delta of the query of pair (i, n).
        auto scalar = [&](int which, int i, int n) {
            return TRANSPOSED ? shared.scalars.get(tile, which, n) : row_scalars[i][which];
        };
        Pairs p;              // x, then the score, then p
        Pairs w;              // dO . v, then (dO . v - delta) SLOPE, then w
        REAL nonfinite_flag;  // a number, so that it can be kept with the weights
        auto compute_weights = [&] {
            keys.multiply(p, tile);
            values.multiply(w, tile);
            const bool nonfinite = has_nonfinite_vector(p, w);
            nonfinite_flag = nonfinite;
            Block::each_pair([&](int i, int n) {
                const REAL slope = slope_of(
                    p[i][n], {call, block.score_place, block.row(i), tile.token(call) + first_key(), key_step(n)});
                w[i][n] = (w[i][n] - scalar(DELTA, i, n)) * slope;
            });
            block.score(p, tile);
            // Hidden pairs get the weight -0, by which `Sums` recognises them.
            auto scores_to_weights = [&](bool may_hide) {
                Block::each_pair([&](int i, int n) {
                    const bool hidden = may_hide && p[i][n] == negative_infinity(REAL(0));
                    const REAL weight = probability(p[i][n], scalar(M, i, n), scalar(L, i, n));
                    p[i][n] = hidden ? REAL(-0.0) : weight;
                    w[i][n] = hidden ? REAL(-0.0) : weight * w[i][n];
                });
            };
            // The test for hidden pairs takes noticeable time only beside tensor cores, so only they skip it.
            if (TENSOR && !SCORED && !nonfinite && tile.full(call, block.view)) scores_to_weights(false);
            else scores_to_weights(true);
        };
        auto each_kept_number = [&](auto visit) {
            visit(0, nonfinite_flag);
            Block::each_pair([&](int i, int n) {
                visit(1 + i * KEYS + n, w[i][n]);
                if (TRANSPOSED) visit(1 + (ROWS + i) * KEYS + n, p[i][n]);
            });
        };
        kept.load_or_compute<CHUNKED>(compute_weights, each_kept_number);

        const bool has_nonfinite = nonfinite_flag;
        if (TRANSPOSED) dv.add(p, tile, has_nonfinite, shared.exchange);
        dq_or_dk.add(w, tile, has_nonfinite, shared.exchange);

        // Return if the span continues. `span_keys` is a power of two, so its offsets differ only in the bits below it.
        if (next.piece == tile.piece && (next.offset ^ tile.offset) < call.span_keys) return;
        if (TRANSPOSED) dv.end_span();
        dq_or_dk.end_span();

        // After the last tile of a head with its own mask, drop the rounding errors and the scales. The result then has
        // the same bits as with a separate launch for each head.
        if (next.more(call) || !block.has_several_views()) return;
        dv.sums = {};
        dq_or_dk.sums = {};
    };
    block.walk(fetch, arrived, compute);
}
