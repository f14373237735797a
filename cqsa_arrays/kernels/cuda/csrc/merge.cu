// attend, the second launch when the keys are split into parts. It merges the partial states of the first launch, and
// then ends the rows like every other kernel. It reads no keys.
//
//   block      one row of one head; each warp sums every WARPS-th part, and then the warps are summed in order
//   partial    acc (parts, batches, heads, rows, value_dim), then m and l (parts, batches, heads, rows)
//
// Source: Dao et al., "Flash-Decoding for long-context inference" (2023).
// Defines: ELEMENT, ARITHMETIC (float, or double).
#include "state.cuh"

typedef ARITHMETIC REAL;
constexpr int BLOCK_ROWS = 1;
constexpr int BLOCK_KEYS = 1;
constexpr int WARPS = 8;
constexpr int THREADS = 32 * WARPS;
// Columns that one pass sums; longer values take more passes.
constexpr int COLUMNS = 256;
constexpr int LANE_COLUMNS = COLUMNS / 32;

// The largest m among the row's partial states, which are `stride` elements apart. All threads must call.
__device__ __forceinline__ double highest_base(const REAL* m, int64 stride, int parts) {
    __shared__ double warp_highest[WARPS];
    double highest = negative_infinity(0.0);
    for (int part = threadIdx.x; part < parts; part += THREADS) highest = fmax(highest, double(m[part * stride]));
    for (int offset = 16; offset; offset >>= 1) highest = fmax(highest, __shfl_xor_sync(~0u, highest, offset));
    if (threadIdx.x % 32 == 0) warp_highest[threadIdx.x / 32] = highest;
    __syncthreads();
    for (int warp = 0; warp < WARPS; ++warp) highest = fmax(highest, warp_highest[warp]);
    return highest;
}

extern "C" __global__ void __launch_bounds__(THREADS) attend(const __grid_constant__ Call call) {
    __shared__ double sums[WARPS][COLUMNS + 1];  // for each warp: its columns of acc, then its l
    const Place place = place_of<1>(call);
    const int warp = threadIdx.x / 32;
    const int lane = threadIdx.x % 32;
    const int columns = call.value_dim;
    const int64 part_rows = int64(call.batches) * call.heads * call.query_tokens;
    const int64 row = (int64(place.batch) * call.heads + place.head) * call.query_tokens + place.row;
    // The row's state in part 0. `call.merged` is the number of parts, each of which has `part_rows` rows.
    const REAL* acc = static_cast<const REAL*>(call.partial) + row * columns;
    const REAL* m = static_cast<const REAL*>(call.partial) + call.merged * part_rows * columns + row;
    const REAL* l = m + call.merged * part_rows;
    const double base = highest_base(m, part_rows, call.merged);  // all parts are converted to this base
    __shared__ RowEnd row_end;  // the factors that merge the row's columns into its state, or finish them
    int first_column = 0;
    do {  // a pass for each COLUMNS value columns; one pass even if there are no values
        // Each warp sums its parts.
        double sum = 0;
        double lane_acc[LANE_COLUMNS] = {};
#pragma unroll 4
        for (int part = warp; part < call.merged; part += WARPS) {
            REAL part_l = l[part * part_rows];
            if (part_l == 0) continue;  // the row saw no key in this part
            double weight = exp_of(REAL(m[part * part_rows] - base));
            sum += weight * part_l;
#pragma unroll
            for (int i = 0; i < LANE_COLUMNS; ++i) {
                int column = first_column + lane + 32 * i;
                if (column < columns) lane_acc[i] += weight * acc[part * part_rows * columns + column];
            }
        }
        if (lane == 0) sums[warp][COLUMNS] = sum;
#pragma unroll
        for (int i = 0; i < LANE_COLUMNS; ++i) sums[warp][lane + 32 * i] = lane_acc[i];
        __syncthreads();

        // In the first pass, warp 0 ends the row's statistics and shares the factors.
        sum = 0;
        for (int from = 0; from < WARPS; ++from) sum += sums[from][COLUMNS];
        if (first_column == 0 && warp == 0) {
            RowEnd factors =
                end_of_row<REAL>(call, place, place.row, {base, 0}, sum, /*exists=*/true, /*writer=*/lane == 0);
            if (lane == 0) row_end = factors;
        }
        __syncthreads();

        // Each thread sums one column over the warps, and stores it.
        if (first_column + threadIdx.x < columns) {
            double total = 0;
            for (int from = 0; from < WARPS; ++from) total += sums[from][threadIdx.x];
            end_element<REAL>(call, place, place.row, first_column + threadIdx.x, row_end, total);
        }
        __syncthreads();
        first_column += COLUMNS;
    } while (first_column < columns);
}
