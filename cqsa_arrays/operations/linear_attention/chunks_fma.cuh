// The products of chunks.cu in plain arithmetic. Each tile is summed from zero and added to S with compensation, so the
// error does not grow with the length of a chunk.
#pragma once

struct alignas(16) Quad {
    REAL x[4];
};
__device__ __forceinline__ Quad quad_at(const REAL* first) { return *reinterpret_cast<const Quad*>(first); }

// The decayed lower triangle of Q K'. A warp takes four rows at a time, and a lane one key.
__device__ __forceinline__ void multiply_pairs(Shared& shared) {
    const int key = threadIdx.x % 32;
#pragma unroll 1
    for (int top = 4 * (WARPS - 1 - warp_index()); top < TILE; top += 4 * WARPS) {
        REAL pairs[4] = {};
#pragma unroll 2
        for (int d = 0; d < HEAD_DIM; d += 4) {
            const Quad k = quad_at(shared.k[key] + d);
            each_element<4>([&](int row, int j) { pairs[row] = fma(quad_at(shared.q[top + row] + d).x[j], k.x[j], pairs[row]); });
        }
#pragma unroll
        for (int row = 0; row < 4; ++row) shared.pairs[top + row][key] = pairs[row] * shared.powers[max(0, top + row - key)];
    }
}

// results += V' pairs'. Hidden pairs are left out, not multiplied by 0, which would carry a NaN to earlier rows.
__device__ __forceinline__ void add_pairs(Results& results, const Shared& shared) {
    Results own = {};
#pragma unroll 2
    for (int key = 0; key < TILE; ++key)
        each_element<TILE / 8>([&](int n, int i) {
            const REAL sum = fma(shared.pairs[column_of(n, i)][key], shared.v[key][16 * warp_index() + row_of(i)], own[n][i]);
            own[n][i] = key <= column_of(n, i) ? sum : own[n][i];
        });
    each_element<TILE / 8>([&](int n, int i) { results[n][i] += own[n][i]; });
}

// A warp's 16 rows of the transpose of S. A thread has four neighbouring coordinates of every sixteen.
struct Sum {
    REAL elements[HEAD_DIM / 8][4], rests[HEAD_DIM / 8][4];

    __device__ __forceinline__ static int coordinate(int n, int i) { return n / 2 * 16 + threadIdx.x % 4 * 4 + n % 2 * 2 + i % 2; }
    __device__ __forceinline__ static REAL factor(const REAL* vector, int n, int i) { return quad_at(vector + coordinate(n & ~1, 0)).x[n % 2 * 2 + i % 2]; }

    // results = S' Q'
    __device__ __forceinline__ void apply(Results& results, const Shared& shared) const {
#pragma unroll 1
        for (int lane = 0; lane < 4; ++lane)  // the one of the four whose results these are
#pragma unroll
            for (int group = 0; group < TILE / 8; ++group) {
                REAL parts[4] = {};
#pragma unroll
                for (int column = 0; column < 2; ++column)
                    each_element<HEAD_DIM / 8>([&](int n, int i) {
                        REAL& part = parts[i / 2 * 2 + column];
                        part = fma(elements[n][i], factor(shared.q[8 * group + 2 * lane + column], n, i), part);
                    });
#pragma unroll
                for (int i = 0; i < 4; ++i) {
                    parts[i] += __shfl_xor_sync(~0u, parts[i], 1), parts[i] += __shfl_xor_sync(~0u, parts[i], 2);
                    if (!lane || lane == threadIdx.x % 4) results[group][i] = parts[i];
                }
            }
    }

    // S' += V' K, all decayed to the last of `count` keys. A slight decay is subtracted: as a factor it has few digits.
    __device__ __forceinline__ void add(const Shared& shared, int count, bool) {
        constexpr int FITTING = 16 / sizeof(REAL), GROUP = HEAD_DIM / 8 < FITTING ? HEAD_DIM / 8 : FITTING;
        const REAL power = shared.powers[count], kept = power > 0.5f ? 1 : power, loss = power > 0.5f ? shared.losses[count] : 0;
#pragma unroll
        for (int first = 0; first < HEAD_DIM / 8; first += GROUP) {
            REAL parts[GROUP][4] = {};
#pragma unroll 2
            for (int key = 0; key < count; ++key)
                each_element<GROUP>([&](int n, int i) {
                    const REAL value = shared.v[key][16 * warp_index() + row_of(i)] * shared.powers[count - 1 - key];
                    parts[n][i] = fma(value, factor(shared.k[key], first + n, i), parts[n][i]);
                });
            each_element<GROUP>([&](int n, int i) {
                REAL &total = elements[first + n][i], &rest = rests[first + n][i];
                const REAL before = total * kept, change = fma(-loss, before, fma(rest, power, parts[n][i]));
                total = before + change, rest = change - (total - before);
            });
        }
    }
};
