// The sums of all earlier chunks of a segment, in float64. A thread has one element of the sums of one head, and goes from
// chunk to chunk. It begins at the first column whatever the rows are, so their bits do not depend on where parts are cut.
#include "element.cuh"

constexpr int THREADS = 32 * WARPS, AHEAD = 8;  // reads in flight

struct Arguments {
    const ARITHMETIC* sums;
    Strides sum_strides;
    void* prefixes;
    Strides prefix_strides;
    const unsigned char* restarts;  // for each chunk from the first column on: whether a segment begins in it or just after
    int64 restart_stride;           // from one batch entry to the next; 0 if they have the same segments
    const double* factors;          // the decays over a chunk, (heads, variants)
    int64 columns, first_row, stop_row;  // chunks, from the first column on
    int64 batches, heads, variants, elements;  // the last are those of a variant
    int64 adds;                                // 1: to a state of float64; 0: `prefixes` is the result
};

extern "C" __global__ void __launch_bounds__(THREADS) attend(const __grid_constant__ Arguments a) {
    const int64 thread = int64(blockIdx.x) * THREADS + threadIdx.x, width = a.variants * a.elements, element = thread % width;
    const Place place = {int(thread / width / a.heads), int(thread / width % a.heads)};
    if (place.batch >= a.batches) return;
    const double factor = a.factors[thread / a.elements % (a.heads * a.variants)];
    const unsigned char* restarts = a.restarts + place.batch * a.restart_stride;
    double total = 0;
    for (int64 first = least(0, a.first_row); first < a.stop_row; first += AHEAD) {
        ARITHMETIC sums[AHEAD];
#pragma unroll
        for (int i = 0; i < AHEAD; ++i)
            sums[i] = first + i >= 0 && first + i < a.columns ? a.sums[element_of(a.sum_strides, place, first + i) + element] : 0;
#pragma unroll
        for (int i = 0; i < AHEAD; ++i) {
            const int64 chunk = first + i, index = element_of(a.prefix_strides, place, chunk - a.first_row) + element;
            if (chunk >= a.stop_row) return;
            if (chunk >= a.first_row && a.adds) static_cast<double*>(a.prefixes)[index] += total;
            else if (chunk >= a.first_row) static_cast<ARITHMETIC*>(a.prefixes)[index] = total;
            total = chunk < 0 || restarts[chunk] ? sums[i] : fma(factor, total, double(sums[i]));
        }
    }
}
