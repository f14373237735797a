// attend, the second launch where keys are divided into parts: merges the states that the first one has left, part after
// part, and then ends the rows as every kernel does. There are no keys here.
//
//   block      one row of one head; a warp adds up every WARPS-th part, and the warps are added up in order
//   partial    acc (parts, batches, heads, rows, value_dim), then m and l (parts, batches, heads, rows)
//
// Source: Dao et al., "Flash-Decoding for long-context inference" (2023).
// Defines: ELEMENT, ARITHMETIC (float, or double).
#include "state.cuh"

typedef ARITHMETIC REAL;
constexpr int BLOCK_ROWS = 1, BLOCK_KEYS = 1, WARPS = 8, THREADS = 32 * WARPS;
// Columns that one pass adds up; more columns take more passes.
constexpr int COLUMNS = 256, LANE_COLUMNS = COLUMNS / 32;

// The largest base of the row's states, by all threads.
__device__ __forceinline__ double highest_base(const REAL* m, int64 step, int parts) {
    __shared__ double highest[WARPS];
    double found = negative_infinity(0.0);
    for (int part = threadIdx.x; part < parts; part += THREADS) found = fmax(found, double(m[part * step]));
    for (int offset = 16; offset; offset >>= 1) found = fmax(found, __shfl_xor_sync(~0u, found, offset));
    if (threadIdx.x % 32 == 0) highest[threadIdx.x / 32] = found;
    __syncthreads();
    for (int warp = 0; warp < WARPS; ++warp) found = fmax(found, highest[warp]);
    return found;
}

extern "C" __global__ void __launch_bounds__(THREADS) attend(const __grid_constant__ Call call) {
    __shared__ double sums[WARPS][COLUMNS + 1];
    const Place place = place_of<1>(call);
    const int warp = threadIdx.x / 32, lane = threadIdx.x % 32, columns = call.value_dim;
    const int64 step = int64(call.batches) * call.heads * call.query_tokens;
    const int64 row = (int64(place.batch) * call.heads + place.head) * call.query_tokens + place.row;
    const REAL* acc = static_cast<const REAL*>(call.partial) + row * columns;
    const REAL* m = static_cast<const REAL*>(call.partial) + call.merged * step * columns + row;
    const REAL* l = m + call.merged * step;
    const double base = highest_base(m, step, call.merged);
    __shared__ RowEnd end;
    int begin = 0;
    do {  // once where there are no values
        double sum = 0, own[LANE_COLUMNS] = {};
#pragma unroll 4
        for (int part = warp; part < call.merged; part += WARPS) {
            REAL l_of_part = l[part * step];
            if (l_of_part == 0) continue;  // it saw no key
            double weight = exp_of(REAL(m[part * step] - base));
            sum += weight * l_of_part;
#pragma unroll
            for (int i = 0; i < LANE_COLUMNS; ++i) {
                int column = begin + lane + 32 * i;
                if (column < columns) own[i] += weight * acc[part * step * columns + column];
            }
        }
        if (lane == 0) sums[warp][COLUMNS] = sum;
#pragma unroll
        for (int i = 0; i < LANE_COLUMNS; ++i) sums[warp][lane + 32 * i] = own[i];
        __syncthreads();
        sum = 0;
        for (int from = 0; from < WARPS; ++from) sum += sums[from][COLUMNS];
        if (begin == 0 && warp == 0) {
            RowEnd found = end_of_row<REAL>(call, place, place.row, {base, 0}, sum, true, lane == 0);
            if (lane == 0) end = found;
        }
        __syncthreads();
        if (begin + threadIdx.x < columns) {
            double total = 0;
            for (int from = 0; from < WARPS; ++from) total += sums[from][threadIdx.x];
            end_element<REAL>(call, place, place.row, begin + threadIdx.x, end, total);
        }
        __syncthreads();
        begin += COLUMNS;
    } while (begin < columns);
}
