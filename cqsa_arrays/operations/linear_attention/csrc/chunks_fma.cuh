// The products of chunks.cu in plain arithmetic. Each tile is summed from zero and added to S with compensation, so the
// error does not grow with the length of a chunk. Here Q and K stand for phi(Q) and phi(K).
#pragma once

// Four adjacent numbers, which are read together.
struct alignas(16) Quad {
    REAL x[4];
};
__device__ __forceinline__ Quad quad_at(const REAL* first) { return *reinterpret_cast<const Quad*>(first); }

// Set `shared.pairs` to the decayed Q K'. Only its lower triangle is used. A warp computes four rows at a time, and
// each lane one key.
__device__ __forceinline__ void multiply_pairs(Shared& shared) {
    const int key = threadIdx.x % 32;
#pragma unroll 1
    for (int top = 4 * (WARPS - 1 - warp_index()); top < TILE; top += 4 * WARPS) {
        REAL pairs[4] = {};
#pragma unroll 2
        for (int d = 0; d < HEAD_DIM; d += 4) {
            const Quad k = quad_at(shared.k[key] + d);
            each_element<4>([&](int row, int j) {
                pairs[row] = fma(quad_at(shared.q[top + row] + d).x[j], k.x[j], pairs[row]);
            });
        }
#pragma unroll
        for (int row = 0; row < 4; ++row)
            shared.pairs[top + row][key] = pairs[row] * shared.powers[max(0, top + row - key)];
    }
}

// results += V' pairs'. Hidden pairs are left out. Multiplying them by 0 would carry a NaN of V to earlier rows.
__device__ __forceinline__ void add_pairs(Results& results, const Shared& shared) {
    Results tile_sums = {};
#pragma unroll 2
    for (int key = 0; key < TILE; ++key)
        each_element<TILE / 8>([&](int n, int i) {
            const REAL weight = shared.pairs[column_of(n, i)][key];
            const REAL value = shared.v[key][16 * warp_index() + row_of(i)];
            const REAL sum = fma(weight, value, tile_sums[n][i]);
            tile_sums[n][i] = key <= column_of(n, i) ? sum : tile_sums[n][i];
        });
    each_element<TILE / 8>([&](int n, int i) { results[n][i] += tile_sums[n][i]; });
}

// A warp's 16 rows of the transpose of S. Four lanes share a row; each has four adjacent coordinates of every sixteen.
struct Sum {
    REAL elements[HEAD_DIM / 8][4];
    REAL errors[HEAD_DIM / 8][4];  // the rounding errors of `elements`, which the next tile adds back

    // The coordinate of the keys to which element [n][i] belongs.
    __device__ __forceinline__ static int coordinate(int n, int i) {
        return n / 2 * 16 + threadIdx.x % 4 * 4 + n % 2 * 2 + i % 2;
    }
    // `vector[coordinate(n, i)]`, read as a part of its quad.
    __device__ __forceinline__ static REAL read_coordinate(const REAL* vector, int n, int i) {
        return quad_at(vector + coordinate(n & ~1, 0)).x[n % 2 * 2 + i % 2];
    }

    // results = S' Q'. The four lanes of a row each sum over their own coordinates, and then add up their parts. They
    // do this for the queries of each of the four in turn.
    __device__ __forceinline__ void multiply_queries(Results& results, const Shared& shared) const {
#pragma unroll 1
        for (int receiver = 0; receiver < 4; ++receiver)
#pragma unroll
            for (int group = 0; group < TILE / 8; ++group) {
                REAL parts[4] = {};  // this lane's share of the receiver's `results[group]`
#pragma unroll
                for (int column = 0; column < 2; ++column)
                    each_element<HEAD_DIM / 8>([&](int n, int i) {
                        REAL& part = parts[i / 2 * 2 + column];
                        const REAL* query = shared.q[8 * group + 2 * receiver + column];
                        part = fma(elements[n][i], read_coordinate(query, n, i), part);
                    });
#pragma unroll
                for (int i = 0; i < 4; ++i) {
                    parts[i] += __shfl_xor_sync(~0u, parts[i], 1);
                    parts[i] += __shfl_xor_sync(~0u, parts[i], 2);
                    // The first turn initialises the results of all four lanes.
                    if (receiver == 0 || receiver == threadIdx.x % 4) results[group][i] = parts[i];
                }
            }
    }

    // S' += V' K for the `count` keys of the tile. S and all terms are decayed to the last of these keys.
    __device__ __forceinline__ void add_keys(const Shared& shared, int count, bool /* decays */) {
        constexpr int MAX_GROUP = 16 / sizeof(REAL);
        constexpr int GROUP = HEAD_DIM / 8 < MAX_GROUP ? HEAD_DIM / 8 : MAX_GROUP;  // fragments per pass over the keys
        // A factor near 1 holds few digits of the decay. So a slight decay is applied as S - loss S instead.
        const REAL power = shared.powers[count];
        const REAL factor = power > 0.5f ? 1 : power;
        const REAL loss = power > 0.5f ? shared.losses[count] : 0;
#pragma unroll
        for (int first = 0; first < HEAD_DIM / 8; first += GROUP) {
            REAL tile_sums[GROUP][4] = {};
#pragma unroll 2
            for (int key = 0; key < count; ++key)
                each_element<GROUP>([&](int n, int i) {
                    const REAL value = shared.v[key][16 * warp_index() + row_of(i)] * shared.powers[count - 1 - key];
                    tile_sums[n][i] = fma(value, read_coordinate(shared.k[key], first + n, i), tile_sums[n][i]);
                });
            each_element<GROUP>([&](int n, int i) {
                // Kahan's summation: `error` keeps what the addition loses, and decays with S.
                REAL& total = elements[first + n][i];
                REAL& error = errors[first + n][i];
                const REAL before = total * factor;
                const REAL change = fma(-loss, before, fma(error, power, tile_sums[n][i]));
                total = before + change;
                error = change - (total - before);
            });
        }
    }
};
