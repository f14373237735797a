// The second pass of linear attention: for each chunk, the decayed sum of all earlier chunks of its segment.
//
// A thread owns one element of the sums of one head, and scans the chunks in order, in float64. The scan always starts
// at the first column, so the bits of a row do not depend on how the rows are divided into parts.
#include "element.cuh"

constexpr int THREADS = 32 * WARPS;
constexpr int AHEAD = 8;  // reads in flight

// Rows and columns are chunks. Both are counted from the first column, so `first_row` may be negative.
struct Arguments {
    const ARITHMETIC* sums;  // of the columns
    Strides sum_strides;
    void* prefixes;  // of the rows
    Strides prefix_strides;
    const unsigned char* restarts;  // for each chunk: whether a segment begins inside it or right after it
    int64 restart_stride;           // between batch entries; 0 if they have the same segments
    const double* factors;          // the decay over one chunk, of shape (heads, variants)
    int64 columns;
    int64 first_row, stop_row;
    int64 batches, heads, variants;
    int64 elements;  // per variant
    int64 adds;      // 1: add to `prefixes`, a state of float64; 0: write the result to `prefixes`
};

extern "C" __global__ void __launch_bounds__(THREADS) attend(const __grid_constant__ Arguments args) {
    const int64 thread = int64(blockIdx.x) * THREADS + threadIdx.x;
    const int64 width = args.variants * args.elements;
    const int64 element = thread % width;
    // The thread's batch entry and head.
    const Place place = {int(thread / width / args.heads), int(thread / width % args.heads)};
    if (place.batch >= args.batches) return;
    const double factor = args.factors[thread / args.elements % (args.heads * args.variants)];
    const unsigned char* restarts = args.restarts + place.batch * args.restart_stride;
    double total = 0;  // the prefix of the current chunk
    // Begin at the first column, or earlier if rows precede it: these get 0.
    for (int64 first = min64(0, args.first_row); first < args.stop_row; first += AHEAD) {
        ARITHMETIC sums[AHEAD];
#pragma unroll
        for (int i = 0; i < AHEAD; ++i) {
            const bool is_column = first + i >= 0 && first + i < args.columns;
            sums[i] = is_column ? args.sums[element_of(args.sum_strides, place, first + i) + element] : 0;
        }
#pragma unroll
        for (int i = 0; i < AHEAD; ++i) {
            const int64 chunk = first + i;
            const int64 index = element_of(args.prefix_strides, place, chunk - args.first_row) + element;
            if (chunk >= args.stop_row) return;
            if (chunk >= args.first_row && args.adds) static_cast<double*>(args.prefixes)[index] += total;
            else if (chunk >= args.first_row) static_cast<ARITHMETIC*>(args.prefixes)[index] = total;
            total = chunk < 0 || restarts[chunk] ? sums[i] : fma(factor, total, double(sums[i]));  // for the next chunk
        }
    }
}
