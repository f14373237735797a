// The backward pass. With x the product or squared distance of a pair, and SLOPE the derivative of its score by x:
//
//   p = exp(score - m) / l,   w = p (dO . v - delta) SLOPE,   delta = dO . acc / l
//
//                 rows     columns   state[0]               state[1]
//                 q, dO    k, v      dq += sum w dx/dq      delta
//   TRANSPOSED    k, v     q, dO     dk += sum w dx/dk      dv += sum p dO
//
// Sums stay in registers for a span of `span_keys` columns, at fixed places of a piece. Then they are added to the state,
// and what that rounds off begins the next span. If they do not fit the registers, each slice of coordinates has thread
// blocks of its own (`Place::part`), which compute the weights again unless they are kept.
#include "weights.cuh"

#ifndef SLOPE
#define SLOPE REAL(at.call.scale)
#endif
__device__ __forceinline__ REAL slope_of(REAL x, const PairAt<REAL>& at) { return SLOPE; }

struct Shared {
    Vectors<HEAD_DIM> keys;
    Vectors<VALUE_DIM> values;
    ColumnScalars<3> scalars;
    Exchange exchange;
};
static_assert(sizeof(Shared) == SHARED_BYTES, "the host computes the same size");

// This block's slice of the gradient of the rows of `factors`.
template <bool VALUES>
struct Gradient {
    static constexpr int SLICE = VALUES ? VALUE_SLICE : HEAD_SLICE;
    const Factors<VALUES>& factors;
    Sums<Factors<VALUES>::WIDTH, SLICE, Factors<VALUES>::DIFFERENCES, VALUES> sums;

    __device__ __forceinline__ int first() const {
        return CHUNKED || HEAD_SLICE < HEAD_DIM || VALUE_SLICE < VALUE_DIM ? factors.block.place.part * SLICE : 0;
    }
    __device__ __forceinline__ void add(Pairs& weights, const Tile& tile, bool careful, Exchange& exchange) {
        if (first() && first() >= factors.dim()) return;
        if (CHUNKED) factors.load_chunk(tile, first(), factors.DIFFERENCES);
        const int offset = CHUNKED ? 0 : first();
        const Element* columns = factors.shared.columns[tile.stage % RING];
        sums.add(weights, factors.shared.rows + offset, columns + offset, careful, exchange, factors.block.call, first());
    }
    __device__ __forceinline__ void end_span() {
        const Block& block = factors.block;
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            REAL* state = block.arrays.state[VALUES].template of<REAL>(block.place, block.row(i)) + first();
            const int count = block.has(i) ? factors.dim() - first() : 0;
            const REAL scale = sums.scale(i), inverse = 1 / scale;
            constexpr int COLUMNS = SLICE / ROW_LANES, BATCH = COLUMNS % 4 ? COLUMNS : 4;  // loads in flight
#pragma unroll
            for (int begin = 0; begin < COLUMNS; begin += BATCH) {
                REAL totals[BATCH];
#pragma unroll
                for (int c = begin; c < begin + BATCH; ++c) totals[c - begin] = sums.coordinate(c) < count ? state[sums.coordinate(c)] : 0;
#pragma unroll
                for (int c = begin; c < begin + BATCH; ++c) {
                    sums.acc[i][c] = add_with_error(totals[c - begin], sums.acc[i][c] * inverse) * scale;
                    if (sums.coordinate(c) < count) state[sums.coordinate(c)] = totals[c - begin];
                }
            }
        }
    }
};

// Read m and 1 / l of this thread's query `i`. Compute its delta, and store it.
__device__ __forceinline__ void read_scalars(REAL (&to)[3], const Block& block, int i) {
    const Arrays& arrays = block.arrays;
    auto read = [&](const Scalars& from) { return from.pieces[0][element_of(from.strides, block.place, block.row(i))]; };
    const Element* gradient = arrays.values.of<Element>(block.place, block.row(i));
    const REAL *acc = arrays.acc.of<REAL>(block.place, block.row(i)), l = arrays.scalars[L].pieces[0] ? read(arrays.scalars[L]) : 1;
    REAL sum = 0;
#pragma unroll 2
    for (int d = threadIdx.x / LANE_STEP % ROW_LANES; d < block.call.value_dim; d += ROW_LANES)
        sum = fma(load_element<ELEMENT, REAL>(gradient, d), acc[d], sum);
    sum = row_sum(sum);
    to[M] = read(arrays.scalars[M]), to[L] = 1 / l, to[DELTA] = to[M] == negative_infinity(REAL(0)) ? 0 : sum / l;
    if (block.has(i) && !first_key() && !block.place.part) *arrays.state[1].of<REAL>(block.place, block.row(i)) = to[DELTA];
}

// Whether a vector of this warp's pairs holds an infinity or NaN, which spoils a whole row or column of their products.
__device__ __forceinline__ bool irregular(const Pairs& x, const Pairs& y) {
    REAL zero = 0;
    Block::each_pair([&](int i, int n) {
        if (i == 0 || n == 0) zero = fma(x[i][n] + y[i][n], REAL(0), zero);
    });
#if WARP_GROUPS  // its warps multiply together
    return any_of_group(zero != 0);
#else
    return __any_sync(~0u, zero != 0);
#endif
}

extern "C" __global__ void __launch_bounds__(THREADS, 1) attend(
    const __grid_constant__ Call call, const __grid_constant__ Arrays arrays) {
    extern __shared__ __align__(alignof(Shared)) unsigned char memory[];
    Shared& shared = *reinterpret_cast<Shared*>(memory);
    const Block block(call, arrays);
    const Factors<false> keys(block, shared.keys);
    const Factors<true> values(block, shared.values);
    Gradient<false> of_keys = {keys};
    Gradient<true> of_values = {values};
    REAL of_rows[ROWS][3] = {};
#pragma unroll
    for (int i = 0; i < ROWS; ++i)
        if (!TRANSPOSED) read_scalars(of_rows[i], block, i);
    Kept<1 + (1 + TRANSPOSED) * ROWS * KEYS> kept = {call};
    block.walk(
        [&](const Tile& tile) {
            keys.fetch(tile), values.fetch(tile);
            if (TRANSPOSED) shared.scalars.fetch(block, tile);
        },
        [&](const Tile& tile) {
            if (TRANSPOSED) shared.scalars.arrived(block, tile);
        },
        [&](const Tile& tile, const Tile& next) {
            auto scalar = [&](int which, int i, int n) { return TRANSPOSED ? shared.scalars.at(tile, which, n) : of_rows[i][which]; };
            Pairs p, w;
            REAL is_careful;
            auto compute = [&] {
                keys.multiply(p, tile), values.multiply(w, tile);
                const bool careful = irregular(p, w);
                is_careful = careful;
                Block::each_pair([&](int i, int n) {
                    const REAL slope = slope_of(p[i][n], {call, block.pairs, block.row(i), tile.token(call) + first_key(), key_step(n)});
                    w[i][n] = (w[i][n] - scalar(DELTA, i, n)) * slope;
                });
                block.score(p, tile);
                auto weigh = [&](bool hides) {
                    Block::each_pair([&](int i, int n) {
                        const bool hidden = hides && p[i][n] == negative_infinity(REAL(0));
                        const REAL weight = probability(p[i][n], scalar(M, i, n), scalar(L, i, n));
                        p[i][n] = hidden ? REAL(-0.0) : weight, w[i][n] = hidden ? REAL(-0.0) : weight * w[i][n];
                    });
                };
                // Only beside tensor cores do these selections take noticeable time.
                if (TENSOR && !SCORED && !careful && tile.full(call, block.view)) weigh(false);
                else weigh(true);
            };
            kept.share<CHUNKED>(compute, [&](auto visit) {
                visit(0, is_careful);
                Block::each_pair([&](int i, int n) {
                    visit(1 + i * KEYS + n, w[i][n]);
                    if (TRANSPOSED) visit(1 + (ROWS + i) * KEYS + n, p[i][n]);
                });
            });
            const bool careful = is_careful;
            if (TRANSPOSED) of_values.add(p, tile, careful, shared.exchange);
            of_keys.add(w, tile, careful, shared.exchange);
            if (next.piece == tile.piece && (next.offset ^ tile.offset) < call.span_keys) return;  // a power of two
            if (TRANSPOSED) of_values.end_span();
            of_keys.end_span();
            if (next.more(call) || !block.has_several_views()) return;
            // A head with a mask of its own has the same bits in a launch of its own.
            of_values.sums = {};
            of_keys.sums = {};
        });
}
