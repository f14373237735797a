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
    REAL totals[ROWS] = {}, rest[ROWS] = {};
    block.walk(
        [&](const Tile& tile) { factors.fetch(tile), shared.scalars.fetch(block, tile); },
        [&](const Tile& tile) { shared.scalars.arrived(block, tile); },
        [&](const Tile& tile, const Tile&) {
            Pairs scores;
            factors.multiply(scores, tile);
            block.score(scores, tile);
            Block::each_pair([&](int i, int n) {
                const REAL weight = probability(scores[i][n], shared.scalars.at(tile, M, n), shared.scalars.at(tile, L, n));
                rest[i] += scores[i][n] == negative_infinity(REAL(0)) ? 0 : weight;
            });
#pragma unroll
            for (int i = 0; i < ROWS; ++i) rest[i] = add_with_error(totals[i], rest[i]);
        });
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        const double sum = row_sum(double(totals[i]) + rest[i]);
        if (block.has(i) && !first_key()) *arrays.state[0].of<REAL>(block.place, block.row(i)) += sum;
    }
}
