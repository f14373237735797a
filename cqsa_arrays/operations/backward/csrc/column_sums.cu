// The attention that each key receives:  state[0] += sum exp(score - m) / l  over the queries, which are the columns.
//
// Each lane adds its part of each tile to a compensated total, so the error does not grow with the number of queries.
#include "weights.cuh"

struct Shared {
    Vectors<HEAD_DIM> vectors[STAGES];
    ColumnScalars<2> scalars;
};
static_assert(sizeof(Shared) == SHARED_BYTES, "the host computes the same size");

extern "C" __global__ void __launch_bounds__(THREADS, 1) attend(
    const __grid_constant__ Call call, const __grid_constant__ Arrays arrays) {
    extern __shared__ __align__(16) unsigned char memory[];
    Shared& shared = *reinterpret_cast<Shared*>(memory);
    const Block block(call, arrays);
    const Factors<false> factors(block, shared.vectors[0]);
    REAL totals[ROWS] = {};
    REAL pending[ROWS] = {};  // not yet in `totals`: the last rounding error, plus the weights of the current tile

    auto fetch = [&](const Tile& tile) {
        factors.fetch(tile);
        shared.scalars.fetch(block, tile);
    };
    auto arrived = [&](const Tile& tile) { shared.scalars.arrived(block, tile); };
    auto compute = [&](const Tile& tile, const Tile&) {
        Pairs scores;
        factors.multiply(scores, tile);
        block.score(scores, tile);
        Block::each_pair([&](int i, int n) {
            const REAL weight =
                probability(scores[i][n], shared.scalars.get(tile, M, n), shared.scalars.get(tile, L, n));
            pending[i] += scores[i][n] == negative_infinity(REAL(0)) ? 0 : weight;
        });
#pragma unroll
        for (int i = 0; i < ROWS; ++i) pending[i] = add_with_error(totals[i], pending[i]);
    };
    block.walk(fetch, arrived, compute);

#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        // The lanes of a row add up their totals, and the first of them writes the result.
        const double sum = row_sum(double(totals[i]) + pending[i]);
        if (block.has_row(i) && first_key() == 0) *arrays.state[0].row_address<REAL>(block.place, block.row(i)) += sum;
    }
}
